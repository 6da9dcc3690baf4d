"""Combines all link faults that are active at the same time, and applies the combined result to the network.

A link is one direction between two nodes. A fault either cuts it, or gives it a *shape*: a delay, loss, duplication and
so on. A link is cut if any fault cuts it. Several shapes on one link are combined as if each message passed through all
of them in turn.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from functools import reduce

from dkv_harness.interfaces import CLIENTS, Link, Network, Shape


def combine(first: Shape, second: Shape) -> Shape:
    """Combine two link degradations (``Shape``: delay, loss and so on) into the one that results if both apply."""
    rates = [rate for rate in (first.rate_bytes_s, second.rate_bytes_s) if rate is not None]
    return Shape(
        delay_s=first.delay_s + second.delay_s,
        jitter_s=first.jitter_s + second.jitter_s,
        loss=_either(first.loss, second.loss),
        duplicate=_either(first.duplicate, second.duplicate),
        reorder=_either(first.reorder, second.reorder),
        rate_bytes_s=min(rates, default=None),
        messages=overlaid(first.messages, second.messages),
    )


def overlaid[K](first: Mapping[K, Shape], second: Mapping[K, Shape]) -> dict[K, Shape]:
    """Merge two mappings whose values are link degradations (``Shape``: delay, loss and so on).

    The keys are links or message types. If a key is in both mappings, its two degradations are combined.
    """
    both = {key: combine(first[key], shape) for key, shape in second.items() if key in first}
    return {**first, **second, **both}


def _either(one: float, other: float) -> float:
    return 1.0 - (1.0 - one) * (1.0 - other)


@dataclass
class Links:
    """Tracks the link cuts and degradations (``Shape``) of all active faults, by fault number, and applies their union.

    ``network`` is None for a system whose links cannot be faulted. No link fault is planned for such a system.
    """

    network: Network | None
    cuts: dict[int, frozenset[Link]] = field(default_factory=dict)
    shapes: dict[int, Mapping[Link, Shape]] = field(default_factory=dict)

    async def cut(self, fault: int, links: Collection[Link]) -> None:
        """Cut ``links`` on behalf of the fault with the number ``fault``, replacing that fault's earlier cuts."""
        former = self.cuts.get(fault, ())
        self.cuts[fault] = frozenset(links)
        await self._tell("cut" if links else "heal", links or former)

    async def shape(self, fault: int, shapes: Mapping[Link, Shape]) -> None:
        """Apply the link degradations ``shapes`` for the fault with this number, replacing that fault's
        earlier ones.
        """
        former = self.shapes.get(fault, ())
        self.shapes[fault] = dict(shapes)
        await self._tell("slow" if shapes else "heal", shapes or former)

    async def release(self, fault: int) -> None:
        """Remove the link cuts and degradations, such as delays, that belong to the fault with this number."""
        if former := [*self.cuts.pop(fault, ()), *self.shapes.pop(fault, ())]:
            await self._tell("heal", former)

    async def tell_again(self) -> None:
        """Send all link faults to the network again, for a node that has lost them in a restart or has missed them."""
        await self._tell("", ())

    async def heal(self) -> None:
        """Remove the link cuts and degradations, such as delays, of all faults."""
        former = [*self.silent, *self.shaped()]
        self.cuts.clear()
        self.shapes.clear()
        await self._tell("heal", former)

    @property
    def silent(self) -> frozenset[Link]:
        """The links that are cut now."""
        return frozenset().union(*self.cuts.values())

    def shaped(self) -> dict[Link, Shape]:
        """Return the degradation (``Shape``: delay, loss and so on) of each link, with all active faults combined."""
        return reduce(overlaid, self.shapes.values(), dict[Link, Shape]())

    async def _tell(self, verb: str, changed: Collection[Link]) -> None:
        """Send the combined state of all link faults to the network.

        If ``changed`` is not empty, this is logged as the action ``verb`` on the nodes at the ends of these links.
        """
        assert self.network is not None or not changed, "a fault of links was planned for a system without a network"
        if self.network is not None:
            names = sorted({name for link in changed for name in link} - {CLIENTS})
            await self.network.set_links(verb if names else "", names, self.silent, self.shaped())
