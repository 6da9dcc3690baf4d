"""Scans in a sharded cluster.

Each Raft group returns a sorted page of its keys, and these pages are merged. The merged page stops at the earliest
point where a group's page was cut off, because that group's later keys are unknown.
"""

from collections.abc import Awaitable, Callable, Collection, Iterable
from functools import partial
from operator import itemgetter
from typing import Final

import msgspec
from msgspec.structs import replace

from dkv.errors import Compacted, NoLeader
from dkv.kv import features
from dkv.kv.pages import FOLDER, PAGE_BYTES_MAX
from dkv.kv.sharded.key_sets import KeySet
from dkv.kv.sharded.migration import with_time_left
from dkv.kv.state_machine import KeyValue
from dkv.kv.structs import Page, Query
from dkv.protocol.du import SizesPage
from dkv.protocol.levels import Level
from dkv.raft.contracts import GroupId
from dkv.runtime.clock import NEVER
from dkv.sharding.routing import ATTEMPT_S, GroupRequest, Routing
from dkv.sharding.snapshot_reads import Freshness, SnapshotReads, Span, StateVersion, slots_under
from dkv.sharding.tasks import Tasks, outcomes, successes, values
from dkv.slots import SLOTS
from dkv.store.contract import InspectReply, Scan, ScanReply, elsewhere
from dkv.store.cursors import NO_CUT, Cursor, Held, Position, decode_cursor, encode_cursor, fingerprint
from dkv.store.scans import AGAIN, Scans, next_token, query_of
from dkv.store.sizes import SizesQuery, check_group, sizes_page

SPARE_KEYS: Final = 12
"""The number of extra keys that a scan requests from each Raft group, so that it rarely has to ask a second time.

Each group is asked for 1.5 times the page size divided by the number of groups, plus this many keys.
"""

Holds = dict[GroupId, Held]


class ReadPage(GroupRequest, frozen=True):
    """Asks a group for a page of a scan. If ``holds`` is true, the group keeps its current state for later pages."""

    query: Query
    freshness: Freshness
    holds: bool

    def is_bulk(self, *, is_to_leader: bool) -> bool:
        return self.holds or is_to_leader

    @property
    def level_across_groups(self) -> Level:
        """The consistency level at which the groups' pages are combined. With ``NONE`` they may show different moments.

        It is the scan's own level, except for a scan that lists folders (by a delimiter) and is not a snapshot scan. A
        page of folders depends on all keys in those folders, so reading it at one moment would require blocking every
        writer. A scan of versions is the other exception, since their changes cannot be seen in the watches' history.
        """
        query = self.query
        return Level.NONE if (query.delimiter or query.of_versions) and not self.holds else self.freshness.level


class Paged(msgspec.Struct, frozen=True, array_like=True):
    """A group's answer to ``ReadPage``. In the rows, ``expires_ms`` is the remaining time to live.

    If the group keeps a snapshot of its state for the scan's later pages, ``number`` is the snapshot's id. Otherwise it
    is 0.
    """

    page: Page
    version: StateVersion
    number: int


class CountKeys(GroupRequest, frozen=True):
    """Asks a group for the number of its keys with ``prefix``, after the key ``after``.

    The group examines one page of keys at most, or with ``is_long`` all of them.
    """

    prefix: str
    after: str
    freshness: Freshness
    is_long: bool = False

    @property
    def attempt_s(self) -> float:
        return NEVER if self.is_long else ATTEMPT_S


class Counted(msgspec.Struct, frozen=True, array_like=True):
    """The answer to ``CountKeys``. If ``last`` is set, the count is partial, and must be continued after that key."""

    count: int
    last: str | None
    version: StateVersion


class ReadSizes(GroupRequest, frozen=True):
    """Asks a group for one page of the sizes of its folders."""

    query: SizesQuery


class ReadHeld(GroupRequest, frozen=True):
    """Asks a group for a page of the state that it keeps for a snapshot scan under the id ``number``."""

    number: int
    query: Query


class LetGo(GroupRequest, frozen=True):
    """Asks a group to release the state that it keeps for a snapshot scan under the id ``number``."""

    number: int


def merged(pages: Collection[Page], limit: int) -> Page:
    """Merge the groups' pages into one of at most ``limit`` keys. It stops where the first unfinished page ends,
    because that group's later keys are unknown.
    """
    last = min((page.last for page in pages if page.last is not None), default=None)
    by_key = {key: row for page in pages for key, row in page.rows}  # A folder may have keys in several groups.
    rows = sorted([pair for pair in by_key.items() if last is None or pair[0] <= last], key=itemgetter(0))
    if last is not None and rows and rows[-1][1] == FOLDER and last.startswith(rows[-1][0]):
        last = rows[-1][0]  # One group has stopped inside a folder that another has listed.
    size_bytes = 0
    for place, (_, row) in enumerate(rows):
        size_bytes += len(row.value)
        if place == limit or (place and size_bytes > PAGE_BYTES_MAX):
            return Page(rows[:place], rows[place - 1][0], 0)
    return Page(rows, last, 0)


class ShardedScans:
    """Implements ``Keys.scan`` for a sharded cluster.

    ``unsharded`` is the implementation for a single group. It continues the snapshot scans that began before the
    cluster was sharded, and runs the key counts that take more than a page.
    """

    def __init__(
        self, routing: Routing, snapshot_reads: SnapshotReads, tasks: Tasks, cluster: str, unsharded: Scans
    ) -> None:
        self._routing = routing
        self._snapshot_reads = snapshot_reads
        self._tasks = tasks
        self._cluster = cluster
        self._unsharded = unsharded
        routing.rpc.serve(ReadPage, self._read_page)
        routing.rpc.serve(CountKeys, self._count_keys)
        routing.rpc.serve(ReadSizes, self._read_sizes)
        routing.rpc.serve(ReadHeld, self._read_held)
        routing.rpc.serve(LetGo, self._let_go)

    async def scan(self, scan: Scan, *, deadline: float) -> ScanReply:
        token = None if scan.token is None else decode_cursor(scan.token, self._cluster)
        if token is not None and isinstance(token.held, Held):
            return await self._unsharded.scan(scan, deadline=deadline)
        query = query_of(scan, token)
        level = effective(scan.level, scan.min_index)
        if query.delimiter:
            self._require_counts_and_folders()
        positions = token.positions if token else ()
        if token is not None and isinstance(token.held, dict):
            page = await self._held_page(query, token.held, deadline)
            holds = token.held
        else:
            asked = ReadPage(0, query, Freshness(level, scan.freshness_s), scan.held)
            page, seen = await self._new_page(asked, positions, deadline)
            positions = positions or self._positions(seen, query.prefix, asked.level_across_groups)
            holds = _holds_in(seen)
        if page.last is None or scan.closes:
            self._release(holds)
        start = Cursor(fingerprint(self._cluster), positions)
        more = next_token(start, query, page, holds or None)
        index = self._routing.home.replica.applied_index
        return ScanReply(page, more, encode_cursor(start), 0, index, level, query.prefix, query.delimiter)

    def page_bytes(self, scan: Scan) -> int:
        return self._unsharded.page_bytes(scan, [local.replica.machine for local in self._routing.local.values()])

    async def sizes(self, query: SizesQuery, *, deadline: float) -> SizesPage:
        """Read one page of the sizes of folders from a replica of the query's group, if possible from this node's."""
        check_group(query, self._routing.table.groups)
        return await self._routing.ask(ReadSizes(query.group, query), SizesPage, deadline, repeats=True, nearby=True)

    async def count(self, scan: Scan, *, deadline: float) -> InspectReply:
        """Count the keys with the scan's prefix, by adding up the counts of all Raft groups.

        No key is counted in two groups, even while it moves. But the groups are not counted at the same moment. Except
        at level ``none``, each group first waits for the open transactions that lock keys under the prefix.
        """
        self._require_counts_and_folders()
        prefix = scan.prefix or ""
        level = effective(scan.level, scan.min_index)
        freshness = Freshness(level, scan.freshness_s)

        async def collect(spans: dict[GroupId, Span]) -> int:
            counting = {group: self._count_in(CountKeys(group, prefix, "", freshness), deadline) for group in spans}
            counts = values(await outcomes(counting))
            versions = {group: each.version for group, each in counts.items()}
            await self._snapshot_reads.verify(spans, versions, Level.NONE, deadline)
            return sum(each.count for each in counts.values())

        total = await self._snapshot_reads.take(Span(prefix=prefix), collect, Level.NONE, deadline)
        return InspectReply(total, self._routing.home.replica.applied_index, level)

    async def _count_in(self, request: CountKeys, deadline: float) -> Counted:
        ask = partial(self._routing.ask, answer=Counted, deadline=deadline, repeats=True, nearby=True)
        total = await ask(request)
        if total.last is not None:
            total = await ask(replace(request, is_long=True))
        while total.last is not None:  # A node that does not know ``is_long`` counts each page in its newest state.
            more = await ask(replace(request, after=total.last))
            if more.version.owned != total.version.owned:
                raise elsewhere()
            total = replace(more, count=total.count + more.count)
        return total

    def _require_counts_and_folders(self) -> None:
        features.require_level(features.COUNTS_AND_FOLDERS, self._routing.home.replica.machine.feature_level)

    def _positions(self, seen: dict[GroupId, Paged], prefix: str, level: Level) -> tuple[Position, ...]:
        positions = [Position(group, each.version.revision) for group, each in seen.items()]
        slots = slots_under(prefix)
        if level is Level.NONE or len(seen) < len(self._routing.table.groups):
            positions.append(Position(NO_CUT, slots[0] if len(slots) == 1 else SLOTS))
        return tuple(positions)

    async def _new_page(
        self, asked: ReadPage, floors: Iterable[Position], deadline: float
    ) -> tuple[Page, dict[GroupId, Paged]]:
        query = asked.query
        level = asked.level_across_groups
        fresh = {each.group: replace(asked.freshness, revision=each.index) for each in floors}

        async def collect(spans: dict[GroupId, Span]) -> tuple[Page, dict[GroupId, Paged]]:
            seen: dict[GroupId, Paged] = {}

            async def read(share: Query) -> list[Page]:
                nonlocal seen
                self._release(_holds_in(seen))
                requests = [ReadPage(group, share, fresh.get(group, asked.freshness), asked.holds) for group in spans]
                ends = await self._snapshot_reads.ask_all(requests, Paged, deadline)
                seen = successes(ends)
                return [each.page for each in values(ends).values()]

            try:
                page = await _filled(read, query, len(spans))
                span = replace(spans[min(spans)], after=query.after, last=None if asked.holds else page.last)
                versions = {group: each.version for group, each in seen.items()}
                await self._snapshot_reads.verify(dict.fromkeys(spans, span), versions, level, deadline)
            except BaseException:
                self._release(_holds_in(seen))
                raise
            return page, seen

        return await self._snapshot_reads.take(Span(prefix=query.prefix), collect, level, deadline)

    async def _held_page(self, query: Query, holds: Holds, deadline: float) -> Page:
        async def read(share: Query) -> list[Page]:
            ask = self._routing.rpc.ask
            asked = {
                group: ask(held.node, ReadHeld(group, held.number, share), Page, deadline)
                for group, held in holds.items()
            }
            return list(values(await outcomes(asked)).values())

        try:
            return await _filled(read, query, len(holds))
        except NoLeader:
            raise Compacted(
                f"A replica that held part of this scan's snapshot is no longer available. {AGAIN}"
            ) from None

    def _release(self, holds: Holds) -> None:
        for group, held in holds.items():
            deadline = self._routing.clock.now() + ATTEMPT_S
            self._tasks.spawn(self._routing.rpc.ask(held.node, LetGo(group, held.number), type(None), deadline))

    # ---- the serving side

    async def _read_page(self, request: ReadPage, deadline: float) -> Paged:
        local = await self._snapshot_reads.readable(
            request.group, KeySet(prefix=request.query.prefix), request.freshness, deadline
        )
        machine = local.replica.machine
        page = machine.page(request.query)
        number = local.held.begin(machine, self._routing.clock.now()) if request.holds else 0
        version = self._snapshot_reads.version(local, [row for _, row in page.rows])
        return Paged(_with_time_left(page, page.clock_ms if number else local.store.time_ms()), version, number)

    async def _count_keys(self, request: CountKeys, deadline: float) -> Counted:
        async def readable() -> tuple[KeyValue, StateVersion]:
            key_set = KeySet(prefix=request.prefix)
            local = await self._snapshot_reads.readable(request.group, key_set, request.freshness, deadline)
            return local.replica.machine, self._snapshot_reads.version(local)

        if request.is_long:
            timeout_s = deadline - self._routing.clock.now()
            count, version = await self._unsharded.long_counts.count(request.prefix, readable, timeout_s)
            return Counted(count, None, version)
        machine, version = await readable()
        return Counted(*machine.count_from(request.prefix, request.after), version)

    async def _read_sizes(self, request: ReadSizes, deadline: float) -> SizesPage:
        local = await self._snapshot_reads.readable(request.group, KeySet(), Freshness(), deadline)
        return sizes_page(local.replica.machine, request.query, self._routing.table.groups)

    async def _read_held(self, request: ReadHeld, deadline: float) -> Page:
        local = self._routing.hosted(request.group)
        page = local.held.read_part(request.number, request.query, local.replica.machine, self._routing.clock.now())
        return _with_time_left(page, page.clock_ms)

    async def _let_go(self, request: LetGo, deadline: float) -> None:
        self._routing.hosted(request.group).held.finish(request.number, self._routing.clock.now())


def effective(level: Level, min_index: int) -> Level:
    """Return the read level that a sharded cluster uses in place of the requested one.

    Two kinds of read become linearizable, because they assume a single Raft group. Level ``weak`` relies on a single
    leader. Level ``none`` with a ``min_index`` does not say which group's log the index refers to.
    """
    return Level.LINEARIZABLE if level is Level.WEAK or (level is Level.NONE and min_index) else level


async def _filled(read: Callable[[Query], Awaitable[list[Page]]], query: Query, groups: int) -> Page:
    """Read one page of a scan from several Raft groups, asking each group for only a fraction of the page's keys.

    If one group has more matching keys than it was asked for, the merged page may be too short. All groups are then
    asked again for a full page.
    """
    share = min(query.limit, 3 * query.limit // (2 * groups) + SPARE_KEYS)
    pages = await read(replace(query, limit=share))
    page = merged(pages, query.limit)
    if (
        page.last
        and len(page.rows) < query.limit
        and any(each.last == page.last and len(each.rows) == share for each in pages)
    ):
        return merged(await read(query), query.limit)
    return page


def _holds_in(seen: dict[GroupId, Paged]) -> Holds:
    return {group: Held(each.version.node, each.number) for group, each in seen.items() if each.number}


def _with_time_left(page: Page, time_ms: int) -> Page:
    return Page([(key, with_time_left(row, time_ms)) for key, row in page.rows], page.last, 0)
