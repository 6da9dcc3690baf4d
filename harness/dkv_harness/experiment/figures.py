"""The statistics that a verdict carries: counts and latencies of operations, faults and leaders."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from dkv_harness.history.events import EventType
from dkv_harness.history.records import (
    FaultRecord,
    Phase,
)
from dkv_harness.report.statistics import percentile


def figures(
    counts: Mapping[EventType, int],
    latencies_s: Mapping[str, Sequence[float]],
    elapsed_s: float,
    records: Sequence[FaultRecord],
    terms: Sequence[int],
) -> dict[str, Any]:
    """Compute the statistics shown at the end of a run. ``terms`` are the terms that had a leader."""
    done = counts.get(EventType.OK, 0) + counts.get(EventType.FAIL, 0)
    return {
        "elapsed_s": round(elapsed_s, 2),
        "operations": counts.get(EventType.INVOKE, 0),
        "ok": counts.get(EventType.OK, 0),
        "fail": counts.get(EventType.FAIL, 0),
        "info": counts.get(EventType.INVOKE, 0) - done,  # includes those that a stopped run left open
        "operations_per_s": round(done / elapsed_s, 1) if elapsed_s > 0 else 0.0,
        "latency_ms": {f: _percentiles(values) for f, values in sorted(latencies_s.items())},
        "faults": dict(Counter(record.kind for record in records if record.phase is Phase.INJECT)),
        "leaders": len(terms),
        "last_term": max(terms, default=0),
    }


def _percentiles(values: Sequence[float]) -> dict[str, float]:
    ordered = sorted(values)
    places = {"p50": 0.5, "p99": 0.99, "max": 1.0}
    return {name: round(percentile(ordered, place) * 1000, 2) for name, place in places.items()}
