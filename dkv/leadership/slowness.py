"""Decides whether a node is much slower than its peers, and to which of them it transfers its leaderships.

Every node measures three delays that affect leaders and followers alike: disk flushes, network round trips, and waiting
for a CPU. From these it estimates how long a commit would take if it were the leader. It makes the same estimate for
each peer that reports its measurements. Request latencies are not used, because a leader does more work than its
followers and would always look slower under load.

The comparison is deliberately biased. A node uses typical values for its own delays (``Samples.typical``), but
pessimistic values for its peers' (``Samples.worse``). So a change that affects all nodes at once makes none of them
count as slow, and two nodes cannot each conclude that the other is faster.

This module does no I/O, and safety does not depend on it: a wrong decision only costs a leadership transfer.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from enum import StrEnum
from itertools import chain
from statistics import median
from typing import Final, NamedTuple

import msgspec

from dkv.placement.flapping import FlapDamper
from dkv.placement.successor import Candidate, best_successor
from dkv.raft.contracts import GroupId, NodeId
from dkv.runtime.clock import NEVER

SLOWER_FACTOR = 3.0
SLOWER_BY_S = 0.01
"""The absolute margin in the test of whether a node is slower than its peers.

A node is *slower* if its estimated commit time as leader exceeds ``SLOWER_FACTOR`` * the best peer's commit time +
``SLOWER_BY_S``. The margin is needed because healthy nodes on one busy machine differ by a few milliseconds.
"""

CONFIRM_S: Final = 0.5
"""How long a node must be measured as slower than its peers before it is declared slow.

The time need not be continuous. A running total grows while the node is slower, and shrinks twice as fast while it is
not.
"""

LOADED_SHARE: Final = 0.1
"""The weight of the time in which a node seems slow while large requests are waiting on it.

Such time counts only at this fraction towards ``CONFIRM_S``, after which the node is declared slow. The node's own load
then explains its slow disk flushes, and a leadership transfer would only move that load to another node.
"""

OWN_QUEUE_S: Final = 1.0
"""For how long a node's round-trip times are ignored after its own traffic has congested its links.

The value is two ping intervals. Such delays are no reason to transfer a leadership, because the next leader would
congest its links in the same way.
"""

STEP_S_MAX: Final = 0.25
"""The maximum time that a single measurement can add to the period for which a node has seemed slow.

A node is declared slow when that period reaches ``CONFIRM_S``. Each measurement adds the time since the previous one.
Without this limit, one measurement after a pause of the process could be enough.
"""

REPORT_KEPT_S: Final = 2.0
"""The age at which a peer's report of its delays is ignored.

It covers the interval between two requests for a report (``ASK_AGAIN_S``), plus time for the answer on a slow link.
"""

ASK_IN_DOUBT_S = 0.15
ASK_AGAIN_S = 1.0
ASK_SELDOM_S = 10.0
"""The minimum interval between a healthy follower's requests that its peers report their delays.

A node sends such requests only if its estimated commit time exceeds ``SLOWER_BY_S``. The interval then depends on its
state:

- ``ASK_IN_DOUBT_S`` if it seems slower than its peers, but has not been declared slow yet.
- Otherwise ``ASK_AGAIN_S`` if it is a leader or has been declared slow.
- Otherwise this value.

So delays that all nodes share, as on a loaded machine, cause few messages.
"""

TRIP_DECAY: Final = 0.9
"""The decay factor, per sample, of the longest round-trip time that a node remembers.

A new round-trip time counts as a sudden increase only in comparison with this decaying maximum. So ordinary noise does
not count as one.
"""

NEIGHBOURS: Final = 4
"""How many voters a node always compares its delays with.

A leader also compares itself with the voters of the Raft groups that it leads.
"""

TRANSFER_INTERVAL_S: Final = 10.0
"""The minimum time between a node's attempts to transfer the leadership of one group. Each attempt delays writes."""

FOLLOWED_S: Final = 3.0
"""The period after a leadership transfer in which the new leader's slowness is attributed to the work of leading.

Suppose that a slow leader hands over, and its successor becomes slow for the same cause within this period. Then the
load is at fault and not the node, so another transfer would not help. Detecting slowness takes about a second.
"""

TOLERATED_S: Final = 600.0
"""How long a node remains the leader although it is slow, when a transfer is pointless or unwanted.

There are two such cases. The last transfer did not help, or an operator made this node the leader when it was already
slower than its peers.
"""

RELAPSE_S: Final = 600.0
"""The period within which a node that becomes slow again is kept from leading for twice as long as before.

After a node has given up a leadership, the balancer gives it no new leadership for a waiting time (``FlapDamper``).
This period starts when that waiting time ends.
"""


class Cause(StrEnum):
    """What makes a node slow."""

    DISK = "disk"
    NETWORK = "network"
    CPU = "cpu"


class Delays(msgspec.Struct, frozen=True, array_like=True):
    """A node's delays: the time of a disk flush, the wait for a CPU, and the round-trip time to each connected peer."""

    flush_s: float = 0.0
    cpu_wait_s: float = 0.0
    round_trips_s: dict[NodeId, float] = {}


class Samples(NamedTuple):
    """A node's latest measurements of its disk, CPU and network delays, oldest first.

    ``lags_s`` holds how late the node's timers fired, regardless of the cause.
    """

    flushes_s: Sequence[float]
    cpu_waits_s: Sequence[float]
    lags_s: Sequence[float]
    round_trips_s: Mapping[NodeId, Sequence[float]]

    def typical(self, pick: Callable[[Sequence[float]], float] = min) -> Delays:
        """Return this node's typical delays, which it compares with the delays that its peers report.

        For disk flushes and CPU waits, the median is used. For each link, ``pick`` selects one of the recent round-trip
        times. That time is then reduced by twice the worst lag of this node's event loop, because both the ping and its
        answer may have waited in that loop.
        """
        queued_s = 2 * max(self.lags_s, default=0.0)
        trips_s = {node: max(0.0, pick(times_s) - queued_s) for node, times_s in self.round_trips_s.items()}
        return Delays(median(self.flushes_s or [0.0]), median(self.cpu_waits_s or [0.0]), trips_s)

    def bound_s(self) -> float:
        """Return an upper bound of this node's estimated commit time, computed without any reports from peers.

        It is cheaper to compute than the estimate itself (``commit_s``).
        """
        return max(self.cpu_waits_s, default=0.0) + max(chain([0.0], self.flushes_s, *self.round_trips_s.values()))

    def worse(self) -> Delays:
        """Return the pessimistic delays that the node reports to its peers.

        For disk flushes and CPU waits, this is the greater of the median and the latest sample. For round trips it is
        the latest sample.
        """
        flush_s, cpu_wait_s = (
            max(median(each), each[-1]) if each else 0.0 for each in (self.flushes_s, self.cpu_waits_s)
        )
        return Delays(flush_s, cpu_wait_s, {node: times_s[-1] for node, times_s in self.round_trips_s.items()})


def cpu_wait_s(lag_s: float, ran_s: float, elapsed_s: float) -> float:
    """Estimate how much of a timer's lag was spent waiting for a CPU.

    ``ran_s`` is the CPU time that the node used in the ``elapsed_s`` since the timer was set. If the node used half a
    core or more, the result is 0, because the timer was then late because of the node's own work.
    """
    return lag_s * max(0.0, 1.0 - 2.0 * ran_s / elapsed_s) if elapsed_s > 0 else 0.0


def majority_trip_s(node: NodeId, voters: Collection[NodeId], trips_s: Mapping[NodeId, float]) -> float:
    """Return the round-trip time within which ``node`` hears from enough other voters to form a majority.

    A voter that is missing from ``trips_s`` counts as never answering.
    """
    times_s = sorted(trips_s.get(voter, NEVER) for voter in voters if voter != node)
    return times_s[len(voters) // 2 - 1] if len(voters) > 1 else 0.0


def commit_s(node: NodeId, voters: Collection[NodeId], delays: Mapping[NodeId, Delays]) -> float:
    """Estimate how long a commit would take if ``node`` were the leader.

    For a follower that has not reported its delays, only the round-trip time to it is counted.
    """
    own = delays[node]
    unknown = Delays()
    replies_s = {
        peer: trip_s + delays.get(peer, unknown).flush_s + delays.get(peer, unknown).cpu_wait_s
        for peer, trip_s in own.round_trips_s.items()
    }
    return own.cpu_wait_s + max(own.flush_s, majority_trip_s(node, voters, replies_s))


class Slowness(NamedTuple):
    """The reason why this node is slower than the node ``peer``.

    ``cause`` is the kind of delay that differs most. ``own_s`` and ``peer_s`` are the two nodes' values of that delay.
    """

    cause: Cause
    own_s: float
    peer: NodeId
    peer_s: float

    def describe(self, peer_name: str) -> str:
        """Return a phrase for the user that compares this node's delay with the peer's, in milliseconds."""
        return f"{_FIGURES[self.cause]} {self.own_s * 1000:.0f} ms, and {self.peer_s * 1000:.1f} ms at {peer_name}"


_FIGURES: Final = {
    Cause.DISK: "a flush takes",
    Cause.NETWORK: "a round trip to a majority takes",
    Cause.CPU: "the wait for a CPU takes",
}


def compare(
    me: NodeId, voters: Collection[NodeId], candidates: Collection[NodeId], delays: Mapping[NodeId, Delays]
) -> Slowness | None:
    """Compare the node ``me`` with the fastest of the ``candidates`` that have reported their delays.

    Returns the main cause if ``me`` is much slower, and None otherwise.
    """
    reported = [node for node in candidates if node != me and node in delays]
    if not reported or me not in voters:
        return None
    best_s, best = min((commit_s(node, voters, delays), node) for node in reported)
    if not SLOWER_FACTOR * best_s + SLOWER_BY_S < commit_s(me, voters, delays) < NEVER:
        return None
    ours = delays[me]
    theirs = delays[best]
    own_trip_s, best_trip_s = (majority_trip_s(node, voters, delays[node].round_trips_s) for node in (me, best))
    causes = (
        Slowness(Cause.DISK, ours.flush_s, best, theirs.flush_s),
        Slowness(Cause.NETWORK, own_trip_s, best, best_trip_s),
        Slowness(Cause.CPU, ours.cpu_wait_s, best, theirs.cpu_wait_s),
    )
    return max(causes, key=lambda each: each.own_s - each.peer_s)


class Report(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The message in which a node reports its delays (``Samples.worse``) to a peer.

    If ``asks`` is set, the receiver answers with its own report. If ``measures`` is set too, the receiver also pings
    its peers to measure round-trip times. Older dkv versions do not know ``measures``, and always do that.

    ``bytes_per_s`` is the recent throughput of the sender's busiest link (``stuck_leader.LinkComparison``).
    ``had_cut_link`` is true if one of the sender's links was down recently, and so may fail again.
    """

    delays: Delays
    can_lead: bool
    asks: bool
    measures: bool = True
    bytes_per_s: float = 0.0
    had_cut_link: bool = False


class SlowTransfer(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Tells the receiver that it is given a leadership because the sender is slow."""

    cause: Cause


class Chosen(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Tells the receiver that an operator has chosen it as the leader, so that it stays the leader even if it
    is slow.
    """


class Resigned(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Notifies the receiver that the sender resigned as leader, as it could not commit in time (``stuck_leader``)."""


Notice = Report | SlowTransfer | Chosen | Resigned


class Inquiry(NamedTuple):
    """The decision that a node should now ask its peers to report their delays.

    ``measures`` is set if the network is the suspected cause of slowness. All links are then pinged.
    """

    measures: bool


def neighbours(me: NodeId, voters: Collection[NodeId]) -> list[NodeId]:
    """Return the ``NEIGHBOURS`` voters with which the node ``me`` compares its delays.

    They are the voters that follow ``me`` in sorted order, wrapping around at the end. So every voter is asked for its
    delays by equally many nodes.
    """
    return sorted((node for node in voters if node != me), key=lambda node: (node < me, node))[:NEIGHBOURS]


class SlownessDetector:
    """Decides whether this node is slower than its peers, and prevents too frequent leadership transfers.

    The caller passes in the peers' messages about slowness. For each new sample it calls ``observe`` and ``inquiry``,
    and then ``successor`` for each Raft group that the node leads. Times are in seconds on the node's clock.
    """

    def __init__(self, me: NodeId, now: float) -> None:
        self._me = me
        self.slowness: Slowness | None = None
        """Why this node is slow; None if it is not."""
        self._latest: Slowness | None = None
        self._slower_for_s = 0.0
        self._observed_at = now
        self._asked_at = -NEVER
        self._own_queue_until = -NEVER
        self._limit_s = SLOWER_BY_S
        """The estimated commit time above which this node counts as slower than its peers, based on their
        last reports.
        """
        self._has_new_reports = False
        self._longest_trip_s = 0.0
        self.is_calm = True
        """Whether there is no sign that this node is slow. If so, a follower may measure its delays less often."""
        self._delays: dict[NodeId, Delays] = {}
        self._reports: dict[NodeId, tuple[float, Report]] = {}
        self._inherited: tuple[Cause, float] | None = None
        self._tolerated: tuple[Slowness, float] | None = None
        self._tried_at: dict[GroupId, float] = {}
        self._damper = FlapDamper(excuses_first=False, forget_s=RELAPSE_S)

    def receive(self, sender: NodeId, notice: Notice, now: float) -> None:
        if isinstance(notice, Report):
            self._reports[sender] = (now, notice)
            self._has_new_reports = True
        elif isinstance(notice, SlowTransfer):
            self._inherited = notice.cause, now + FOLLOWED_S
        elif isinstance(notice, Chosen) and self._latest is not None:
            self._tolerated = self._latest, now + TOLERATED_S

    def note_own_queue(self, now: float) -> None:
        """Record that this node's own traffic may be delaying its pings.

        Its round-trip times are then ignored for ``OWN_QUEUE_S``.
        """
        self._own_queue_until = now + OWN_QUEUE_S

    def inquiry(self, samples: Samples, voters: Collection[NodeId], now: float, *, leads: bool) -> Inquiry | None:
        """Decide whether to ask the peers now to report their delays. Return None if not.

        In a healthy cluster at a single site, no node ever asks.
        """
        # A follower pings only its leader often. If that link has become slower, the others may have too.
        longest_s = max(map(min, samples.round_trips_s.values()), default=0.0)
        has_jumped = longest_s > 2 * self._longest_trip_s + SLOWER_BY_S
        self._longest_trip_s = max(longest_s, TRIP_DECAY * self._longest_trip_s)
        me = self._me
        limit_s = self._limit_s
        worse_s = samples.bound_s()
        if worse_s > SLOWER_BY_S:
            worse_s = commit_s(me, voters, {me: samples.worse()})
        has_waited = max(samples.cpu_waits_s, default=0.0) > limit_s
        self.is_calm = not (has_jumped or has_waited or self._latest or limit_s < worse_s < NEVER)
        if not has_jumped and not SLOWER_BY_S < worse_s < NEVER:
            return None
        own = samples.typical(lambda times_s: times_s[-1])
        if self.slowness is None and (has_jumped or self._latest or commit_s(me, voters, {me: own}) > limit_s):
            interval_s = ASK_IN_DOUBT_S
        else:
            interval_s = ASK_AGAIN_S if leads or self.slowness else ASK_SELDOM_S
        if now - self._asked_at < interval_s:
            return None
        self._asked_at = now
        is_far = self._latest is not None and self._latest.cause is Cause.NETWORK
        return Inquiry(has_jumped or is_far or majority_trip_s(me, voters, own.round_trips_s) > limit_s)

    def observe(self, samples: Samples, voters: Collection[NodeId], now: float, *, is_loaded: bool = False) -> None:
        """Compare this node with the other ``voters`` of the cluster, and update ``slowness``."""
        step_s = min(now - self._observed_at, STEP_S_MAX)
        self._observed_at = now
        self._reports = {node: each for node, each in self._reports.items() if now - each[0] < REPORT_KEPT_S}
        self._delays = {node: report.delays for node, (_, report) in self._reports.items()}
        found = self._compare(samples, voters) if self._reports else None
        if found is not None and found.cause is Cause.NETWORK and now < self._own_queue_until:
            found = None
        change_s = -2 * step_s if found is None else step_s * (LOADED_SHARE if is_loaded else 1.0)
        self._slower_for_s = min(max(0.0, self._slower_for_s + change_s), 2 * CONFIRM_S)
        self._latest = (found or self._latest) if self._slower_for_s else None
        if self.slowness is None and self._slower_for_s < CONFIRM_S:
            return
        if self.slowness is None and found is not None and self._came_with_leadership(found.cause, now):
            self._tolerated = found, now + TOLERATED_S
        self.slowness = self._latest

    def _compare(self, samples: Samples, voters: Collection[NodeId]) -> Slowness | None:
        """Compare this node's delays with its peers'. Return the main cause if it is much slower, and None otherwise.

        The full comparison is skipped if the node cannot be slower, because its cost is quadratic in the number of
        peers.
        """
        me = self._me
        delays = self._delays
        delays[me] = samples.typical()
        if self._has_new_reports:
            self._has_new_reports = False
            if (best_s := min(commit_s(node, voters, delays) for node in self._reports)) < NEVER:
                self._limit_s = SLOWER_FACTOR * best_s + SLOWER_BY_S
        return compare(me, voters, voters, delays) if commit_s(me, voters, delays) > self._limit_s else None

    def _came_with_leadership(self, cause: Cause, now: float) -> bool:
        # Followers write the same entries as the leader, so leading does not make a disk slow.
        inherited = self._inherited
        return cause is not Cause.DISK and inherited is not None and inherited[0] is cause and now < inherited[1]

    def is_tolerated(self, now: float) -> bool:
        """Return whether this node is slow, but is allowed to keep its leaderships for now.

        This exemption ends after ``TOLERATED_S``. It ends sooner if the cause of the slowness changes, or if the delay
        grows by the factor ``SLOWER_FACTOR``.
        """
        if self.slowness is None or self._tolerated is None:
            return False
        known, until = self._tolerated
        return now < until and self.slowness.cause is known.cause and self.slowness.own_s < SLOWER_FACTOR * known.own_s

    def successor(
        self, group: GroupId, voters: Collection[NodeId], caught_up: Collection[NodeId], now: float
    ) -> Slowness | None:
        """Decide whether this node should transfer the leadership of ``group`` now, because it is slow.

        If so, record the attempt and return the reason, whose ``peer`` is the new leader. Otherwise return None.
        """
        is_too_soon = now - self._tried_at.get(group, -NEVER) < TRANSFER_INTERVAL_S
        if self.slowness is None or self.is_tolerated(now) or is_too_soon:
            return None
        reports = {node: report for node, (_, report) in self._reports.items() if report.can_lead and node in caught_up}
        if self.slowness.cause is Cause.NETWORK:  # A flapping link drives the leadership to a distant node.
            reports = {node: report for node, report in reports.items() if not report.had_cut_link}
        faster = {node: found for node in reports if (found := compare(self._me, voters, [node], self._delays))}
        fastest_first = sorted(faster, key=lambda node: (commit_s(node, voters, self._delays), node))
        successor = best_successor(Candidate(node, is_steady=not reports[node].had_cut_link) for node in fastest_first)
        if successor is None:
            return None
        self._tried_at[group] = now
        self.avoid(now)
        return faster[successor]

    def best_peer_bytes_per_s(self, voters: Collection[NodeId], trip_s_max: float) -> float:
        """Return the highest recent link throughput that any suitable peer has reported, or 0.

        A peer is suitable if it may become the leader, and its round trip to a majority of ``voters`` is shorter than
        ``trip_s_max``.
        """
        throughputs = [
            report.bytes_per_s
            for node, (_, report) in self._reports.items()
            if report.can_lead and majority_trip_s(node, voters, report.delays.round_trips_s) < trip_s_max
        ]
        return max(throughputs, default=0.0)

    def avoid(self, now: float) -> None:
        """Record that this node is giving up a leadership, so that the balancer does not make it a leader
        again soon.
        """
        self._damper.note_event(self._me, now)

    def is_avoided(self, now: float) -> bool:
        """Return whether the balancer must not make this node a leader.

        That is the case while the node is slow, and for a while after it has given up a leadership.
        """
        return self.slowness is not None or bool(self._damper.held(now))
