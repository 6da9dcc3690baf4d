"""Tracks the nodes whose files the testbed has damaged, so that they stay a minority in every Raft group.

Invariant: the number of damaged nodes is less than half the number of voters of the smallest group. They are then a
minority in every group, even if replicas move between nodes. A node counts as damaged until it is a voter again and has
caught up. If the system does not verify its files on start, the node counts as damaged for the rest of the run.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from dkv.slots import HOME
from dkv_harness.history.records import NodeSample, ReplicaSample
from dkv_harness.survey.survey import claimant_among

VOTING = ("leader", "follower", "member")
"""The roles with which a node reports that it is currently a voting member of the cluster."""

Groups = Mapping[int, Mapping[str, NodeSample | ReplicaSample]]
"""The status of each replica, by Raft group and then by node. Nodes that do not answer are absent."""


@dataclass
class Damaged:
    """Tracks the damaged nodes, and decides which further nodes may be damaged.

    ``is_checked`` says whether the system checks all its files on start, so that a node that serves again is intact.
    """

    is_checked: bool = True
    hit: set[str] = field(default_factory=set)
    """All nodes that were ever damaged."""
    unmended: dict[str, Unmended] = field(default_factory=dict)

    @property
    def counted(self) -> set[str]:
        """The nodes that currently count as having damaged files. No majority may rely on their data."""
        return set(self.unmended if self.is_checked else self.hit)

    def note(self, name: str, what: str, at_s: float, samples: Iterable[NodeSample]) -> None:
        """Record that a node was damaged, as ``what`` describes. ``samples`` is the last poll before the damage."""
        groups = by_group(samples)
        commits = {group: max(replica.commit for replica in its.values()) for group, its in groups.items()}
        self.hit.add(name)
        self.unmended[name] = Unmended(what, at_s, commits)

    def see(self, samples: Mapping[str, NodeSample], at_s: float) -> None:
        """Update the set of damaged nodes from the status ``samples`` of a poll that began at ``at_s``.

        Nodes that are repaired, or are no longer members, are removed from the set.
        """
        groups = by_group(samples.values())
        for name, unmended in list(self.unmended.items()):
            if at_s > unmended.at_s and (name not in samples or self._is_mended(samples[name], unmended, groups)):
                del self.unmended[name]

    def allowed(self, wanted: Sequence[str], samples: Mapping[str, NodeSample], leaving: Collection[str]) -> list[str]:
        """Return the nodes in ``wanted`` whose files may be damaged now without endangering any group's majority.

        The nodes in ``leaving`` may lose their votes at any moment, so they are neither chosen nor counted as voters.
        """
        present = (samples.keys() | self.counted) - set(leaving)
        spare = (voters_min(by_group(samples.values()), present) - 1) // 2
        allowed: list[str] = []
        for name in wanted:
            if name in present and len(self.counted | {*allowed, name}) <= spare:
                allowed.append(name)
        return allowed

    def _is_mended(self, sample: NodeSample, unmended: Unmended, groups: Groups) -> bool:
        if not self.is_checked:
            return sample.role in VOTING
        for group, replicas in groups.items():
            if (leader := _leader(replicas)) is None:
                return False
            if group != HOME and sample.node not in leader.voters:
                continue
            its = replicas.get(sample.node)
            if its is None or its.role not in VOTING or leader.voters.count(sample.node) != 1:
                # Voters are listed by name, so a node that is listed twice has both its old and its new identity there.
                return False
            if its.applied < unmended.commits.get(group, 0):
                return False
        return bool(groups)


@dataclass(frozen=True, slots=True)
class Unmended:
    """Damage that is not yet repaired: what was done and when, and each group's commit index at that time."""

    what: str
    at_s: float
    commits: Mapping[int, int]


def by_group(samples: Iterable[NodeSample]) -> Groups:
    """Arrange the samples of the nodes that answered by Raft group. A cluster that is not sharded counts as group 1."""
    groups: dict[int, dict[str, NodeSample | ReplicaSample]] = {}
    for sample in samples:
        if sample.role:
            groups.setdefault(HOME, {})[sample.node] = sample
            for replica in sample.replicas:
                if replica.group != HOME:
                    groups.setdefault(replica.group, {})[sample.node] = replica
    return groups


def voters_min(groups: Groups, present: Collection[str]) -> int:
    """Return the number of voters in the smallest Raft group, or 0 if no node has answered.

    Only nodes in ``present`` are counted. The minimum is taken over every voter's view of the membership, not only the
    leader's. The reason is that the leader may have just promoted a node, and that change can still be rolled back.
    """
    sizes = []
    for replicas in groups.values():
        leader = _leader(replicas)
        heard = [its for name, its in replicas.items() if leader is None or its is leader or name in leader.voters]
        sizes += [len(set(its.voters or present).intersection(present)) for its in heard]
    return min(sizes, default=0)


def _leader(replicas: Mapping[str, NodeSample | ReplicaSample]) -> NodeSample | ReplicaSample | None:
    return replicas.get(claimant_among(replicas))
