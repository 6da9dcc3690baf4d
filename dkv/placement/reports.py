"""The nodes' reports on themselves and on the groups that they lead, and the ``ClusterReport`` made from them.

The ``ClusterReport`` is the planner's input. A *slot* is a hash class of keys, and the *home* group is group 1.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Final

import msgspec

from dkv.placement.flapping import FlapDamper
from dkv.placement.successor import Candidate
from dkv.slots import SLOTS

SILENT_S: Final = 2.0
"""A node that has sent the planner no status report for this long is given no new replicas or leaderships.

The time is long enough for a busy node to miss one or two rounds of reports.
"""
ABSENT_S: Final = 1.0
"""A node that fails to report for this long counts as having had an outage.

This is about the time after which an unreachable node loses its leaderships.
"""
UNAVAILABLE_S: Final = 10.0
"""How long a node may be down or unable to serve before a Raft group gives up adding a replica on it.

The time is longer than a restart takes. It should not be much longer, because a group changes only one replica at a
time, so its other changes have to wait.
"""
DRAIN_S: Final = 60.0
"""How long a node counts as leaving the cluster after the latest request to remove it.

If no new request comes within this time, the node is given its share of replicas again.
"""


class GroupReport(msgspec.Struct, frozen=True, array_like=True):
    """A leader's report on its Raft group.

    ``is_steady`` says that the set of voters is committed and no change of it is in progress. ``heirs`` lists the
    voters that could take over the leadership at once. ``version`` is the version of the placement table on the
    leader's node. ``epoch`` is the number of the last slot move that the group has finished. ``stragglers`` lists the
    followers that persistently lag behind (``dkv.raft.stragglers``).
    """

    leader: str
    term: int
    voters: tuple[str, ...]
    is_steady: bool
    heirs: tuple[str, ...]
    version: int
    epoch: int
    keys: int
    stragglers: tuple[str, ...] = ()


class NodeReport(msgspec.Struct, frozen=True, array_like=True):
    """A node's report on itself and on the Raft ``groups`` that it leads.

    - ``is_fit``: the node has free disk space, and is neither stopping nor leaving.
    - ``load``: the requests per second that the node serves, by slot (hash class of keys).
    - ``is_slow``: the node is, or recently was, too slow to be made a leader (``dkv.leadership.slowness``).
    - ``unreached``: the voters to which the node's connection is down, whether or not they are running.
    - ``cut``: the voters that are running, but whose link with the node is down in either direction (see the module
      ``cuts``).
    - ``new_replicas``: the node's progress in each group that it is joining, as its last log index and the snapshot
      bytes received so far.
    - ``had_cut_link``: one of the node's links was down recently, and so may fail again.
    """

    zone: str
    is_fit: bool
    groups: dict[int, GroupReport]
    load: dict[int, float]
    is_slow: bool = False
    unreached: tuple[str, ...] = ()
    cut: tuple[str, ...] = ()
    new_replicas: dict[int, tuple[int, int]] = {}
    had_cut_link: bool = False


class ClusterReport(msgspec.Struct, frozen=True, kw_only=True):
    """The status of the cluster, which is the planner's input.

    ``members`` lists the voters of the home group (group 1). ``able`` lists the members that can be given replicas and
    leaderships. ``failed`` lists those that have not reported for too long, and ``leaving`` those that are to be
    removed.
    """

    members: Sequence[str]
    able: Sequence[str]
    groups: Mapping[int, GroupReport]
    late: Collection[str] = ()
    """The nodes that missed the current round of status reports, but were healthy less than ``SILENT_S`` ago."""
    unavailable: Collection[str] = ()
    """The nodes that have been down, or out of disk space, stopping or leaving, for at least ``UNAVAILABLE_S``."""
    failed: Collection[str] = ()
    leaving: Collection[str] = ()
    slow: Collection[str] = ()
    """The nodes that are slow. Balancing gives them no additional leaderships, but they keep their replicas."""
    cuts: Collection[frozenset[str]] = ()
    """The pairs of running members between which the link is down."""
    unstable: Collection[str] = ()
    """The nodes that have recently had a broken link or several outages (see ``flapping``).

    Like slow nodes, they keep their replicas but are given no additional leaderships.
    """
    zones: Mapping[str, str] = msgspec.field(default_factory=dict)
    load: Sequence[float] = (0.0,) * SLOTS
    wall_ms: int = 0

    @property
    def size(self) -> int:
        """The number of nodes in the cluster, counted by name.

        A node that has lost its data rejoins with a new identity, and both identities are members for a while. They
        count as one node.
        """
        return len({node.partition(".")[0] for node in self.members})

    def zone(self, node: str) -> str:
        """Return the node's availability zone. A node without a configured zone counts as being alone in its
        own zone.
        """
        return self.zones.get(node) or node

    def cut_count(self, node: str) -> int:
        return sum(node in link for link in self.cuts)

    def is_avoided(self, node: str) -> bool:
        """Return whether the node should be avoided as a leader, because it is slow, is flapping or has a broken link.

        Such a node gets a leadership only if the current leader must give it up and no other node can take it.
        """
        return node in self.slow or node in self.unstable or self.cut_count(node) > 0

    def candidate(self, node: str) -> Candidate:
        """Return the facts by which ``node`` is ranked as a possible next leader.

        The node must be healthy (listed in ``able``), and must have caught up with the current leader.
        """
        is_steady = node not in self.slow and node not in self.unstable
        return Candidate(node, has_answered=node not in self.late, cut_links=self.cut_count(node), is_steady=is_steady)

    def has_majority(self, group: int, voters: Collection[str]) -> bool:
        """Return whether a majority of ``voters`` is available for the group, which must currently have a leader.

        A node that has been down only briefly still counts as available.
        """
        report = self.groups[group]
        down = {*self.unavailable, *self.failed} - {report.leader, *report.heirs}
        return 2 * len(set(voters) - down) > len(voters)

    def must_go(self, node: str) -> bool:
        return node in self.leaving or node not in self.members

    @property
    def is_level(self) -> bool:
        """Whether, in every Raft group, all healthy voters (those in ``able``) have caught up with the leader."""
        behind = [set(report.voters) - {report.leader, *report.heirs} for report in self.groups.values()]
        return all(nodes.isdisjoint(self.able) for nodes in behind)

    @property
    def is_calm(self) -> bool:
        """Whether each member is clearly healthy (``able``), failed or leaving.

        This is false while some member is unavailable but may be back in a moment.
        """
        return all(node in self.able or node in self.failed or node in self.leaving for node in self.members)


def newest(reports: Collection[NodeReport]) -> dict[int, GroupReport]:
    """Collect the leaders' reports on their Raft groups from the nodes' ``reports``, and return them by group.

    If two nodes claim to lead the same group, the report with the higher Raft term is used.
    """
    pairs = [pair for report in reports for pair in report.groups.items()]
    return dict(sorted(pairs, key=lambda pair: (pair[0], pair[1].term)))


def load_of(reports: Collection[NodeReport]) -> list[float]:
    load = [0.0] * SLOTS
    for report in reports:
        for slot, rate in report.load.items():
            load[slot] += rate
    return load


class ReportTracker:
    """Remembers each node's last report, and builds the ``ClusterReport`` from them.

    The home group's leader makes a new tracker in each term. Times are in seconds on the node's clock.
    """

    def __init__(self, failed_after_s: float) -> None:
        self._failed_after_s = failed_after_s
        self._heard: dict[str, tuple[float, NodeReport | None]] = {}
        self._leaving_until: dict[str, float] = {}
        self._unavailable_since: dict[str, float] = {}
        self._outages = FlapDamper(excuses_first=True)  # A single outage is usually a planned restart.
        self._cut_ends = FlapDamper(excuses_first=False)

    def drain(self, node: str, now: float) -> None:
        self._leaving_until[node] = now + DRAIN_S

    def picture(
        self, members: Sequence[str], reports: Mapping[str, NodeReport], now: float, wall_ms: int
    ) -> ClusterReport:
        known = self._heard | {node: (now, report) for node, report in reports.items()}
        self._heard = {node: known.get(node, (now, None)) for node in sorted(members)}
        self._leaving_until = leaving = {node: until for node, until in self._leaving_until.items() if until > now}
        fit = [node for node, (at, report) in self._heard.items() if report and report.is_fit and now - at < SILENT_S]
        cuts = self._cuts(now)
        self._cut_ends.observe({node for link in cuts for node in link}, now)
        self._outages.observe([node for node, (at, _) in self._heard.items() if now - at >= ABSENT_S], now)
        return ClusterReport(
            members=tuple(self._heard),
            able=[node for node in fit if node not in leaving],
            late=[node for node in fit if node not in reports],
            unavailable=self._unavailable(fit, reports, now),
            groups=newest(reports.values()),
            failed=[node for node, (at, _) in self._heard.items() if now - at >= self._failed_after_s],
            leaving=list(leaving),
            slow=[node for node, (_, report) in self._heard.items() if report and report.is_slow],
            cuts=cuts,
            unstable=self._cut_ends.held(now) | self._outages.held(now),
            zones={node: report.zone for node, (_, report) in self._heard.items() if report},
            load=load_of(reports.values()),
            wall_ms=wall_ms,
        )

    def _unavailable(self, fit: Collection[str], reports: Mapping[str, NodeReport], now: float) -> list[str]:
        """Return the nodes that have been down or unable to serve for at least ``UNAVAILABLE_S``.

        A missing report alone does not show that a node is down, because a snapshot on a slow link can delay its
        reports for minutes. Some other node must also report that it cannot reach that node.
        """
        unreached = {node for report in reports.values() for node in report.unreached}
        nodes = [node for node in self._heard if node not in fit and (node in reports or node in unreached)]
        self._unavailable_since = {node: self._unavailable_since.get(node, now) for node in nodes}
        return [node for node, since in self._unavailable_since.items() if now - since >= UNAVAILABLE_S]

    def _cuts(self, now: float) -> set[frozenset[str]]:
        cuts: set[frozenset[str]] = set()
        for node, (at, report) in self._heard.items():
            if report is not None and now - at < SILENT_S:
                cuts.update(frozenset((node, peer)) for peer in report.cut if peer in self._heard)
        return cuts
