"""Estimates when a problem that the final checks found really began. That time is called its *onset*. No I/O.

The final checks report a violation only when a timeout expires, which may be a minute after the cause. The reports show
the faults, operations and log lines around the time of a failed check. That time is therefore set to the last moment at
which everything still looked correct.
"""

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from dkv_harness.experiment.checks import only_reads
from dkv_harness.experiment.shard_checks import by_group
from dkv_harness.history.events import Event, EventType
from dkv_harness.history.records import Check, NodeSample, Validity
from dkv_harness.report.evidence import ONSET, STALLED


def dated(check: Check, onset_s: float, nodes: Sequence[str] = ()) -> Check:
    """If ``check`` is violated, return it with its time set to ``onset_s``, when the problem began.

    Any other check is returned unchanged. ``nodes`` names the nodes that have stopped serving.
    """
    if check.validity is not Validity.INVALID:
        return check
    detail = check.detail | {ONSET: round(onset_s, 3)}
    if nodes:
        detail[STALLED] = [*nodes]
    return replace(check, time_s=onset_s, detail=detail)


def last_write_s(events: Iterable[Event]) -> float:
    return max((each.time_s for each in events if each.type is EventType.OK and not only_reads(each)), default=0.0)


def last_served_s(events: Iterable[Event], node: str | None, keys: Iterable[str]) -> float:
    """Return the last time at which ``node`` answered a read of one of ``keys``. If ``node`` is None, any
    node counts.
    """
    wanted = set(keys)
    reads = (each for each in events if each.type is EventType.OK and only_reads(each) and node in (None, each.node))
    return max((each.time_s for each in reads if each.key is None or each.key in wanted), default=0.0)


class Onsets:
    """Tracks from status polls when each node last applied an entry, and when its list of voters was last correct."""

    def __init__(self) -> None:
        self._furthest: dict[str, NodeSample] = {}
        self.voters_last_right_s: dict[tuple[int, str], float] = {}
        """For each (group, node), the last time at which the node's list of voters was correct.

        It is correct if it equals the leader's list, or if the node's log is still too short to contain that list.
        """
        self._voters: dict[int, tuple[set[str], int]] = {}
        """For each Raft group: the leader's current set of voters, and its last log index when it first reported that
        set.
        """

    def feed(self, samples: Sequence[NodeSample]) -> None:
        for sample in samples:
            if sample.applied > self._furthest.setdefault(sample.node, sample).applied:
                self._furthest[sample.node] = sample
        for group, replicas in by_group(samples).items():
            leaders = [its for its in replicas.values() if its.role == "leader"]
            if not leaders:
                continue
            leader = max(leaders, key=lambda its: its.term)
            if group not in self._voters or self._voters[group][0] != set(leader.voters):
                self._voters[group] = set(leader.voters), leader.last
            voters, since_index = self._voters[group]
            for node, its in replicas.items():
                if set(its.voters) == voters or its.last < since_index:
                    self.voters_last_right_s[group, node] = samples[0].time_s

    def stalled_s(self, nodes: Iterable[str]) -> float:
        """Return the earliest time at which one of these nodes stopped applying new log entries."""
        return min((self._furthest[node].time_s for node in nodes if node in self._furthest), default=0.0)
