"""Computes a run's figures from its history, faults and node samples. Times are seconds on the run's clock.

Latencies cover ``ok`` operations only: how long a client waits before it gives up says nothing about the system.
"""

import bisect
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from dkv_harness.history.events import EventType
from dkv_harness.history.operations import Operation
from dkv_harness.history.records import FaultRecord, NodeSample, Phase
from dkv_harness.report.operations import answered
from dkv_harness.survey.survey import claimant_among

IDLE_S = 2.0
"""A longer time without an open operation is a pause of the load, as before the final reads."""
NO_LOAD = "no load"


@dataclass(frozen=True, slots=True)
class Band:
    """One fault from its injection until it was healed, which the report draws as a band on the timeline.

    Injecting it took from ``began_s`` to ``set_s``. ``healed_s`` is None if it was never healed.

    ``fired`` is True if a probe saw the fault take effect, and None if that cannot be observed. It is False if the
    fault had no effect or could not be injected. In the latter case, ``refusal`` says why.
    """

    fault: int
    kind: str
    began_s: float
    set_s: float
    healed_s: float | None
    nodes: tuple[str, ...] = ()
    links: tuple[tuple[str, str], ...] = ()
    fired: bool | None = None
    detail: str = ""
    refusal: str = ""
    description: str = ""
    category: str = ""

    def is_on_at(self, time_s: float) -> bool:
        return not self.refusal and self.began_s <= time_s and (self.healed_s is None or self.healed_s > time_s)


def bands(records: Iterable[FaultRecord]) -> tuple[Band, ...]:
    """Combine the fault records into one band per fault, ordered by start time."""
    phases: dict[int, list[FaultRecord]] = {}
    for record in records:
        phases.setdefault(record.fault, []).append(record)
    return tuple(sorted((_band(of_one) for of_one in phases.values()), key=lambda band: (band.began_s, band.fault)))


def _band(records: Sequence[FaultRecord]) -> Band:
    first = next((record for record in records if record.phase is Phase.INJECT), records[0])
    heals = [record.ended_s for record in records if record.phase is Phase.HEAL and record.fired is not False]
    refused = first.phase is Phase.INJECT and first.fired is False
    probes_fired = [record.fired for record in records if record.phase is Phase.PROBE and record.fired is not None]
    return Band(
        fault=first.fault,
        kind=first.kind,
        began_s=first.began_s,
        set_s=first.ended_s,
        healed_s=max(heals) if heals else first.ended_s if refused else None,
        nodes=first.nodes,
        links=first.links,
        fired=False if refused else any(probes_fired) if probes_fired else None,
        detail="; ".join(dict.fromkeys(record.detail for record in records if record.detail)),
        refusal=(first.detail or "it was not injected") if refused else "",
        description=first.description,
        category=first.category,
    )


@dataclass(frozen=True, slots=True)
class Latency:
    """The median, 99th percentile and maximum latency of ``count`` operations."""

    count: int
    p50_s: float
    p99_s: float
    max_s: float


@dataclass(frozen=True, slots=True)
class Gap:
    """An interval without a leader, or without an answer to any client."""

    began_s: float
    ended_s: float

    @property
    def length_s(self) -> float:
        return self.ended_s - self.began_s


@dataclass(frozen=True, slots=True)
class Recovery:
    """How long it took until the next successful operation, once from a fault's injection and once from its healing.

    None means that none succeeded. Only operations that began after the injection or healing count, because an answer
    that was already in flight does not show a recovery. NO_LOAD means that the load paused before the next one began.
    """

    fault: int
    after_set_s: float | str | None
    after_heal_s: float | str | None


def percentile(ordered: Sequence[float], share: float) -> float:
    """Return the nearest-rank percentile, which is always a measured value. ``ordered`` is ascending and not empty."""
    assert ordered, "a percentile of nothing"
    assert 0 < share <= 1, f"the share must be above 0 and at most 1, not {share}"
    return ordered[math.ceil(share * len(ordered)) - 1]


def latency(operations: Iterable[Operation]) -> Latency | None:
    """Return the latency of the ok operations, or None if there are none."""
    took = sorted(
        operation.return_s - operation.invoke_s
        for operation in operations
        if operation.type is EventType.OK and operation.return_s is not None
    )
    return Latency(len(took), percentile(took, 0.50), percentile(took, 0.99), took[-1]) if took else None


def latency_by_f(operations: Iterable[Operation]) -> Mapping[str, Latency]:
    """Return the latency of each kind of operation, such as ``read``, sorted by name. Kinds with no ok are left out."""
    of_f: dict[str, list[Operation]] = {}
    for operation in operations:
        of_f.setdefault(operation.f, []).append(operation)
    return {f: found for f in sorted(of_f) if (found := latency(of_f[f])) is not None}


def availability(operations: Sequence[Operation]) -> float | None:
    """Return the share of operations that were answered (ok, or a cas mismatch), or None without operations."""
    return sum(answered(operation) for operation in operations) / len(operations) if operations else None


def longest_silence(operations: Iterable[Operation], end_s: float) -> Gap:
    """Return the longest interval in which clients asked, and none got an answer.

    It begins with an open operation, and ends with an answer or a pause of the load. An operation that never returned
    is open until ``end_s``.
    """
    moments = []
    for operation in operations:
        return_s = max(end_s, operation.invoke_s) if operation.return_s is None else operation.return_s
        moments += [(operation.invoke_s, False, False), (return_s, True, answered(operation))]
    longest = Gap(0.0, 0.0)
    open_count = 0
    since_s = last_s = -math.inf
    was_answered = False
    for time_s, is_return, is_answer in sorted(moments):
        if not open_count and (was_answered or time_s - last_s > IDLE_S):
            since_s = time_s
        if is_return and time_s - since_s > longest.length_s:
            longest = Gap(since_s, time_s)
        if is_answer:
            since_s = time_s
        open_count += -1 if is_return else 1
        last_s = time_s
        was_answered = is_answer
    return longest


def rounds(samples: Iterable[NodeSample]) -> list[list[NodeSample]]:
    """Group the samples into rounds, one per poll of all nodes. A new round starts when a node appears again."""
    found: list[list[NodeSample]] = []
    seen: set[str] = set()
    for sample in samples:
        if not found or sample.node in seen:
            found.append([])
            seen = set()
        found[-1].append(sample)
        seen.add(sample.node)
    return found


def removals(samples: Iterable[NodeSample]) -> Mapping[str, float]:
    """Return the nodes that were removed during the run, each with the time of its removal.

    A node counts as removed if the last poll lacks it. The time is that of the first poll since which it has been
    absent.
    """
    gone: dict[str, float] = {}
    present: set[str] = set()
    for poll in rounds(samples):
        names = {sample.node for sample in poll}
        gone = {node: time_s for node, time_s in gone.items() if node not in names}
        gone |= dict.fromkeys(present - names, poll[0].time_s)
        present = names
    return gone


def leaderless(samples: Sequence[NodeSample], end_s: float) -> tuple[Gap, ...]:
    """Return the intervals without a leader, each from the first poll that found none to the next that found one.

    Their precision is the interval between polls.
    """
    if any(sample.role == "member" for sample in samples):  # This system has no leaders.
        return ()
    gaps: list[Gap] = []
    since: float | None = None
    for poll in rounds(samples):
        leads = claimant_among({sample.node: sample for sample in poll if sample.process == "running"})
        if not leads and since is None:
            since = poll[0].time_s
        elif leads and since is not None:
            gaps.append(Gap(since, poll[0].time_s))
            since = None
    if since is not None:
        gaps.append(Gap(since, max(since, end_s)))
    return tuple(gaps)


def recoveries(faults: Iterable[Band], operations: Sequence[Operation]) -> tuple[Recovery, ...]:
    """Return the recovery times of each fault, in the order of ``faults``."""
    oks = sorted(
        (operation.invoke_s, operation.return_s)
        for operation in operations
        if operation.type is EventType.OK and operation.return_s is not None
    )
    earliest_end = [math.inf] * (len(oks) + 1)
    for index in range(len(oks) - 1, -1, -1):
        earliest_end[index] = min(oks[index][1], earliest_end[index + 1])
    pauses = _pauses(operations)

    def after(moment_s: float | None) -> float | str | None:
        if moment_s is None:
            return None
        if any(pause.began_s <= moment_s < pause.ended_s - IDLE_S for pause in pauses):
            return NO_LOAD
        return _first_after(moment_s, oks, earliest_end)

    return tuple(Recovery(band.fault, after(band.set_s), after(band.healed_s)) for band in faults)


def _pauses(operations: Iterable[Operation]) -> list[Gap]:
    """Return the pauses of the load. Each lasts from the start of the operation before it to that of the next."""
    pauses = []
    began_s = open_until_s = -math.inf
    for operation in sorted(operations, key=lambda operation: operation.invoke_s):
        if operation.invoke_s - open_until_s > IDLE_S:
            pauses.append(Gap(began_s, operation.invoke_s))
        began_s = operation.invoke_s
        open_until_s = max(open_until_s, math.inf if operation.return_s is None else operation.return_s)
    return pauses


def _first_after(moment_s: float, oks: Sequence[tuple[float, float]], earliest_end: Sequence[float]) -> float | None:
    """Return the time from ``moment_s`` to the earliest end of an operation in ``oks`` that began then or later.

    ``earliest_end[i]`` is the earliest end among ``oks[i:]``.
    """
    index = bisect.bisect_left(oks, moment_s, key=lambda ok: ok[0])
    return earliest_end[index] - moment_s if index < len(oks) else None
