"""Scans of one group: pages with tokens between them, and the states that are held for those who want one throughout.

A plain scan reads each page from the newest state: a page is one state, and the next one is never older than the first.
A held scan reads all its pages from the state of its first one, which this node keeps for it (``dkv.kv.read_views``)
until the last page was read, nobody has asked for a while, or it has grown too large.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Protocol

from dkv.errors import BadRequest, Busy, Compacted, LeaderHint
from dkv.kv.read_views import ReadView
from dkv.kv.state_machine import KeyValue
from dkv.kv.structs import Page, Query
from dkv.protocol.levels import Level
from dkv.raft.contracts import GroupId
from dkv.runtime.clock import Clock
from dkv.store.contract import HeldElsewhere, Look, Looked, Scan, ScanReply, elsewhere
from dkv.store.cursors import Cursor, Held, Position, decode_cursor, encode_cursor, fingerprint

HOLDS_MAX = 8
"""States that a node keeps at once. Each may take ``holds.HELD_BYTES_MAX`` of memory."""

IDLE_S_MAX = 60.0
"""Between two pages of a held scan: enough for a reader that writes to a slow disk."""

LINGERING_S = 5.0
"""After the last page, which may have to be sent again: as long as a request takes that names no time."""

AGAIN = "Nothing was changed; begin the scan again."


class _Reader:
    """Who reads a state that is held. ``machine``: whose it is. ``has_all``: the last page was read."""

    __slots__ = ("has_all", "hold", "idle_at", "machine")

    def __init__(self, hold: ReadView, machine: KeyValue, idle_at: float) -> None:
        self.hold, self.machine, self.idle_at = hold, machine, idle_at
        self.has_all = False


class HeldStates:
    """Those of one node, by their numbers. ``now``: clock seconds."""

    def __init__(self, first_number: int) -> None:
        """``first_number``: none that an earlier life of this node has given."""
        self._readers: dict[int, _Reader] = {}
        self._released: list[Iterator[None]] = []
        self._next_number = first_number

    def __len__(self) -> int:
        return len(self._readers)

    def begin(self, machine: KeyValue, now: float) -> int:
        """Keep the state as it is. Raises ``Busy``."""
        if len(self._readers) >= HOLDS_MAX and not self._end_one_that_has_all():
            raise Busy(
                f"{HOLDS_MAX} scans of one state are under way at this node already. {AGAIN[:-1]} in a moment, at "
                "another node, or without snapshot.",
                retry_after_s=1.0,
            )
        number, self._next_number = self._next_number, self._next_number + 1
        self._readers[number] = _Reader(machine.open_view(), machine, now + IDLE_S_MAX)
        return number

    def read(self, number: int, query: Query, machine: KeyValue, now: float) -> Page:
        """The next page; soon after the last one the state is let go. Raises ``Compacted``."""
        page = self.read_part(number, query, machine, now)
        if page.last is None:
            self.finish(number, now)
        return page

    def finish(self, number: int, now: float) -> None:
        """Its last page was read."""
        if (reader := self._readers.get(number)) is not None:
            reader.has_all, reader.idle_at = True, now + LINGERING_S

    def read_part(self, number: int, query: Query, machine: KeyValue, now: float) -> Page:
        """One group's share of a page, whose end says nothing of the scan's. Raises ``Compacted``."""
        reader = self._readers.get(number)
        if reader is None or reader.hold.is_lost or reader.machine is not machine:
            raise Compacted(
                "The state that this scan reads is no longer kept: the node was started again or got a newer state as "
                f"a whole, too much was written meanwhile, or nobody asked for a page within {IDLE_S_MAX:g} s. {AGAIN}"
            )
        reader.has_all, reader.idle_at = False, now + IDLE_S_MAX
        return machine.page(query, reader.hold)

    def tidy(self, now: float) -> None:
        """After each turn: let go of what is lost or nobody reads, a little at a time."""
        if self._readers:
            for number in [number for number, reader in self._readers.items() if _is_over(reader, now)]:
                self._end(number)
        if self._released and next(self._released[0], self) is self:
            self._released.pop(0)

    def _end_one_that_has_all(self) -> bool:
        number = next((number for number, reader in self._readers.items() if reader.has_all), None)
        if number is None:
            return False
        self._end(number)
        return True

    def _end(self, number: int) -> None:
        reader = self._readers.pop(number)
        self._released.append(reader.machine.close_view(reader.hold))


def _is_over(reader: _Reader, now: float) -> bool:
    return reader.hold.is_lost or reader.idle_at <= now


class Group(Protocol):
    """What scans need of their ``GroupStore``."""

    @property
    def machine(self) -> KeyValue: ...

    def time_ms(self) -> int: ...

    def member(self, name: str) -> LeaderHint | None: ...

    async def look(
        self, look: Look, level: Level, *, deadline: float, min_index: int = 0, freshness_s: float | None = None
    ) -> Looked: ...


class Scans:
    """One group's ``Keys.scan``."""

    def __init__(
        self, store: Group, clock: Clock, *, cluster: str, group: GroupId, node: str, first_number: int
    ) -> None:
        """``node``: this one's name. ``first_number``: see ``HeldStates``."""
        self._store = store
        self._clock = clock
        self._cluster = cluster
        self._group = group
        self._node = node
        self._held = HeldStates(first_number)

    def follow(self) -> None:
        """After each turn."""
        self._held.tidy(self._clock.now())

    async def scan(self, scan: Scan, *, deadline: float) -> ScanReply:
        """As the store's."""
        token = None if scan.token is None else decode_cursor(scan.token, self._cluster)
        query = query_of(scan, token)
        if token is not None and token.held is not None:
            if not isinstance(token.held, Held):
                raise elsewhere()  # This node has not heard yet that the cluster is sharded.
            return self._go_on(scan, query, token, token.held)
        floor = max([scan.min_index, *(position.index for position in token.positions)] if token else [scan.min_index])
        begun: list[int] = []

        def look(machine: KeyValue) -> Page:
            if machine.shard is not None:
                raise elsewhere()
            page = machine.page(query)
            if scan.held and page.last is not None and not scan.closes:
                begun.append(self._held.begin(machine, self._clock.now()))
            return page

        looked = await self._store.look(
            look, scan.level, deadline=deadline, min_index=floor, freshness_s=scan.freshness_s
        )
        positions = token.positions if token else (Position(self._group, looked.index),)
        held = Held(self._node, begun[0]) if begun else None
        return self._reply(looked.value, query, positions, held, looked.index, looked.level)

    def _go_on(self, scan: Scan, query: Query, token: Cursor, held: Held) -> ScanReply:
        """A later page of a state that is here, or nowhere."""
        if held.node != self._node:
            text = f"The state that this scan reads is kept by the node {held.node}, and this is {self._node}. {AGAIN}"
            holder = self._store.member(held.node)
            raise Compacted(text) if holder is None else HeldElsewhere(text, holder)
        page = self._held.read(held.number, query, self._store.machine, self._clock.now())
        if scan.closes:
            self._held.finish(held.number, self._clock.now())
        return self._reply(page, query, token.positions, held, token.positions[0].index, scan.level)

    def _reply(
        self, page: Page, query: Query, positions: tuple[Position, ...], held: Held | None, index: int, level: Level
    ) -> ScanReply:
        cluster = fingerprint(self._cluster)
        more = None
        if page.last is not None:
            more = encode_cursor(Cursor(cluster, positions, page.last, len(query.prefix), held))
        # What is held stands still, its clock as well.
        time_ms = self._store.time_ms() if held is None else page.clock_ms
        return ScanReply(page, more, encode_cursor(Cursor(cluster, positions)), time_ms, index, level, query.prefix)


def query_of(scan: Scan, token: Cursor | None) -> Query:
    if token is None:
        return Query(scan.prefix or "", scan.after, scan.limit, scan.keys_only)
    if token.after is None:
        raise BadRequest("This token tells a watch where to begin. The next page is at the one that was told as next.")
    prefix = token.after[: token.prefix_chars]
    if scan.held and token.held is None:
        raise BadRequest("The token is of a scan whose pages are of a state each; ask for snapshot from the first on.")
    if scan.prefix not in (None, prefix):
        raise BadRequest(f"The token is of a scan of {prefix[:100]!r}, and prefix is {scan.prefix!r:.100}.")
    return Query(prefix, token.after, scan.limit, scan.keys_only)
