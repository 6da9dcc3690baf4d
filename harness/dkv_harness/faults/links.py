"""Combines the link faults that are active at the same time, and gives the network the whole resulting state.

A link is one direction between two nodes. A fault either cuts it, or gives it a shape (delay, loss, duplication and so
on). The cuts are the union of all faults' cuts. Shapes are combined as if a message passed through one after the other.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Collection, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import reduce
from typing import TypeVar

from dkv_harness.cluster.operator import Acting, unrecorded
from dkv_harness.system import CLIENTS, Link, Network, Shape

K = TypeVar("K")


def combine(first: Shape, second: Shape) -> Shape:
    """Return the shape of a link to which both shapes apply."""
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


def overlaid(first: Mapping[K, Shape], second: Mapping[K, Shape]) -> dict[K, Shape]:
    """Merge two mappings of shapes, by link or by kind of message, combining the shapes where both have the key."""
    both = {key: combine(first[key], shape) for key, shape in second.items() if key in first}
    return {**first, **second, **both}


def _either(one: float, other: float) -> float:
    return 1.0 - (1.0 - one) * (1.0 - other)


@dataclass
class Links:
    """The cuts and shapes of all active faults, by fault number.

    ``network`` is None for a system whose links cannot be broken; no link fault is planned for such a system.
    """

    network: Network | None
    acting: Acting = unrecorded
    cuts: dict[int, frozenset[Link]] = field(default_factory=dict)
    shapes: dict[int, Mapping[Link, Shape]] = field(default_factory=dict)
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def cut(self, fault: int, links: Collection[Link]) -> None:
        """Cut these links for this fault, in place of its earlier cuts."""
        async with self._changing("cut", links, self.cuts.get(fault, ())):
            self.cuts[fault] = frozenset(links)
            await self._tell_cuts()

    async def shape(self, fault: int, shapes: Mapping[Link, Shape]) -> None:
        """Shape these links for this fault, in place of its earlier shapes."""
        async with self._changing("slow", shapes, self.shapes.get(fault, ())):
            self.shapes[fault] = dict(shapes)
            await self._tell_shapes()

    async def release(self, fault: int) -> None:
        """Remove this fault's cuts and shapes."""
        async with self._changing("heal", [*self.cuts.get(fault, ()), *self.shapes.get(fault, ())]):
            if self.cuts.pop(fault, None) is not None:
                await self._tell_cuts()
            if self.shapes.pop(fault, None) is not None:
                await self._tell_shapes()

    async def tell_again(self) -> None:
        """Send the cuts and shapes again, for a restarted node whose fault hook has forgotten them."""
        async with self.lock:
            if self.cuts:
                await self._tell_cuts()
            if self.shapes:
                await self._tell_shapes()

    async def heal(self) -> None:
        """Remove the cuts and shapes of all faults."""
        async with self.lock:
            self.cuts.clear()
            self.shapes.clear()
            if self.network is not None:
                await self.network.heal()

    @property
    def silent(self) -> frozenset[Link]:
        """The links that are cut now."""
        return frozenset().union(*self.cuts.values())

    def shaped(self) -> dict[Link, Shape]:
        """Return the shape of each link, with all faults combined."""
        return reduce(overlaid, self.shapes.values(), dict[Link, Shape]())

    @asynccontextmanager
    async def _changing(self, verb: str, links: Collection[Link], former: Collection[Link] = ()) -> AsyncIterator[None]:
        """Hold the lock for an act on the ends of ``links``. Without any, the act heals the ``former`` ones."""
        names = sorted({name for link in links or former for name in link} - {CLIENTS})
        async with self.lock:
            with (self.acting if names else unrecorded)(verb if links else "heal", names):
                yield

    async def _tell_cuts(self) -> None:
        assert self.network is not None, "a cut was planned for a system without a network"
        await self.network.cut(sorted(self.silent))

    async def _tell_shapes(self) -> None:
        assert self.network is not None, "a shape was planned for a system without a network"
        await self.network.shape(self.shaped())
