"""Applies injected link faults (``LinkFaults``) to gossip traffic.

Faults are set by peer name, so the peer of each datagram and connection must be identified. For a datagram, the address
is enough. A TCP connection comes from an arbitrary port, so its address is ambiguous if several members share a host.
In that case the sender's name is taken from the first message: a ping names its sender, and a dkv node lists itself
first in a push/pull (an exchange of member lists).

Invariant: a cut link never raises an error. Datagrams are dropped, and TCP streams wait until the link is restored or
their deadline passes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Final

from dkv.faults.links import Direction, LinkFaults, Shaper
from dkv.faults.pipe import Kind
from dkv.gossip.wire.messages import Ping
from dkv.gossip.wire.particulars import Address
from dkv.gossip.wire.push_pull import PushPull
from dkv.gossip.wire.streams import StreamMessage

if TYPE_CHECKING:
    import random

NAMES_MAX: Final = 4096
"""The maximum size of the map from addresses to member names, which includes old addresses and former members."""

HELD_BYTES_MAX: Final = 4 * 1024 * 1024
"""The most bytes queued for one peer and direction. Further datagrams are dropped, as by a router's queue."""


class FaultyLinks:
    """Drops and delays one member's gossip traffic according to the injected faults."""

    def __init__(self, faults: LinkFaults, rng: random.Random) -> None:
        self._faults = faults
        self._rng = rng
        self._names: dict[Address, str] = {}
        self._shapers: dict[tuple[str, Direction], Shaper] = {}

    def know(self, addresses: Mapping[str, Address]) -> None:
        """Record the address of each named member."""
        for name, address in addresses.items():
            if self._names.get(address) != name:
                self._names[address] = name
        while len(self._names) > NAMES_MAX:
            del self._names[next(iter(self._names))]

    def name_at(self, address: Address) -> str | None:
        """Return the name of the member at ``address``, or None if it is unknown."""
        return self._names.get(address)

    def sender_of(self, request: StreamMessage, source: Address) -> str | None:
        """Return the name of the member that sent a TCP request, or None if it is unknown."""
        here = {name for address, name in self._names.items() if address.host == source.host}
        if len(here) == 1:
            return here.pop()
        match request:
            case Ping(source_node=name) if name:
                return name
            case PushPull(nodes=(first, *_)):
                return first.node
        return None

    # --- datagrams ----------------------------------------------------------------------------------------------------

    def send(self, send: Callable[[bytes, Address], None], data: bytes, address: Address) -> None:
        """Call ``send(data, address)`` now, later, twice or never, as the faults dictate."""
        self._put(Direction.SEND, address, partial(send, data, address), len(data))

    def receive(self, take: Callable[[bytes, Address], None], data: bytes, source: Address) -> None:
        """Call ``take(data, source)`` now, later, twice or never, as the faults dictate."""
        self._put(Direction.RECEIVE, source, partial(take, data, source), len(data))

    def close(self) -> None:
        """Drop all delayed datagrams."""
        for shaper in self._shapers.values():
            self._faults.close_shaper(shaper)
        self._shapers.clear()

    def _put(self, direction: Direction, address: Address, call: Callable[[], None], size_bytes: int) -> None:
        name = self._names.get(address)
        if name is None:
            call()
            return
        shaper = self._shapers.get((name, direction))
        if shaper is None:
            shaper = self._shapers[name, direction] = self._faults.shaper(name, direction)
        if not shaper.is_cut and shaper.waiting_bytes <= HELD_BYTES_MAX:
            shaper.put(call, size_bytes, Kind.MESSAGE)

    # --- streams ------------------------------------------------------------------------------------------------------

    async def pass_out(self, name: str | None, size_bytes: int) -> None:
        """Wait as long as the faults delay sending ``size_bytes`` to a peer."""
        await self._pass(name, Direction.SEND, size_bytes)

    async def pass_in(self, name: str | None, size_bytes: int) -> None:
        """Wait as long as the faults delay receiving ``size_bytes`` from a peer."""
        await self._pass(name, Direction.RECEIVE, size_bytes)

    async def _pass(self, name: str | None, direction: Direction, size_bytes: int) -> None:
        if name is None:
            return
        shape = self._faults.shape(name, direction)
        delay_s = self._faults.base_delay_s(direction) + shape.delay_s + shape.jitter_s * self._rng.random()
        if shape.rate_bytes_s is not None:
            delay_s += size_bytes / shape.rate_bytes_s
        if delay_s:
            await self._faults.timers.sleep(delay_s)
        await self._faults.passage(name)
