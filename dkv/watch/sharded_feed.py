"""Extends a node's ``Feed`` of changes to all Raft groups of a sharded cluster, and finds where a new watch begins.

While the node has watchers, it keeps a *mirror* (a local copy) of each group's history. The *home* group, group 1,
needs no mirror, because every node has a replica of it.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Final

from dkv.errors import BadRequest, Compacted, DkvError, NoLeader, Outcome, Timeout
from dkv.kv.commands import Row
from dkv.kv.history import Place
from dkv.kv.sharded.key_sets import NO_DELETION
from dkv.protocol.levels import Level
from dkv.raft.contracts import GroupId, Ticket
from dkv.sharding.routing import ATTEMPT_S, GroupRequest
from dkv.sharding.snapshot_reads import Freshness, ReadKeys, Span, StateVersion, slots_under
from dkv.sharding.tasks import values
from dkv.sharding.wiring import Sharding
from dkv.slots import HOME, SLOTS
from dkv.store.cursors import NO_CUT
from dkv.watch.contact import CUT_OFF_BEATS
from dkv.watch.feed import Feed, ReplicaTrack, not_there_yet
from dkv.watch.merge import START, Offsets, Track
from dkv.watch.mirrors import HistoryServer, Mirror
from dkv.watch.resume import Outline, completed, outline_of
from dkv.watch.shared_reads import Reading

LINGER_S: Final = 30.0
"""How long the local copies of the groups' histories are kept, at least, after the last watcher has left.

The watcher may come back.
"""
LAG_S: Final = 0.25
"""How long a resuming watch waits for this node to reach the position in the watch's token.

After this time, the node checks which of the lagging Raft groups are reachable, and the watch keeps waiting only for
those.
"""


class Survey(GroupRequest, frozen=True):
    """A request for a group's ``Outline``, the summary of its slot moves and prefix deletions after revision ``after``.

    If ``after`` is None, the group's current revision is used. The request is answered from a linearizable state in
    which no deletion of a prefix is in progress.
    """

    after: int | None = None


def serve_other_nodes(sharding: Sharding) -> None:
    """Register the handlers of ``Pull`` and ``Survey``, which nodes with watchers send to this node's replicas."""
    routing = sharding.routing
    snapshot_reads = sharding.snapshot_reads
    history_server = HistoryServer(routing)
    sharding.when_sharded(lambda: sharding.host.after_turn.append(history_server.follow))

    async def survey(request: Survey, deadline: float) -> Outline:
        local = await snapshot_reads.readable(request.group, NO_DELETION, Freshness(), deadline)
        track = ReplicaTrack(local.replica)
        return outline_of(track, local.ownership, Place(track.revision if request.after is None else request.after))

    routing.rpc.serve(Survey, survey)


def feed_of(sharding: Sharding, cluster: str) -> Feed:
    """Create the node's feed, which covers the home group at first, and all groups once the cluster is sharded.

    ``cluster`` is the cluster's id.
    """
    home = sharding.routing.home
    feed = Feed(sharding.host, home.replica, home.store, cluster)
    sharding.when_sharded(lambda: feed.shard(ShardedFeed(feed, sharding)))
    return feed


class ShardedFeed:
    """Supplies watches with the changes of all Raft groups of a sharded cluster. Implements ``dkv.watch.feed.Groups``.

    It starts copying the groups' histories to this node when the first watch begins.
    """

    def __init__(self, feed: Feed, sharding: Sharding) -> None:
        self._feed = feed
        self._merge = feed.merge
        self._routing = sharding.routing
        self._snapshot_reads = sharding.snapshot_reads
        self._revocation = sharding.revocation
        self._tasks = sharding.tasks
        self._mirrors: dict[Mirror, asyncio.Task[None]] = {}
        self._is_awake = self._was_used = self._holds_back = False
        self._starting_count = self._rounds = 0
        self._present: tuple[int, Offsets] = (0, ())
        self._round: asyncio.Event | None = None
        self._news = asyncio.Event()
        self._routing.on_table.append(self._add_mirrors)
        if feed.has_admitted:
            self._wake(from_start=True)

    # ---- mirrors

    def _wake(self, *, from_start: bool) -> None:
        self._is_awake = True
        self._add_mirrors(from_start=from_start)
        self._tasks.spawn(self._linger())

    def _add_mirrors(self, *, from_start: bool = True) -> None:
        while self._is_awake and (group := len(self._merge.tracks) + 1) in self._routing.table.groups:
            mirror = Mirror(self._routing, group, self.publish, is_placed=from_start)
            self._merge.tracks.append(mirror)
            self._mirrors[mirror] = self._tasks.spawn(mirror.run())
        self.publish()

    async def _linger(self) -> None:
        self._was_used = True
        while self._was_used or self._starting_count or self._feed.audience():
            self._was_used = bool(self._feed.audience())
            await asyncio.sleep(LINGER_S)
        mirrors = self._mirrors
        self._mirrors = {}
        self._is_awake = False
        self._merge.begin([self._feed.home])
        for task in mirrors.values():
            task.cancel()
        for mirror in mirrors:
            for _ in mirror.history.retire():
                await asyncio.sleep(0)

    def follow(self) -> None:
        if self._holds_back:
            self.publish()

    def beat(self) -> GroupId | None:
        """Count one tick of the watchers' timer. Return a group that has been silent for ``CUT_OFF_BEATS`` ticks, or
        None.

        If a group is returned, the caller ends all watches, so that the clients try another node. But the group may be
        down for every node. So the silence counters are reset, and until they run out again, this node accepts watches
        and sends them the other groups' changes.
        """
        for mirror in self._mirrors:
            mirror.silent_beats += 1
        silent = [mirror for mirror in self._mirrors if mirror.silent_beats >= CUT_OFF_BEATS]
        if not silent:
            return None
        for mirror in self._mirrors:
            mirror.silent_beats = 0
        return silent[0].group

    def publish(self) -> None:
        """Publish new changes to the watchers, unless this node is cut off from the home group (group 1).

        A node that is cut off would not learn that a watcher's access token was revoked.
        """
        if not self._is_awake:
            return
        try:
            self._revocation.check()
        except NoLeader:
            self._holds_back = True
        else:
            self._holds_back = False
            self._feed.publish()
            self._news.set()
            self._news.clear()

    # ---- waits for one key, which use no other group than the key's

    async def read_key(self, key: str, deadline: float) -> Reading:
        self._revocation.check()

        async def collect(spans: dict[GroupId, Span]) -> Reading:
            (group,) = spans
            asked = ReadKeys(group, [key], Freshness())
            answer: type[tuple[StateVersion, list[Row | None]]] = tuple[StateVersion, list[Row | None]]
            version, (row,) = await self._routing.ask(asked, answer, deadline, repeats=True, nearby=True)
            return Reading(group, version.revision, row)

        return await self._snapshot_reads.take(Span([key]), collect, Level.LINEARIZABLE, deadline)

    def open_track(
        self, group: GroupId, revision: int, on_news: Callable[[], None]
    ) -> tuple[Track, Callable[[], object]]:
        mirror = Mirror(self._routing, group, on_news, is_placed=True)
        mirror.revision = revision
        mirror.history.begin_after(revision)
        return mirror, self._tasks.spawn(mirror.run()).cancel

    # ---- where a watch begins

    def begin(self, places: Mapping[GroupId, Place], prefix: str, ticket: Ticket, deadline: float) -> None:
        self._revocation.check()
        if NO_CUT in places and (slot := places[NO_CUT].index) != SLOTS and slots_under(prefix) != [slot]:
            raise BadRequest(
                "The token is from a scan of the keys with one hash tag ({tag}), so it cannot start a watch of other "
                "keys. Watch the scan's prefix, or scan the prefix that you want to watch."
            )
        self._tasks.spawn(self._begin(dict(places), deadline), ticket)

    async def _begin(self, places: dict[GroupId, Place], deadline: float) -> Offsets:
        if not self._is_awake:
            self._merge.begin([self._feed.home])
            self._wake(from_start=False)
        self._starting_count += 1
        try:
            async with asyncio.timeout(self._routing.clock.until(deadline)):
                return await (self._resume(places, deadline) if places else self._now(deadline))
        except TimeoutError:
            text = "Not all groups have answered this node in time. No watch was begun; try another node, or retry."
            raise (not_there_yet() if places else Timeout(text, outcome=Outcome.NOT_APPLIED)) from None
        finally:
            self._starting_count -= 1
            self._was_used = True

    async def _now(self, deadline: float) -> Offsets:
        """Return the cursor for a watch that starts at the present.

        The cursor is found by asking every Raft group for its position (a *round* of ``Survey`` requests). The round
        must begin after this call, and all callers that are waiting when it begins share its result. They wait on an
        event and not on a lock, because a lock would release only one caller per iteration of the event loop.
        """
        asked = self._rounds
        while self._present[0] <= asked:
            if self._round is not None:
                await self._round.wait()
                continue
            self._round = ended = asyncio.Event()
            try:
                await self._find_present(deadline)
            finally:
                self._round = None
                ended.set()
        return self._present[1]

    async def _find_present(self, deadline: float) -> None:
        self._rounds += 1
        await self._routing.confirm(deadline)
        jumps = self._merge.jumps
        outlines = await self._survey(dict.fromkeys(self._routing.table.groups), deadline)
        await self._catch_up_to({group: Place(each.revision) for group, each in outlines.items()})
        if jumps == self._merge.jumps:  # After a jump, the cursor may be inside a move or a deletion.
            self._present = (self._rounds, self._merge.published)

    async def _resume(self, places: dict[GroupId, Place], deadline: float) -> Offsets:
        is_cut = places.pop(NO_CUT, None) is None
        if not is_cut or not places.keys() <= self._routing.table.groups.keys():
            await self._routing.confirm(deadline)
            if not places.keys() <= self._routing.table.groups.keys():
                raise BadRequest(
                    "The token names a group that this cluster does not have; start the watch again without a token."
                )
        if not is_cut:
            places = dict(enumerate(await self._completed(places, deadline), HOME))
        places = {group: places.get(group, START) for group in sorted(self._routing.table.groups)}
        try:
            async with asyncio.timeout(LAG_S):
                await self._catch_up_to(places)
        except TimeoutError:
            await self._catch_up_to(await self._within_reach(places, deadline))
        for mirror in list(self._mirrors):
            await mirror.reach_back(places.get(mirror.group, START))
        return self._feed.checked(tuple(places.values()))

    async def _completed(self, read: dict[GroupId, Place], deadline: float) -> Offsets:
        outlines = await self._survey({group: 0 for group in self._routing.table.groups if group not in read}, deadline)
        outlines |= await self._survey({group: place.index for group, place in read.items()}, deadline)
        if (cursor := completed(read, outlines)) is None:
            error = Compacted(
                "A watch from this scan would miss changes: it is too old, or was read with level=none while slots "
                "moved or a prefix was deleted. Read the keys again, and watch from the token of that read."
            )
            error.details["oldest"] = self._feed.token(await self._now(deadline))
            raise error
        return cursor

    async def _within_reach(self, places: dict[GroupId, Place], deadline: float) -> dict[GroupId, Place]:
        """Return the part of a watch's starting cursor ``places`` that this node should wait to catch up with.

        That part consists of the Raft groups that lag on this node but are reachable. The changes of unreachable groups
        are sent later. If the home group (group 1) is unreachable, all of ``places`` is returned. This node is then
        probably cut off itself, and the watcher should time out and try another node.
        """
        lagging = self._lagging(places)
        until = min(deadline, self._routing.clock.now() + ATTEMPT_S)
        ends = await self._snapshot_reads.ask_all([Survey(group) for group in {HOME, *lagging}], Outline, until)
        if isinstance(ends[HOME], DkvError):
            return places
        return {group: places[group] for group in lagging if not isinstance(ends[group], DkvError)}

    async def _survey(self, afters: Mapping[GroupId, int | None], deadline: float) -> dict[GroupId, Outline]:
        return values(await self._snapshot_reads.ask_all([Survey(*each) for each in afters.items()], Outline, deadline))

    def _lagging(self, places: Mapping[GroupId, Place]) -> list[GroupId]:
        """Return the groups whose changes this node has not yet published up to their position in ``places``.

        If a position lies within a log entry, the whole entry must have been published.
        """
        published = self._merge.padded(self._merge.published)
        unplaced = [mirror.group for mirror in self._mirrors if not mirror.is_placed]
        return [
            group for group, place in places.items() if group in unplaced or published[group - 1].index < place.index
        ]

    async def _catch_up_to(self, places: Mapping[GroupId, Place]) -> None:
        while self._lagging(places):
            await self._news.wait()
