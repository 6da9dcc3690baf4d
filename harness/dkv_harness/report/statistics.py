"""Figures of a run, out of its history, its faults and what its nodes told. Times in seconds of the run's clock.

Latencies are of ``ok`` operations only: how long a client waits until it gives up says nothing of the system.
"""

from __future__ import annotations

import bisect
import itertools
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from dkv_harness.history.events import EventType
from dkv_harness.history.operations import Operation
from dkv_harness.history.records import FaultRecord, NodeSample, Phase
from dkv_harness.report.operations import answered

LINKS_TOLD_MAX = 10
"""All pairs of five nodes."""

# Bands: each fault from being set to being taken back, out of the records of its phases.


@dataclass(frozen=True, slots=True)
class Band:
    """``began_s`` to ``set_s``: it was being set; ``healed_s``: it was taken back, None if never.

    ``fired``: whether a probe saw it work, False also if it could not be set; None if that cannot be seen.
    ``refusal``: why it could not be set, if that is so.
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

    @property
    def hit(self) -> tuple[str, ...]:
        """The nodes that suffered it: for a fault of links their ends, and not those that it was aimed at."""
        ends = {name for link in self.links for name in link}
        return tuple(sorted(ends, key=lambda name: (len(name), name))) if self.is_of_links else self.nodes

    @property
    def is_of_links(self) -> bool:
        """Whether only its links tell where it was, because they are not just all links of its nodes."""
        others = {name for link in self.links for name in link}.difference(self.nodes)
        around = {link for node in self.nodes for other in others for link in ((node, other), (other, node))}
        return bool(self.links) and set(self.links) != around

    @property
    def where(self) -> str:
        """Its nodes, or its links; ↔ joins both directions."""
        if not self.is_of_links:
            return " ".join(self.nodes)
        pairs = [(a, "↔" if (b, a) in self.links else "→", b) for a, b in self.links]
        told = ["".join(pair) for pair in pairs if pair[1] == "→" or pair[0] < pair[2]]
        return " ".join(told[:LINKS_TOLD_MAX]) + (
            f" and {len(told) - LINKS_TOLD_MAX} more" if told[LINKS_TOLD_MAX:] else ""
        )


def bands(records: Iterable[FaultRecord]) -> tuple[Band, ...]:
    """In the order of their beginnings."""
    phases: dict[int, list[FaultRecord]] = {}
    for record in records:
        phases.setdefault(record.fault, []).append(record)
    return tuple(sorted((_band(of_one) for of_one in phases.values()), key=lambda band: (band.began_s, band.fault)))


def _band(records: Sequence[FaultRecord]) -> Band:
    first = next((record for record in records if record.phase is Phase.INJECT), records[0])
    heals = [record.ended_s for record in records if record.phase is Phase.HEAL and record.fired is not False]
    refused = first.phase is Phase.INJECT and first.fired is False
    told = [record.fired for record in records if record.phase is Phase.PROBE and record.fired is not None]
    return Band(
        fault=first.fault,
        kind=first.kind,
        began_s=first.began_s,
        set_s=first.ended_s,
        healed_s=max(heals) if heals else first.ended_s if refused else None,
        nodes=first.nodes,
        links=first.links,
        fired=False if refused else any(told) if told else None,
        detail="; ".join(dict.fromkeys(record.detail for record in records if record.detail)),
        refusal=(first.detail or "it was not done") if refused else "",
    )


@dataclass(frozen=True, slots=True)
class Latency:
    """Of ``count`` operations; seconds."""

    count: int
    p50_s: float
    p99_s: float
    max_s: float


@dataclass(frozen=True, slots=True)
class Gap:
    """A time in which nobody led, or nothing was ok."""

    began_s: float
    ended_s: float

    @property
    def length_s(self) -> float:
        return self.ended_s - self.began_s


@dataclass(frozen=True, slots=True)
class Recovery:
    """How long after a fault was set, and after it was taken back, a client first had an ok again.

    Counted are operations that *began* later than that: an answer already on its way proves nothing. None: never.
    """

    fault: int
    after_set_s: float | None
    after_heal_s: float | None


def percentile(ordered: Sequence[float], share: float) -> float:
    """By nearest rank, of at least one value in ascending order: one that was really measured."""
    assert ordered, "a percentile of nothing"
    assert 0 < share <= 1, f"{share} is no share"
    return ordered[math.ceil(share * len(ordered)) - 1]


def latency(operations: Iterable[Operation]) -> Latency | None:
    """Of those that are ok; None if none is."""
    took = sorted(
        operation.return_s - operation.invoke_s
        for operation in operations
        if operation.type is EventType.OK and operation.return_s is not None
    )
    return Latency(len(took), percentile(took, 0.50), percentile(took, 0.99), took[-1]) if took else None


def latency_by_f(operations: Iterable[Operation]) -> Mapping[str, Latency]:
    """``read`` → its latency, in order of the names; those that were never ok are absent."""
    of_f: dict[str, list[Operation]] = {}
    for operation in operations:
        of_f.setdefault(operation.f, []).append(operation)
    return {f: found for f in sorted(of_f) if (found := latency(of_f[f])) is not None}


def availability(operations: Sequence[Operation]) -> float | None:
    """The share that was answered: ok, or a mismatch that was told. None without operations."""
    return sum(answered(operation) for operation in operations) / len(operations) if operations else None


def longest_silence(operations: Iterable[Operation], end_s: float) -> Gap:
    """The longest time in which no client had an answer; its ends are answers or the run's."""
    answers = sorted(op.return_s for op in operations if answered(op) and op.return_s is not None)
    edges = [0.0, *answers, max([end_s, *answers[-1:]])]
    return max((Gap(*pair) for pair in itertools.pairwise(edges)), key=lambda gap: gap.length_s)


def rounds(samples: Iterable[NodeSample]) -> list[list[NodeSample]]:
    """Samples that belong to one look at all nodes: a round ends where a node would come a second time."""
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
    """Node → the first look that did not find it any more, of those that the last look did not find."""
    gone: dict[str, float] = {}
    present: set[str] = set()
    for look in rounds(samples):
        names = {sample.node for sample in look}
        gone = {node: time_s for node, time_s in gone.items() if node not in names}
        gone |= dict.fromkeys(present - names, look[0].time_s)
        present = names
    return gone


def leader_of(samples: Iterable[NodeSample]) -> NodeSample | None:
    """Who claims the highest term that anybody claims, and runs."""
    claims = [sample for sample in samples if sample.role == "leader" and sample.process == "running"]
    return max(claims, key=lambda sample: sample.term, default=None)


def leaderless(samples: Sequence[NodeSample], end_s: float) -> tuple[Gap, ...]:
    """From the first look that found no leader to the next that found one; as fine as the looks are frequent."""
    if any(sample.role == "member" for sample in samples):  # This system has no leader to miss.
        return ()
    gaps: list[Gap] = []
    since: float | None = None
    for look in rounds(samples):
        leads = leader_of(look) is not None
        if not leads and since is None:
            since = look[0].time_s
        elif leads and since is not None:
            gaps.append(Gap(since, look[0].time_s))
            since = None
    if since is not None:
        gaps.append(Gap(since, max(since, end_s)))
    return tuple(gaps)


def recoveries(faults: Iterable[Band], operations: Iterable[Operation]) -> tuple[Recovery, ...]:
    """One for each fault, in their order."""
    oks = sorted(
        (operation.invoke_s, operation.return_s)
        for operation in operations
        if operation.type is EventType.OK and operation.return_s is not None
    )
    earliest_end = [math.inf] * (len(oks) + 1)
    for index in range(len(oks) - 1, -1, -1):
        earliest_end[index] = min(oks[index][1], earliest_end[index + 1])
    return tuple(
        Recovery(
            band.fault,
            _first_after(band.set_s, oks, earliest_end),
            None if band.healed_s is None else _first_after(band.healed_s, oks, earliest_end),
        )
        for band in faults
    )


def _first_after(moment_s: float, oks: Sequence[tuple[float, float]], earliest_end: Sequence[float]) -> float | None:
    """``earliest_end[i]``: when the first of ``oks[i:]`` to end did."""
    index = bisect.bisect_left(oks, moment_s, key=lambda ok: ok[0])
    return earliest_end[index] - moment_s if index < len(oks) else None
