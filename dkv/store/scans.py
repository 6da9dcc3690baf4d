"""Scans of one Raft group: pages linked by tokens, and the states that are kept for snapshot scans.

A plain scan reads each page from the newest state. So each page is consistent in itself, and is never older than the
first page.

A *held* scan (``snapshot`` in the API) reads all pages from the state that its first page saw. This node keeps that
state as a read view (``dkv.kv.read_views``). It releases the view when the last page has been read, when the scan has
been idle for a while, or when the view has grown too large.
"""

from collections.abc import Iterable, Iterator
from typing import Protocol

from msgspec.structs import replace

from dkv.errors import BadRequest, Busy, Compacted, LeaderHint
from dkv.kv.pages import PAGE_BYTES_MAX
from dkv.kv.read_views import ReadView
from dkv.kv.state_machine import KeyValue
from dkv.kv.stored_page import StoredPage
from dkv.kv.structs import Page, Query
from dkv.protocol.du import SizesPage
from dkv.protocol.levels import Level
from dkv.raft.contracts import GroupId
from dkv.runtime.clock import Clock
from dkv.store.contract import HeldElsewhere, Inspector, InspectReply, Scan, ScanReply, elsewhere
from dkv.store.cursors import Cursor, FolderCursor, Held, Position, decode_cursor, encode_cursor, fingerprint
from dkv.store.long_counts import LongCounts
from dkv.store.sizes import SizesQuery, check_group, sizes_page

HOLDS_MAX = 8
"""The maximum number of snapshots that one ``HeldStates`` keeps for scans at once.

Each may take ``read_views.HELD_BYTES_MAX`` of memory.
"""

IDLE_S_MAX = 60.0
"""The maximum pause between two pages of a snapshot scan. It is enough for a client that writes to a slow disk."""

LINGERING_S = 5.0
"""How long a scan's snapshot is kept after its last page was read, in case the client retries that page.

It equals a request's default timeout.
"""

AGAIN = "Nothing was changed; begin the scan again."


class _Reader:
    """One snapshot scan: its read view, the ``machine`` that the view belongs to, and whether the last page
    was read.
    """

    __slots__ = ("idle_at", "is_finished", "machine", "view")

    def __init__(self, view: ReadView, machine: KeyValue, idle_at: float) -> None:
        self.view = view
        self.machine = machine
        self.idle_at = idle_at
        self.is_finished = False


class HeldStates:
    """The states that this node keeps for snapshot scans, by their numbers. ``now`` is in monotonic seconds."""

    def __init__(self, first_number: int) -> None:
        """Snapshots are numbered from ``first_number``, which must exceed all numbers that this node used before a
        restart.
        """
        self._readers: dict[int, _Reader] = {}
        self._released: list[Iterator[None]] = []
        self._next_number = first_number

    def __len__(self) -> int:
        return len(self._readers)

    def begin(self, machine: KeyValue, now: float) -> int:
        """Take a snapshot of the current state for a scan, and return its number. Raises ``Busy`` if too many
        are kept.
        """
        if len(self._readers) >= HOLDS_MAX and not self._end_one_finished():
            raise Busy(
                f"{HOLDS_MAX} scans with snapshot are under way at this node already. {AGAIN[:-1]} in a moment, at "
                "another node, or without snapshot.",
                retry_after_s=1.0,
            )
        number, self._next_number = self._next_number, self._next_number + 1
        self._readers[number] = _Reader(machine.open_view(), machine, now + IDLE_S_MAX)
        return number

    def read(self, number: int, query: Query, machine: KeyValue, now: float) -> Page:
        """Read a page from the snapshot ``number``. Raises ``Compacted`` if that snapshot is no longer kept.

        If this is the last page, the snapshot is released soon afterwards.
        """
        page = self.read_part(number, query, machine, now)
        if page.last is None:
            self.finish(number, now)
        return page

    def finish(self, number: int, now: float) -> None:
        """Note that the scan is over, so that its state is released soon."""
        if (reader := self._readers.get(number)) is not None:
            reader.is_finished = True
            reader.idle_at = now + LINGERING_S

    def read_part(self, number: int, query: Query, machine: KeyValue, now: float) -> Page:
        """Read this group's part of a page of a scan over several groups. Raises ``Compacted``.

        Unlike in ``read``, reaching the group's last key does not finish the scan.
        """
        reader = self._readers.get(number)
        if reader is None or reader.view.is_lost or reader.machine is not machine:
            raise Compacted(
                "The snapshot that this scan reads is no longer kept: the node restarted or installed a newer "
                f"snapshot, too much was written meanwhile, or nobody asked for a page within {IDLE_S_MAX:g} s. "
                f"{AGAIN}"
            )
        reader.is_finished = False
        reader.idle_at = now + IDLE_S_MAX
        return machine.page(query, reader.view)

    def tidy(self, now: float) -> None:
        """Release the snapshots whose scans are idle or whose read views are no longer valid.

        Called after each iteration of the Raft loop. Each call frees only a little of the memory.
        """
        if self._readers:
            for number in [number for number, reader in self._readers.items() if _is_over(reader, now)]:
                self._end(number)
        if self._released and next(self._released[0], self) is self:
            self._released.pop(0)

    def _end_one_finished(self) -> bool:
        number = next((number for number, reader in self._readers.items() if reader.is_finished), None)
        if number is None:
            return False
        self._end(number)
        return True

    def _end(self, number: int) -> None:
        reader = self._readers.pop(number)
        self._released.append(reader.machine.close_view(reader.view))


def _is_over(reader: _Reader, now: float) -> bool:
    return reader.view.is_lost or reader.idle_at <= now


class Group(Protocol):
    """What scans need of their ``GroupStore``."""

    @property
    def machine(self) -> KeyValue: ...

    @property
    def applied_index(self) -> int: ...

    def time_ms(self) -> int: ...

    def member(self, name: str) -> LeaderHint | None: ...

    async def inspect(
        self,
        inspector: Inspector,
        level: Level,
        *,
        deadline: float,
        min_index: int = 0,
        freshness_s: float | None = None,
    ) -> InspectReply: ...


class Scans:
    """Implements ``Keys.scan`` and ``Keys.count`` for one group."""

    def __init__(
        self, store: Group, clock: Clock, *, cluster: str, group: GroupId, node: str, first_number: int
    ) -> None:
        """Create the scans of one group. ``node`` is this node's name.

        ``first_number`` is the first id for a state that is kept for a snapshot scan (see ``HeldStates``).
        """
        self._store = store
        self._clock = clock
        self._cluster = cluster
        self._group = group
        self._node = node
        self._held = HeldStates(first_number)
        self.long_counts = LongCounts()

    def follow(self) -> None:
        """Release the states that no snapshot scan uses any more. Called after each pass of the node's Raft work."""
        self._held.tidy(self._clock.now())

    async def scan(self, scan: Scan, *, deadline: float) -> ScanReply:
        """Read a page of keys in order, from one state. Implements ``Keys.scan``."""
        token = None if scan.token is None else decode_cursor(scan.token, self._cluster)
        query = query_of(scan, token)
        if token is not None and token.held is not None:
            if not isinstance(token.held, Held):
                raise elsewhere()  # This node has not heard yet that the cluster is sharded.
            return self._next_held_page(scan, query, token, token.held)
        floor = max([scan.min_index, *(position.index for position in token.positions)] if token else [scan.min_index])
        begun: list[int] = []

        def inspector(machine: KeyValue) -> Page | StoredPage:
            if machine.shard is not None:
                raise elsewhere()
            page = machine.stored_page(query) or machine.page(query)
            if scan.held and page.last is not None and not scan.closes:
                begun.append(self._held.begin(machine, self._clock.now()))
            return page

        inspected = await self._store.inspect(
            inspector, scan.level, deadline=deadline, min_index=floor, freshness_s=scan.freshness_s
        )
        positions = token.positions if token else (Position(self._group, inspected.index),)
        held = Held(self._node, begun[0]) if begun else None
        return self._reply(inspected.value, query, positions, held, inspected.index, inspected.level)

    def page_bytes(self, scan: Scan, machines: Iterable[KeyValue]) -> int:
        """Return the approximate size of the values in a scan's page. Implements ``Keys.page_bytes``.

        ``machines`` are the states of this node's replicas.
        """
        if scan.keys_only:
            return 0
        query = query_of(scan, None if scan.token is None else decode_cursor(scan.token, self._cluster))
        return min(sum([_page_bytes(machine, query) for machine in machines]), PAGE_BYTES_MAX)

    async def sizes(self, query: SizesQuery, *, deadline: float) -> SizesPage:
        """Read one page of the sizes of folders. Implements ``Keys.sizes``."""
        check_group(query, (self._group,))

        def inspector(machine: KeyValue) -> SizesPage:
            if machine.shard is not None:
                raise elsewhere()
            return sizes_page(machine, query, (self._group,))

        page: SizesPage = (await self._store.inspect(inspector, Level.LINEARIZABLE, deadline=deadline)).value
        return page

    async def count(self, scan: Scan, *, deadline: float) -> InspectReply:
        """Count the keys with the scan's prefix, at the scan's consistency level. Implements ``Keys.count``."""
        prefix = scan.prefix or ""

        async def readable() -> tuple[KeyValue, int]:
            await self._store.inspect(
                lambda _: None, scan.level, deadline=deadline, min_index=scan.min_index, freshness_s=scan.freshness_s
            )
            if self._store.machine.shard is not None:
                raise elsewhere()
            return self._store.machine, self._store.applied_index

        machine, index = await readable()
        count, last = machine.count_from(prefix, "")
        if last is not None:
            count, index = await self.long_counts.count(prefix, readable, deadline - self._clock.now())
        return InspectReply(count, index, scan.level)

    def _next_held_page(self, scan: Scan, query: Query, token: Cursor, held: Held) -> ScanReply:
        """Read a later page of a snapshot scan.

        Raises ``HeldElsewhere`` or ``Compacted`` unless this node keeps the scan's state.
        """
        if held.node != self._node:
            text = (
                f"The snapshot that this scan reads is kept by the node {held.node}, and this is {self._node}. {AGAIN}"
            )
            holder = self._store.member(held.node)
            raise Compacted(text) if holder is None else HeldElsewhere(text, holder)
        page = self._held.read(held.number, query, self._store.machine, self._clock.now())
        if scan.closes:
            self._held.finish(held.number, self._clock.now())
        return self._reply(page, query, token.positions, held, token.positions[0].index, scan.level)

    def _reply(
        self,
        page: Page | StoredPage,
        query: Query,
        positions: tuple[Position, ...],
        held: Held | None,
        index: int,
        level: Level,
    ) -> ScanReply:
        start = Cursor(fingerprint(self._cluster), positions)
        # A held scan counts times to live from the clock of its state, not from now.
        time_ms = self._store.time_ms() if held is None else page.clock_ms
        return ScanReply(
            page,
            next_token(start, query, page, held),
            encode_cursor(start),
            time_ms,
            index,
            level,
            query.prefix,
            query.delimiter,
        )


def _page_bytes(machine: KeyValue, query: Query) -> int:
    if page := machine.stored_page(query):
        return sum(map(len, page.records))
    return sum(machine.stored_bytes(key) for key, _ in machine.page(replace(query, keys_only=True)).rows)


def query_of(scan: Scan, token: Cursor | None) -> Query:
    """Combine a request with its token into a query. Raises ``BadRequest`` if they contradict each other."""
    if token is None:
        return Query(scan.prefix or "", scan.after, scan.limit, scan.keys_only, scan.delimiter, scan.of_versions)
    if token.after is None:
        raise BadRequest(
            "This is a token for starting a watch, not a page token. For the next page, send the reply's field "
            '"next" as ?token=.'
        )
    prefix = token.after[: token.prefix_chars]
    if scan.held and token.held is None:
        raise BadRequest(
            "The token is from a scan without snapshot; to read a snapshot, restart the scan with the parameter "
            "snapshot."
        )
    if scan.prefix not in (None, prefix):
        raise BadRequest(
            f"The token is from a scan of {prefix[:100]!r}, but this request's prefix is {scan.prefix!r:.100}."
        )
    delimiter = token.delimiter if isinstance(token, FolderCursor) else ""
    if scan.delimiter not in ("", delimiter):
        raise BadRequest(
            "The token is from a scan without this delimiter; to use the delimiter, restart the scan with it."
        )
    return Query(prefix, token.after, scan.limit, scan.keys_only, delimiter)


def next_token(
    start: Cursor, query: Query, page: Page | StoredPage, held: Held | dict[GroupId, Held] | None
) -> str | None:
    """The token of the page after ``page``, or None if there is none. ``start`` is where the scan began."""
    if page.last is None:
        return None
    fields = (start.cluster, start.positions, page.last, len(query.prefix), held)
    return encode_cursor(FolderCursor(*fields, query.delimiter) if query.delimiter else Cursor(*fields))
