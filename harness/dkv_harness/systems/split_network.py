"""``SplitNetwork`` cuts links in the kernel, but delays and drops single messages in the nodes themselves.

It is used for dkv and for Maelstrom programs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Protocol

from dkv_harness.system import CLIENTS, Link, Network, Shape


class Shaper(Protocol):
    """The part of a ``system.Network`` that shapes links, that is, adds delay, loss and the like to them."""

    async def shape(self, shapes: Mapping[Link, Shape]) -> None: ...

    async def heal(self) -> None: ...


class SplitNetwork:
    """A ``system.Network`` made of two.

    ``cutter`` cuts all links, and shapes those between clients and nodes. ``shaper`` shapes the links between nodes.
    """

    def __init__(self, cutter: Network, shaper: Shaper) -> None:
        self.cutter, self.shaper = cutter, shaper
        self.name = cutter.name

    async def cut(self, links: Sequence[Link]) -> None:
        await self.cutter.cut(links)

    async def shape(self, shapes: Mapping[Link, Shape]) -> None:
        await self.cutter.shape({link: shape for link, shape in shapes.items() if CLIENTS in link})
        await self.shaper.shape({link: shape for link, shape in shapes.items() if CLIENTS not in link})

    async def heal(self) -> None:
        await asyncio.gather(self.cutter.heal(), self.shaper.heal())

    async def passes(self, links: Sequence[Link]) -> Mapping[Link, bool | None]:
        return await self.cutter.passes(links)
