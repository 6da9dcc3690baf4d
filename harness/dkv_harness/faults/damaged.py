"""Keeps count of the nodes whose files were damaged, so that they stay a minority in every group.

Invariant: twice the number of nodes that count as damaged is less than the voters of the smallest group. That holds
wherever replicas move meanwhile. A node counts from its damage until it votes again and has caught up; one of a system
that does not check its files when it starts counts for good.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from dkv.slots import HOME
from dkv_harness.history.records import NodeSample, ReplicaSample

VOTING = ("leader", "follower", "member")
"""Roles of a node that votes under the identity that it has now."""

Groups = Mapping[int, Mapping[str, NodeSample | ReplicaSample]]
"""What the nodes that answer say of their replicas, by group and by node."""


@dataclass
class Damaged:
    """``is_checked``: a node that serves again has checked all its files."""

    is_checked: bool = True
    hit: set[str] = field(default_factory=set)
    """All that were ever damaged."""
    unmended: dict[str, Unmended] = field(default_factory=dict)

    @property
    def counted(self) -> set[str]:
        """Those on whose files no majority may count."""
        return set(self.unmended if self.is_checked else self.hit)

    def note(self, name: str, what: str, at_s: float, samples: Iterable[NodeSample]) -> None:
        """``samples``: the last look before."""
        groups = by_group(samples)
        commits = {group: max(replica.commit for replica in its.values()) for group, its in groups.items()}
        self.hit.add(name)
        self.unmended[name] = Unmended(what, at_s, commits)

    def see(self, samples: Mapping[str, NodeSample], at_s: float) -> None:
        """Forget those that are mended, or no members any more, by a look that began at ``at_s``."""
        groups = by_group(samples.values())
        for name, unmended in list(self.unmended.items()):
            if at_s > unmended.at_s and (name not in samples or self._is_mended(samples[name], unmended, groups)):
                del self.unmended[name]

    def allowed(self, wanted: Sequence[str], samples: Mapping[str, NodeSample], leaving: Collection[str]) -> list[str]:
        """Those of ``wanted`` that may be damaged now. ``leaving``: whose votes may be gone at any moment."""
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
                return False  # Voters are told by name: two of this name are both its identities.
            if its.applied < unmended.commits.get(group, 0):
                return False
        return bool(groups)


@dataclass(frozen=True, slots=True)
class Unmended:
    """What was done to a node and when, and how far each group had committed by then."""

    what: str
    at_s: float
    commits: Mapping[int, int]


def by_group(samples: Iterable[NodeSample]) -> Groups:
    """A cluster that is not sharded is its group 1."""
    groups: dict[int, dict[str, NodeSample | ReplicaSample]] = {}
    for sample in samples:
        if sample.role:
            groups.setdefault(HOME, {})[sample.node] = sample
            for replica in sample.replicas:
                if replica.group != HOME:
                    groups.setdefault(replica.group, {})[sample.node] = replica
    return groups


def voters_min(groups: Groups, present: Collection[str]) -> int:
    """The size of the smallest group, of nodes that are ``present``; 0 if no node answers.

    Each voter is heard, and not the leader alone: a vote that the leader has just given may still be taken back.
    """
    sizes = []
    for replicas in groups.values():
        leader = _leader(replicas)
        heard = [its for name, its in replicas.items() if leader is None or its is leader or name in leader.voters]
        sizes += [len(set(its.voters or present).intersection(present)) for its in heard]
    return min(sizes, default=0)


def _leader(replicas: Mapping[str, NodeSample | ReplicaSample]) -> NodeSample | ReplicaSample | None:
    return max((its for its in replicas.values() if its.role == "leader"), key=lambda its: its.term, default=None)
