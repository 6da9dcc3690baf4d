"""Decides whether a node is much slower than its peers, and to which of them it transfers its leaderships.

Every node measures three causes of slow commits that do not depend on its role: disk flushes, network round trips, and
waiting for a CPU. From these it estimates how long a commit would take if it led, and the same for each peer that
reports its figures. Request latencies are left out on purpose: a leader does more work than its followers, so by
latency it would always look slower under load.

A node compares its own typical figures (``Samples.typical``) with pessimistic figures from its peers
(``Samples.worse``). So a change that affects all nodes at once makes none of them slow, and two nodes cannot each find
the other one quicker.

This module does no I/O, and safety does not depend on it: a wrong decision only costs a leadership transfer.
"""

from __future__ import annotations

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
"""A node is *slower* if a commit under its leadership would take longer than ``SLOWER_FACTOR`` times the best peer's
time plus ``SLOWER_BY_S``. Healthy nodes on one busy machine differ by a few milliseconds.
"""

CONFIRM_S: Final = 0.5
"""A node is *slow* once it has accumulated this much time of being slower. Time in which it is not slower is subtracted
at twice the rate.
"""

LOADED_SHARE: Final = 0.1
"""While large requests wait at a node, only this share of the time counts towards ``CONFIRM_S``. The node's flushes
then wait for its own work, and a transfer would only move that work.
"""

OWN_QUEUE_S: Final = 1.0
"""Round trips are not held against a node for this long after it has filled its own links: two intervals of pings. The
next leader would fill its links too.
"""

STEP_S_MAX: Final = 0.25
"""One comparison adds at most this much time towards ``CONFIRM_S``, so that a single comparison after a pause of the
process cannot decide.
"""

REPORT_KEPT_S: Final = 2.0
"""A peer's report is ignored once it is this old: ``ASK_AGAIN_S``, and time for the answer on a slow link."""

ASK_IN_DOUBT_S = 0.15
ASK_AGAIN_S = 1.0
ASK_SELDOM_S = 10.0
"""The least times between two inquiries of a node whose commits would take more than ``SLOWER_BY_S``.
``ASK_IN_DOUBT_S`` applies while the node seems slower than the peers last were, but is not slow yet. Otherwise
``ASK_AGAIN_S`` applies to a leader and to a slow node, and ``ASK_SELDOM_S`` to the rest. So delays that all nodes
share, as on a loaded machine, cause few messages.
"""

TRIP_DECAY: Final = 0.9
"""A node remembers its longest round trip, reduced by this factor at each sample, so that noise is no sudden rise."""

NEIGHBOURS: Final = 4
"""How many voters a node compares itself with, besides those of the groups that it leads."""

TRANSFER_INTERVAL_S: Final = 10.0
"""The least time between two attempts of one node to transfer one group. Each attempt holds up the group's writes."""

FOLLOWED_S: Final = 3.0
"""If a node turns slow within this time of taking over from a peer that was slow for the same cause, the cause is the
load of leading, and another transfer would not help. It takes about a second to notice slowness.
"""

TOLERATED_S: Final = 600.0
"""How long a slow node keeps its leaderships if the last transfer did not help, or if an operator made it the leader
while it was already slower.
"""

RELAPSE_S: Final = 600.0
"""A node that has given up a leadership gets none from the balancer for a while (``FlapDamper``). That time doubles if
the node turns slow again within ``RELAPSE_S`` after it.
"""


class Cause(StrEnum):
    """What makes a node slow."""

    DISK = "disk"
    NETWORK = "network"
    CPU = "cpu"


class Delays(msgspec.Struct, frozen=True, array_like=True):
    """A node's time for a flush, its wait for a processor, and its round trips to the peers that it has a link to."""

    flush_s: float = 0.0
    cpu_wait_s: float = 0.0
    round_trips_s: dict[NodeId, float] = {}


class Samples(NamedTuple):
    """A node's latest measurements, the oldest first. ``lags_s`` is how late its timers were, for whatever reason."""

    flushes_s: Sequence[float]
    cpu_waits_s: Sequence[float]
    lags_s: Sequence[float]
    round_trips_s: Mapping[NodeId, Sequence[float]]

    def typical(self, pick: Callable[[Sequence[float]], float] = min) -> Delays:
        """Return the figures by which the node judges itself. ``pick`` chooses among a link's round trips.

        Twice the worst timer lag is subtracted from each round trip, because both a ping and its answer may have waited
        for this node's own event loop.
        """
        queued_s = 2 * max(self.lags_s, default=0.0)
        trips_s = {node: max(0.0, pick(times_s) - queued_s) for node, times_s in self.round_trips_s.items()}
        return Delays(median(self.flushes_s or [0.0]), median(self.cpu_waits_s or [0.0]), trips_s)

    def bound_s(self) -> float:
        """Return a time that ``commit_s`` of these figures alone does not exceed. It is much cheaper to compute."""
        return max(self.cpu_waits_s, default=0.0) + max(chain([0.0], self.flushes_s, *self.round_trips_s.values()))

    def worse(self) -> Delays:
        """Return the figures that the node reports to its peers: the worse of the median and the latest measurement,
        and for round trips the latest.
        """
        flush_s, cpu_wait_s = (
            max(median(each), each[-1]) if each else 0.0 for each in (self.flushes_s, self.cpu_waits_s)
        )
        return Delays(flush_s, cpu_wait_s, {node: times_s[-1] for node, times_s in self.round_trips_s.items()})


def cpu_wait_s(lag_s: float, ran_s: float, elapsed_s: float) -> float:
    """Estimate how much of a timer's lag was spent waiting for a CPU.

    ``ran_s`` is the CPU time that the node used in the ``elapsed_s`` since the timer was set. A node that has had half
    a core or more was late because of its own work.
    """
    return lag_s * max(0.0, 1.0 - 2.0 * ran_s / elapsed_s) if elapsed_s > 0 else 0.0


def majority_trip_s(node: NodeId, voters: Collection[NodeId], trips_s: Mapping[NodeId, float]) -> float:
    """Return how long ``node`` waits for enough other voters to make a majority. A voter that is missing from
    ``trips_s`` counts as never answering.
    """
    times_s = sorted(trips_s.get(voter, NEVER) for voter in voters if voter != node)
    return times_s[len(voters) // 2 - 1] if len(voters) > 1 else 0.0


def commit_s(node: NodeId, voters: Collection[NodeId], delays: Mapping[NodeId, Delays]) -> float:
    """Estimate a commit's duration if ``node`` led. A follower that has not reported adds only its round trip."""
    own = delays[node]
    unknown = Delays()
    replies_s = {
        peer: trip_s + delays.get(peer, unknown).flush_s + delays.get(peer, unknown).cpu_wait_s
        for peer, trip_s in own.round_trips_s.items()
    }
    return own.cpu_wait_s + max(own.flush_s, majority_trip_s(node, voters, replies_s))


class Slowness(NamedTuple):
    """Why this node is slower than ``peer``: the main ``cause``, with this node's and the peer's time for it."""

    cause: Cause
    own_s: float
    peer: NodeId
    peer_s: float

    def describe(self, peer_name: str) -> str:
        """Return a phrase for messages to the user that compares the two times."""
        return f"{_FIGURES[self.cause]} {self.own_s * 1000:.0f} ms, and {self.peer_s * 1000:.1f} ms at {peer_name}"


_FIGURES: Final = {
    Cause.DISK: "a flush takes",
    Cause.NETWORK: "a round trip to a majority takes",
    Cause.CPU: "the wait for a CPU takes",
}


def compare(
    me: NodeId, voters: Collection[NodeId], candidates: Collection[NodeId], delays: Mapping[NodeId, Delays]
) -> Slowness | None:
    """Compare ``me`` with the quickest of the ``candidates`` that have reported. None unless ``me`` is much slower."""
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
    """A node's ``Samples.worse``. With ``asks`` the receiver answers with a report of its own, and with ``measures`` it
    also measures its round trips. Nodes that do not know that field always measure.

    ``bytes_per_s`` is what its busiest link has carried lately (``stuck_leader.LinkComparison``). ``had_cut_link``
    says that one of its links was down lately, and may be flapping.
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
    """Tells the receiver that it is given a leadership because an operator has named it."""


class Resigned(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Tells the receiver that the sender was stuck as a leader, and has resigned (``stuck_leader``)."""


Notice = Report | SlowTransfer | Chosen | Resigned


class Inquiry(NamedTuple):
    """A node is to ask for its peers' reports. With ``measures`` the network is suspected, and all links are pinged."""

    measures: bool


def neighbours(me: NodeId, voters: Collection[NodeId]) -> list[NodeId]:
    """Return the ``NEIGHBOURS`` voters that follow ``me`` in a ring, so that all voters are asked equally often."""
    return sorted((node for node in voters if node != me), key=lambda node: (node < me, node))[:NEIGHBOURS]


class SlownessDetector:
    """One node's view of whether it is slow, and its rules against transferring too often.

    The caller passes in the peers' notices, calls ``observe`` and ``inquiry`` for each sample, and then ``successor``
    for each group that the node leads. Times are in seconds on the node's clock.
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
        """The time of a commit beyond which this node is slower, by the last reports that it has had."""
        self._has_new_reports = False
        self._longest_trip_s = 0.0
        self.is_calm = True
        """Whether nothing suggests that this node is slow, so that a follower may take its samples less often."""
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
        """Note that this node sends so much that its pings may wait behind its own data."""
        self._own_queue_until = now + OWN_QUEUE_S

    def inquiry(self, samples: Samples, voters: Collection[NodeId], now: float, *, leads: bool) -> Inquiry | None:
        """Decide whether to ask for reports now. In a healthy cluster at one site no node does."""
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
        """Compare with all peers only if that could find something, since it costs by the square of their number."""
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
        """Whether this node keeps its leaderships although it is slow. That ends after ``TOLERATED_S``, or sooner if
        the cause changes or the delay grows by ``SLOWER_FACTOR``.
        """
        if self.slowness is None or self._tolerated is None:
            return False
        known, until = self._tolerated
        return now < until and self.slowness.cause is known.cause and self.slowness.own_s < SLOWER_FACTOR * known.own_s

    def successor(
        self, group: GroupId, voters: Collection[NodeId], caught_up: Collection[NodeId], now: float
    ) -> Slowness | None:
        """Decide whether to transfer the group now. If so, record the attempt and return the reason, whose ``peer`` is
        the successor; otherwise return None.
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
        """Return the highest recent throughput of the peers that can lead, and reach a majority in ``trip_s_max``."""
        throughputs = [
            report.bytes_per_s
            for node, (_, report) in self._reports.items()
            if report.can_lead and majority_trip_s(node, voters, report.delays.round_trips_s) < trip_s_max
        ]
        return max(throughputs, default=0.0)

    def avoid(self, now: float) -> None:
        """Note that this node gives a leadership up, so that the balancer does not give it back for a while."""
        self._damper.note_event(self._me, now)

    def is_avoided(self, now: float) -> bool:
        """Whether the balancer must not give this node a leadership."""
        return self.slowness is not None or bool(self._damper.held(now))
