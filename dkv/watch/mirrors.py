"""Copies a Raft group's history (its newest changes) to a node that has watchers. Such a copy is a *mirror*.

``ShardedFeed`` keeps a mirror of each group except group 1, of which every node has a replica anyway. A mirror pulls
from any replica: this node's if it has one, else the leader's. Watchers read only the mirror, so they do not notice
when a replica opens, closes or installs a snapshot. A mirror has the same size limits as any ``History``. If it pulls
from a replica on this node, the two share their key and value objects.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import msgspec
from msgspec.structs import replace

from dkv.errors import Compacted, DkvError, NoLeader
from dkv.kv.history import History, Place
from dkv.kv.structs import Excerpt
from dkv.raft.contracts import GroupId, NodeId
from dkv.sharding.routing import ATTEMPT_S, GroupRequest, Routing
from dkv.watch.feed import ReplicaTrack
from dkv.watch.pull_source import PullSource

POLL_S: Final = 0.5
"""The timeout of a long poll. A replica with no new changes answers after this time, which shows that it is alive."""
PACE_S: Final = 0.002
"""The pause between two requests for a group's new changes, once the local copy of its history has caught up.

With the pause, one request fetches many entries of a busy group.
"""
RETRY_S: Final = 0.05
"""The pause after a failed pull, before the next replica is asked."""
EXHAUSTED_CACHE_S: Final = 1.0
"""How long a node caches the finding that no replica has a longer history of a group than the node's own copy.

The finding is cached because thousands of watchers may ask for older changes at once.
"""
PULL_BYTES: Final = 256 * 1024
"""The size limit for the changes in one answer, which travels on the same link as Raft's messages. The change that
crosses the limit is still included.
"""


class Pull(GroupRequest, frozen=True):
    """A request for a part of a group's history.

    - With ``after``, it asks for the first entries after that revision, up to ``until`` if that is given too.
    - With ``until`` alone, it asks for the last entries up to that revision.
    - With neither, it asks only where the history ends.

    The first ``skip`` changes are left out of the answer, because earlier answers had them.
    """

    after: int | None = None
    until: int | None = None
    skip: int = 0


class Pulled(msgspec.Struct, frozen=True, array_like=True):
    """The answer to a ``Pull``: a part of a group's history, the replica's applied ``revision``, and its ``leader``.

    ``cleared`` is the sequence number of the group's last deletion of a prefix up to that revision.
    """

    excerpt: Excerpt
    revision: int
    cleared: int
    leader: NodeId | None


class HistoryServer:
    """Answers pulls from the histories of this node's replicas."""

    def __init__(self, routing: Routing) -> None:
        self._routing = routing
        self._polls: dict[asyncio.Event, tuple[ReplicaTrack, int]] = {}
        routing.rpc.serve(Pull, self._pull)

    def follow(self) -> None:
        """Wake the long polls whose group has new entries. Call this after each turn (pass of the node's Raft work)."""
        for news, (track, after) in self._polls.items():
            if track.revision > after:
                news.set()

    async def _pull(self, pull: Pull, deadline: float) -> Pulled:
        after = pull.after
        until = pull.until
        if after is not None and until is None:
            polled = self._routing.hosted(pull.group)
            polled.store.note_local_reader()
            await self._poll(ReplicaTrack(polled.replica), after)
        local = self._routing.hosted(pull.group)
        local.store.note_local_reader()
        track = ReplicaTrack(local.replica)
        history = track.history
        revision = track.revision
        if until is None:
            after = revision if after is None else after
            until = max(after, revision)
        elif until > revision:
            raise NoLeader(f"This replica of group {pull.group} has not reached revision {until} yet.")
        if history.oldest > (until - 1 if after is None else after):
            raise Compacted(
                f"This replica of group {pull.group} keeps only the changes after revision {history.oldest}."
            )
        excerpt = history.excerpt(history.segment_start(until) if after is None else after, until)
        return Pulled(_portion(excerpt, pull.skip), revision, track.cleared, local.replica.leader)

    async def _poll(self, track: ReplicaTrack, after: int) -> None:
        if track.revision > after:
            return
        news = asyncio.Event()
        self._polls[news] = (track, after)
        timer = asyncio.get_running_loop().call_later(POLL_S, news.set)
        try:
            await news.wait()
        finally:
            timer.cancel()
            del self._polls[news]


def _portion(excerpt: Excerpt, skip: int) -> Excerpt:
    """Drop the first ``skip`` changes, and cut the rest to about ``PULL_BYTES``.

    The changes of a single log entry may be too large for one message between nodes.
    """
    keys = excerpt.keys[skip:]
    records = excerpt.records[skip:]
    end = len(keys)
    size_bytes = sum(map(len, keys)) + sum(map(len, records))
    while end > 1 and (size_bytes := size_bytes - len(keys[end - 1]) - len(records[end - 1])) >= PULL_BYTES:
        end -= 1
    return replace(excerpt, keys=keys[:end], records=records[:end])


class Mirror:
    """A local copy of one Raft group's history, which ``run`` keeps up to date. Implements ``dkv.watch.merge.Track``.

    ``is_placed`` is true once the copy's starting revision is known. Pass True to copy the history from its start. With
    False, the copy starts at the current revision of the first replica that answers. ``on_news`` is called after each
    batch of changes has been added.

    ``silent_beats`` is the number of ticks of the watchers' timer since the last answer from a replica that knows a
    leader. ``ShardedFeed`` increments it, and uses it to detect that this node is cut off from the group.
    """

    def __init__(self, routing: Routing, group: GroupId, on_news: Callable[[], None], *, is_placed: bool) -> None:
        self._routing = routing
        self.group = group
        self._on_news = on_news
        self.is_placed = is_placed
        self.history = History()
        self.revision = self.cleared = self.silent_beats = 0
        self._reach_back_lock = asyncio.Lock()
        self._exhausted_until = float("-inf")

    async def run(self) -> None:
        """Copy the group's history until cancelled. While this runs, the copy counts towards the node's
        memory budget.
        """
        self._routing.mirrors.append(self)
        try:
            await self._copy()
        finally:
            self._routing.mirrors.remove(self)

    async def _copy(self) -> None:
        routing = self._routing
        source = PullSource(routing.me, routing.leader(self.group))
        while True:
            local = routing.serving(self.group)
            has_led_replica = local is not None and local.replica.leader is not None
            node = source.choose(self._hosts(), routing.clock.now(), has_led_replica=has_led_replica)
            try:
                pulled = await self._next(node)
            except DkvError:
                source.failed(node, routing.clock.now())
                await asyncio.sleep(RETRY_S)
            else:
                source.answered(node, pulled.leader)
                if pulled.leader is not None:
                    self.silent_beats = 0
                self._append_pulled(pulled)
                await asyncio.sleep(PACE_S if self.revision >= pulled.revision else 0)

    async def _next(self, node: NodeId) -> Pulled:
        if self.is_placed:
            pull = Pull(self.group, after=self.revision)
            with suppress(Compacted):
                return await self._fetch(node, pull)
            with suppress(Compacted):
                return await self._fetch_anywhere(pull)
        return await self._fetch(node, Pull(self.group))

    def _append_pulled(self, pulled: Pulled) -> None:
        excerpt = pulled.excerpt
        if excerpt.after < self.revision:
            return
        # There is a gap. Start a new history, so that watchers learn that changes are missing.
        if excerpt.after > self.revision:
            self.history = History()
            self.history.begin_after(excerpt.after)
        self.history.append(excerpt)
        self.revision = excerpt.until
        self.is_placed = True
        if self.revision == pulled.revision:
            self.cleared = pulled.cleared
        self._on_news()

    async def reach_back(self, place: Place) -> None:
        """Fetch older changes until this copy goes back to ``place``, or no replica has any more. Raises
        ``NoLeader``.
        """
        while not self.history.reaches(place):
            async with self._reach_back_lock:
                history = self.history
                if history.reaches(place) or history.is_trimmed or self._routing.clock.now() < self._exhausted_until:
                    return
                try:
                    pulled = await self._fetch_anywhere(Pull(self.group, until=history.oldest))
                except Compacted:
                    self._exhausted_until = self._routing.clock.now() + EXHAUSTED_CACHE_S
                    return
                if pulled.excerpt.until == history.oldest:
                    history.prepend(pulled.excerpt)
                await asyncio.sleep(0)  # Yield to the event loop, as a local replica answers without doing so.

    def _hosts(self) -> list[NodeId]:
        """Return the group's nodes, the best source first: this node, then the leader."""
        me = self._routing.me
        leader = self._routing.leader(self.group)
        return sorted(self._routing.table.groups[self.group].hosts, key=lambda node: (node != me, node != leader))

    async def _fetch_anywhere(self, pull: Pull) -> Pulled:
        """Try each replica until one has the changes.

        If none has, raises ``Compacted`` if any replica has dropped them, and otherwise ``NoLeader``.
        """
        failure: DkvError = NoLeader(
            f"No replica of group {self.group} answers. Nothing is lost; try another node, or retry shortly."
        )
        for node in self._hosts():
            try:
                pulled = await self._fetch(node, pull)
            except DkvError as error:
                failure = error if isinstance(error, Compacted) else failure
            else:
                if pulled.excerpt.until > pulled.excerpt.after:
                    return pulled
        raise failure

    async def _fetch(self, node: NodeId, pull: Pull) -> Pulled:
        pulled = await self._ask(node, pull)
        excerpt = pulled.excerpt
        while excerpt.ends and len(excerpt.keys) < excerpt.ends[-1]:
            rest = replace(pull, after=excerpt.after, until=excerpt.until, skip=len(excerpt.keys))
            more = (await self._ask(node, rest)).excerpt
            if more.until != excerpt.until:
                raise NoLeader(f"A replica of group {self.group} was reloaded while its history was copied.")
            excerpt.keys.extend(more.keys)
            excerpt.records.extend(more.records)
        return pulled

    async def _ask(self, node: NodeId, pull: Pull) -> Pulled:
        return await self._routing.rpc.ask(node, pull, Pulled, self._routing.clock.now() + POLL_S + ATTEMPT_S)
