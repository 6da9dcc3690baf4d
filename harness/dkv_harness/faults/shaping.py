"""Links that deliver late, out of order, twice, or not at all now and then."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, ClassVar

import msgspec

from dkv_harness.faults.fault import ClusterShape, Draft, Family, Fault, Injection, Kind, milli
from dkv_harness.faults.world import World
from dkv_harness.system import Ability, Link, MessageKind, Shape

if TYPE_CHECKING:
    import random

SHAPED_S = (2.0, 8.0)


class Shaping(Kind):
    """``parameters`` are a Shape's fields; ``scope``: links of the target only, or of everybody."""

    family, needs, claims = Family.LINKS, frozenset({Ability.SHAPE}), False
    nodes_min = 2
    bounds: ClassVar[dict[str, tuple[float, float]]]
    """Field of Shape → least and most."""

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        shape = self.shape(rng)
        target = rng.choice((("leader",), ("follower",), ("all",)))
        return Draft(milli(rng.uniform(*SHAPED_S)), target, {"shape": shape})

    def shape(self, rng: random.Random) -> dict[str, Any]:
        """A Shape's fields."""
        return {name: milli(rng.uniform(*bounds)) for name, bounds in self.bounds.items()}

    def strongest(self) -> dict[str, Any]:
        """The shape that is seen soonest."""
        return {name: most for name, (_, most) in self.bounds.items()}

    def links(self, node: str, nodes: Sequence[str]) -> list[Link]:
        """Those of one target that get the shape."""
        return [link for other in nodes if other != node for link in ((node, other), (other, node))]

    def lost(self, draft: Draft | Fault, cluster: ClusterShape) -> int:
        return 0

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        shape = msgspec.convert(fault.parameters["shape"], Shape)
        links = {link: shape for node in nodes for link in self.links(node, world.view.nodes)}
        facts = await world.effects(links)
        await world.links.shape(fault.number, links)
        return Injection(nodes, tuple(sorted(links)), at_s=world.clock(), facts=facts)

    async def probe(self, world: World, fault: Fault, injection: Injection) -> bool | None:
        return await world.has_hit(injection.links, injection.facts)

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        await world.links.release(fault.number)


class Delay(Shaping):
    """Every message late by the same: around a heartbeat, at most a third of an election timeout."""

    name, bounds = "delay", {"delay_s": (0.005, 0.2)}


class Jitter(Shaping):
    """Late by chance."""

    name, bounds = "jitter", {"delay_s": (0.0, 0.02), "jitter_s": (0.01, 0.25)}


class Loss(Shaping):
    """Messages vanish."""

    name, bounds = "loss", {"loss": (0.02, 0.4)}


class Duplicate(Shaping):
    """Messages arrive twice."""

    name, bounds = "duplicate", {"duplicate": (0.1, 0.7)}


class Reorder(Shaping):
    """Messages overtake each other: some are held back for longer than others need."""

    name, bounds = "reorder", {"reorder": (0.1, 0.6), "jitter_s": (0.005, 0.05)}


class Bandwidth(Shaping):
    """A narrow line: appends queue up, heartbeats behind them."""

    name, bounds = "bandwidth", {"rate_bytes_s": (20_000, 400_000)}


class SomeMessages(Shaping):
    """Messages of one kind are late, lost or doubled, and all others pass: what is behind them comes first."""

    name, family, needs = "some-messages", Family.MESSAGES, frozenset({Ability.SORT})
    bounds: ClassVar = {"delay_s": (0.1, 0.6), "loss": (0.2, 0.6), "duplicate": (0.3, 1.0)}
    """One of them."""

    def shape(self, rng: random.Random) -> dict[str, Any]:
        say, field = rng.choice(list(MessageKind)), rng.choice(list(self.bounds))
        return {"messages": {str(say): {field: milli(rng.uniform(*self.bounds[field]))}}}

    def strongest(self) -> dict[str, Any]:
        return {"messages": {str(MessageKind.APPEND_ENTRIES): {"duplicate": 1.0}}}


class LateEntries(Shaping):
    """A follower gets the leader's entries late and all else in time: bulk often travels by a connection of its own.

    So it learns where the log ends before it has read so far.
    """

    name, family, needs = "late-entries", Family.MESSAGES, frozenset({Ability.SORT})

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        shape = {"messages": {str(MessageKind.APPEND_ENTRIES): {"delay_s": milli(rng.uniform(0.1, 0.6))}}}
        return Draft(milli(rng.uniform(*SHAPED_S)), ("follower",), {"shape": shape})
