"""Defines ``Fault``, the data of one planned fault, and ``Kind``, the interface that every type of fault implements.

A ``Kind`` chooses a fault's parameters at random from a seed, knowing only the number of nodes. The targets are node
names or roles, such as "leader", "follower" or "any". A role is resolved to a node only when the fault is injected.

Invariant: the plan of a run contains nothing that depends on what happens during the run. Such facts, for example which
nodes were hit and when, are recorded in faults.jsonl instead.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING, Any, ClassVar

import msgspec

from dkv_harness.interfaces import Ability, Link

if TYPE_CHECKING:
    import random

    from dkv_harness.faults.world import World


class Family(StrEnum):
    """A group of related kinds of faults, such as all partitions.

    ``--faults`` accepts the name of a family, or of a single kind.
    """

    KILL = "kill"
    PAUSE = "pause"
    PARTITION = "partition"
    LINKS = "links"
    MESSAGES = "messages"
    """Faults that affect some kinds of messages on a link and let the others pass."""
    CLIENTS = "clients"
    """Faults of the links between clients and nodes."""
    RESETS = "resets"
    SLOW = "slow"
    CLOCK = "clock"
    DISK = "disk"
    POWER = "power"
    POINTS = "points"
    MEMBERS = "members"
    SHARDS = "shards"
    CORRUPTION = "corruption"


FAILOVER_S = "failover_s"
"""The name of an optional fault parameter that extends the fault until another node has become leader.

Any fault may have it. Its value is the time limit for that wait, in seconds from the fault's planned start.
"""
UNTIL_SERVED = "until_served"
"""A fault parameter in the plans of dkv 0.13 and older. A replay ignores it."""


Evidence = Callable[[], Awaitable[bool | None]]
"""Returns whether a fault has had an effect so far, or None if that cannot be seen. See ``faults.evidence``."""


@contextmanager
def if_interrupted(detail: str) -> Iterator[None]:
    """A context manager that adds the text ``detail`` as a note to a ``CancelledError`` raised in its block.

    A fault's ``inject`` normally returns a description for the run's records. If the run stops during ``inject``, this
    note is recorded instead.
    """
    try:
        yield
    except asyncio.CancelledError as interruption:
        interruption.add_note(detail)
        raise


class Fault(msgspec.Struct, frozen=True, kw_only=True):
    """One fault of a plan.

    ``number`` identifies it in the records, and stays the same when other faults are taken out of the plan. ``targets``
    has a role for each node that is hit; no node is hit twice. Times count from the start of the run.
    """

    number: int
    kind: str
    start_s: float
    duration_s: float
    targets: tuple[str, ...] = ()
    parameters: dict[str, Any] = {}

    @property
    def end_s(self) -> float:
        """The time at which the fault is to be healed."""
        return self.start_s + self.duration_s


@dataclass(frozen=True, slots=True)
class Draft:
    """The randomly drawn parameters of a fault, before the plan gives it a number and a start time."""

    duration_s: float
    targets: tuple[str, ...] = ()
    parameters: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ClusterShape:
    """The facts about a cluster that may be used when a fault's parameters are drawn.

    ``spare`` is the number of voters that the cluster can lose and still accept writes.
    """

    nodes: int

    @property
    def spare(self) -> int:
        return (self.nodes - 1) // 2


@dataclass(frozen=True, slots=True)
class Injection:
    """The result of injecting a fault: which nodes and links it hit, and when.

    It is passed to the fault's ``probe`` and ``heal``, and is used for the run's records. In ``facts``, a fault can
    store one number per node for its own later use.
    """

    nodes: tuple[str, ...] = ()
    links: tuple[Link, ...] = ()
    detail: str = ""
    facts: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    at_s: float = 0.0
    evidence: Evidence | None = None
    """A function that checks whether the fault has had an effect. It is set if the fault stays active after
    injection.
    """
    was_felt: bool | None = None
    """Whether the fault was seen to have an effect.

    It is set only for faults whose effect is already known when ``inject`` returns. Other faults set ``evidence``
    instead.
    """
    torn: tuple[str, ...] = ()
    """The nodes at which a power loss has torn a write."""


class Kind(ABC):
    """One kind of fault: how it is drawn, injected, probed and healed.

    ``needs`` lists the abilities that a system must have for it, and ``nodes_min`` is the smallest cluster it works in.
    """

    name: ClassVar[str]
    does: ClassVar[str] = ""
    """One line for the reports on what the fault does. ``descriptions`` adds the values of its parameters."""
    family: ClassVar[Family]
    needs: ClassVar[frozenset[Ability]]
    nodes_min: ClassVar[int] = 1
    claims: ClassVar[bool] = True
    """Whether the fault has exclusive use of its nodes until it is healed.

    Two faults that both have this flag are never active on the same node at once.
    """
    changes_voters: ClassVar[bool] = False
    """Whether the fault may reduce the number of voters in a Raft group.

    This matters because nodes with damaged files might then no longer be a minority.
    """

    @property
    def awaits_join(self) -> bool:
        """Whether a node has to join the cluster before the cluster has recovered from this fault.

        A join takes longer than the recovery time that a run's plan allows after a fault.
        """
        return self.changes_voters or self.family is Family.CORRUPTION

    def excludes(self, other: Kind) -> bool:
        """Whether faults of the two kinds must not overlap.

        A fault that damages files excludes every other such fault, and every fault that changes the voters.
        """
        damaging = [kind.family is Family.CORRUPTION for kind in (self, other)]
        return all(damaging) or (any(damaging) and (self.changes_voters or other.changes_voters))

    @abstractmethod
    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft: ...

    def vary(self, draft: Draft, turn: int) -> Draft:
        """Return a variant of the randomly drawn fault ``draft``. By default there is only one, the draft itself.

        ``chaos --budget`` passes a counter as ``turn``, so that successive uses of the fault cycle through all its
        variants. Add new targets here rather than in ``draw``, because changing ``draw`` would change the plan that
        every seed produces.
        """
        return draft

    def lost(self, draft: Draft | Fault, cluster: ClusterShape) -> int:
        """Return how many voters the fault makes unavailable. More than ``cluster.spare`` means a total outage."""
        return min(cluster.nodes, len(draft.targets)) if "all" not in draft.targets else cluster.nodes

    @abstractmethod
    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        """Inject the fault into ``nodes``, to which its targets were just resolved.

        ``rng`` is the fault's own generator, for choices that a plan cannot make in advance.
        """

    async def probe(self, world: World, fault: Fault, injection: Injection) -> bool | None:
        """Return whether the fault has had an effect, or None if that is unknown. Called just before ``heal``.

        The fault is recorded as effective ("fired") only if the result is True. Merely being configured is not enough:
        a firewall rule that no packet has matched has had no effect.
        """
        return await injection.evidence() if injection.evidence else injection.was_felt

    @abstractmethod
    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        """Undo the fault. This may return before the nodes serve again."""


def milli(value: float) -> float:
    """Round to three decimals, so that a plan's numbers are readable and never differ in their last bit."""
    return round(value, 3)
