"""Defines ``Fault``, the data of one planned fault, and ``Kind``, the interface of every kind of fault.

A kind draws its parameters from a seed, knowing only the number of nodes. Its targets are roles (such as "leader",
"follower" or "any") or names of nodes. A role is resolved to nodes only when the fault is injected.

Invariant: a plan holds nothing that depends on how the run went. Such facts, for example which nodes were hit and when,
are recorded in faults.jsonl instead.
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
    """A group of kinds that ``--faults`` selects by one word. A kind's own name may be given as well."""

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
"""The name of a parameter that any fault may have. Such a fault stays active beyond its planned duration until another
node leads. The parameter's value limits that wait, in seconds from the fault's planned start.
"""
UNTIL_SERVED = "until_served"
"""The name of a fault parameter. Such a fault stays active until a check has shown whether the other nodes serve."""


Evidence = Callable[[], Awaitable[bool | None]]
"""Returns whether a fault has had an effect so far, or None if that cannot be seen. See ``faults.evidence``."""


@contextmanager
def if_interrupted(detail: str) -> Iterator[None]:
    """If the ``with`` block is cancelled, attach the description ``detail`` to the cancellation.

    The fault's record then has a description even though the run stopped before ``inject`` could return one.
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
    """The result of injecting a fault: which nodes and links it hit, and when. Probing, healing and the records use it.

    ``facts`` holds numbers by node that the kind needs later.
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
    """Whether the fault had an observed effect. It is set if the fault is already complete when it has been
    injected.
    """
    torn: tuple[str, ...] = ()
    """The nodes at which a power loss has torn a write."""


class Kind(ABC):
    """One kind of fault: how it is drawn, injected, probed and healed.

    ``needs`` lists the abilities that a system must have for it, and ``nodes_min`` is the smallest cluster it works in.
    """

    name: ClassVar[str]
    family: ClassVar[Family]
    needs: ClassVar[frozenset[Ability]]
    nodes_min: ClassVar[int] = 1
    claims: ClassVar[bool] = True
    """Whether the fault reserves its nodes until it is healed. No other reserving fault is injected into
    those nodes.
    """
    changes_voters: ClassVar[bool] = False
    """Whether a Raft group may have fewer voters during the fault, so that damaged nodes might not be a minority."""

    @property
    def awaits_join(self) -> bool:
        """Whether recovery from this fault needs a node to join the cluster, which takes longer than a plan
        allows for.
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
        """Return the variant of the drawn fault for its ``turn``-th use under ``chaos --budget``.

        Consecutive values of ``turn`` go through all variants. Add new targets here rather than in ``draw``, because a
        change to ``draw`` would change the plan of every seed.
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
