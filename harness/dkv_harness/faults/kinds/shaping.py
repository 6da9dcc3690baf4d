"""Faults that degrade the links between nodes: messages are delayed, reordered, duplicated, lost or throttled."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, ClassVar

import msgspec

from dkv_harness.cluster.definitions.simple_faults import BANDWIDTH, LOSS
from dkv_harness.faults import evidence
from dkv_harness.faults.fault import ClusterShape, Draft, Family, Fault, Injection, Kind, milli
from dkv_harness.faults.world import World
from dkv_harness.interfaces import Ability, Link, MessageKind, Shape

if TYPE_CHECKING:
    import random

SHAPED_S = (2.0, 8.0)


class Shaping(Kind):
    """Base of the faults that degrade the links of the leader, of a follower or of all nodes, as by delay or loss.

    The fault's parameter ``shape`` holds the fields of the ``Shape`` that describes the degradation.
    """

    family = Family.LINKS
    needs = frozenset({Ability.SHAPE})
    claims = False
    nodes_min = 2
    bounds: ClassVar[dict[str, tuple[float, float]]]
    """For each field of Shape that the kind sets, the range from which it is drawn."""

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        shape = self.shape(rng)
        target = rng.choice((("leader",), ("follower",), ("all",)))
        return Draft(milli(rng.uniform(*SHAPED_S)), target, {"shape": shape})

    def shape(self, rng: random.Random) -> dict[str, Any]:
        """Return random settings for the link fault, such as its delay, as a dict of ``Shape`` fields."""
        return {name: milli(rng.uniform(*bounds)) for name, bounds in self.bounds.items()}

    def strongest(self) -> dict[str, Any]:
        """Return the ``Shape`` fields with the strongest values that this fault can draw.

        ``dkv-harness doctor`` uses them to see an effect quickly.
        """
        return {name: most for name, (_, most) in self.bounds.items()}

    def links(self, node: str, nodes: Sequence[str]) -> list[Link]:
        """Return the directed links that the fault degrades if its target is ``node``."""
        return [link for other in nodes if other != node for link in ((node, other), (other, node))]

    def lost(self, draft: Draft | Fault, cluster: ClusterShape) -> int:
        return 0

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        shape = msgspec.convert(fault.parameters["shape"], Shape)
        links = {link: shape for node in nodes for link in self.links(node, world.survey.names)}
        was_hit = await evidence.watch_links(world, links, shape)
        await world.links.shape(fault.number, links)
        return Injection(nodes, tuple(sorted(links)), at_s=world.clock(), evidence=was_hit)

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        await world.links.release(fault.number)


class Delay(Shaping):
    """Delays every message by the same time.

    The delay is about one heartbeat interval, and at most a third of an election timeout.
    """

    name = "delay"
    does = "delays all messages between nodes"
    bounds: ClassVar = {"delay_s": (0.005, 0.2)}


class Jitter(Shaping):
    """Delays each message by a random time."""

    name = "jitter"
    does = "delays each message between nodes by a random time"
    bounds: ClassVar = {"delay_s": (0.0, 0.02), "jitter_s": (0.01, 0.25)}


class Loss(Shaping):
    """Drops a share of the messages."""

    name = LOSS.name
    does = "drops a share of the messages between nodes"
    bounds: ClassVar = {LOSS.field: (0.02, 0.4)}


class Duplicate(Shaping):
    """Delivers a share of the messages twice."""

    name = "duplicate"
    does = "delivers a share of the messages between nodes twice"
    bounds: ClassVar = {"duplicate": (0.1, 0.7)}


class Reorder(Shaping):
    """Holds some messages back, so that later ones overtake them."""

    name = "reorder"
    does = "holds some messages between nodes back, so that later ones overtake them"
    bounds: ClassVar = {"reorder": (0.1, 0.6), "jitter_s": (0.005, 0.05)}


class Bandwidth(Shaping):
    """Limits the bandwidth, so that appends queue up and heartbeats wait behind them."""

    name = BANDWIDTH.name
    does = "limits the bandwidth between nodes"
    bounds: ClassVar = {BANDWIDTH.field: (20_000, 400_000)}


class SomeMessages(Shaping):
    """Delays, drops or duplicates the messages of one kind. All others pass, and so can overtake them."""

    name = "some-messages"
    does = "disturbs one kind of Raft message, and lets all others pass"
    family = Family.MESSAGES
    needs = frozenset({Ability.SORT})
    bounds: ClassVar = {"delay_s": (0.1, 0.6), "loss": (0.2, 0.6), "duplicate": (0.3, 1.0)}
    """The range from which each ``Shape`` field is drawn. A single fault sets only one of these fields."""

    def shape(self, rng: random.Random) -> dict[str, Any]:
        say = rng.choice(list(MessageKind))
        field = rng.choice(list(self.bounds))
        return {"messages": {str(say): {field: milli(rng.uniform(*self.bounds[field]))}}}

    def strongest(self) -> dict[str, Any]:
        return {"messages": {str(MessageKind.APPEND_ENTRIES): {"duplicate": 1.0}}}


class LateEntries(Shaping):
    """Delays only the AppendEntries on a follower's links, as if bulk data travelled over a separate connection.

    The follower then learns where the leader's log ends before it has received those entries.
    """

    name = "late-entries"
    does = "delays only log entries, so that a follower learns of them before it has them"
    family = Family.MESSAGES
    needs = frozenset({Ability.SORT})

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        shape = {"messages": {str(MessageKind.APPEND_ENTRIES): {"delay_s": milli(rng.uniform(0.1, 0.6))}}}
        return Draft(milli(rng.uniform(*SHAPED_S)), ("follower",), {"shape": shape})

    def vary(self, draft: Draft, turn: int) -> Draft:
        """If the counter ``turn`` is odd, target the leader instead of a follower, which delays entries for all
        followers.

        ``turn`` grows with each use of this fault, so the two variants alternate.
        """
        return replace(draft, targets=("leader",)) if turn % 2 else draft
