"""Serves *waits*: requests that wait until one key exists, is deleted, or no longer has a given revision.

A wait reads its key linearizably, and then follows the history of the key's Raft group from that read on, as a watch
does. So it notices even a state that lasted only a moment, and it depends on no other group. After a move of slots or
the installation of a snapshot, the history may be incomplete, so the wait reads the key again.

Invariant: a wait returns a state that the key had after the wait began. Before it reports a timeout, it reads the key
linearizably once more.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import islice
from typing import Final, Protocol
from weakref import WeakValueDictionary

from dkv.errors import DkvError
from dkv.kv.commands import Row
from dkv.kv.history import CLEARED, DELETED, EXPIRED, History, Place
from dkv.raft.contracts import GroupId
from dkv.runtime.clock import Clock
from dkv.watch.contact import CUT_OFF_S
from dkv.watch.merge import Track
from dkv.watch.shared_reads import Reading, SharedReads

CHECK_S: Final = 3.0
"""How often a request that waits for a key reads the key again although nothing has changed.

This lets the request notice that its node is cut off, or that its access token was revoked.
"""

RETRY_S: Final = 0.05
CHANGES_PER_READ: Final = 64


class Source(Protocol):
    """What a request that waits for a key needs from the node: reads of keys, and the groups' histories."""

    async def read_key(self, key: str, deadline: float) -> Reading: ...

    def open_track(
        self, group: GroupId, revision: int, on_news: Callable[[], None]
    ) -> tuple[Track, Callable[[], object]]:
        """Return the group's history from ``revision`` on, and the function that closes it."""
        ...


class Sleeper(Protocol):
    """The HTTP request that waits for a key (``dkv.api.admission.long_requests``).

    If the request has been ended by an error, ``sleep`` raises that error.
    """

    def wake(self) -> None: ...

    async def sleep(self, until: float) -> None: ...

    async def wait_for_slice(self) -> None: ...


def states_between(history: History, key: str, after: int, until: int, reads: SharedReads) -> Iterator[Row | None]:
    """Yield each state of the key that a log entry in the range (``after``, ``until``] produced, in any order.

    None means that the key was deleted or expired.
    """
    if any(key.startswith(prefix) for prefix in history.cleared_between(after, until)):
        yield None
    place = Place(after)
    while place != Place(until):
        changes, place = history.read(place, key, until, CHANGES_PER_READ)
        for change in changes:
            if change.key == key:
                yield None if change.record in (DELETED, EXPIRED, CLEARED) else reads.row_of(change)


class _Wait:
    """One request that waits until its key's state satisfies the predicate ``holds``.

    ``seen`` has the first such state that was found after the revision ``after``, and is empty until then.
    """

    def __init__(
        self, key: str, holds: Callable[[Row | None], bool], after: int, request: Sleeper, reads: SharedReads
    ) -> None:
        self._reads = reads
        self.key = key
        self._holds = holds
        self._after = after
        self._request = request
        self.seen: list[Row | None] = []
        self._has_news = True

    def note_news(self, after: int) -> None:
        """Wake the request, because an entry after ``after`` may have changed its key."""
        if not self._has_news:
            self._after = max(after, self._after)
            self._has_news = True
            self._request.wake()

    def look(self, track: Track) -> bool:
        """Examine the new changes in the group's history, and return whether the key must be read again."""
        after = self._after
        until = track.revision
        history = track.history
        has_news = self._has_news and after < until and not self.seen
        self._has_news = False
        if has_news and history.reaches(Place(after)):
            holding = filter(self._holds, states_between(history, self.key, after, until, self._reads))
            self.seen = list(islice(holding, 1))
        return bool(self.seen) or (has_news and _is_interrupted(history, after, until))


def _is_interrupted(history: History, after: int, until: int) -> bool:
    """Whether keys may have changed between ``after`` and ``until`` in ways that the history does not list.

    That is so if the history has a gap there, or a barrier (a move of slots, or a deletion of a prefix).
    """
    return not history.reaches(Place(after)) or history.next_crossing(Place(after), until) is not None


class _Group:
    """The requests that wait for keys of one group. A change costs one lookup, however many requests wait."""

    def __init__(self, source: Source, first: Reading) -> None:
        self.waits: dict[str, set[_Wait]] = {}
        self.track, self.close = source.open_track(first.group, first.revision, self._follow)
        self._followed = self.track.revision

    def _follow(self) -> None:
        after = self._followed
        until = self.track.revision
        history = self.track.history
        if until <= after:
            return
        self._followed = until
        if _is_interrupted(history, after, until) or any(history.cleared_between(after, until)):
            keys = set(self.waits)
        else:
            keys = {key for _, key in history.keys_between(after, until) if key in self.waits}
        for key in keys:
            for wait in self.waits[key]:
                wait.note_news(after)


class KeyWaits:
    """Serves one node's requests that wait for a key to reach a certain state."""

    def __init__(self, source: Callable[[], Source], clock: Clock) -> None:
        self._source = source
        self._clock = clock
        self._groups: dict[GroupId, _Group] = {}
        self._reads: WeakValueDictionary[str, SharedReads] = WeakValueDictionary()

    async def wait(
        self,
        request: Sleeper,
        key: str,
        holds: Callable[[Row | None], bool],
        until: float,
        deadline: float,
        check: Callable[[], None],
    ) -> Row | None:
        """Wait until the key's row satisfies the predicate ``holds``, and return that row.

        If that has not happened by the time ``until``, return the key's row at that time. ``check`` is called after
        each read of the key, and may end the wait by raising.

        ``deadline`` limits the reads. For the last read it is extended by the time that this request was queued behind
        other waits that ended at the same moment.
        """
        reads = self._reads_of(key)
        reading = await self._read(request, reads, deadline)
        while not holds(reading.row) and self._clock.now() < until:
            group = reading.group
            wait = _Wait(key, holds, reading.revision, request, reads)
            with self._following(wait, reading) as track:
                while reading.group == group and not holds(reading.row) and self._clock.now() < until:
                    check()
                    has_news = await self._sleep(request, wait, track, until)
                    now = self._clock.now()
                    if not has_news and now < until and (recent := reads.recent()):
                        reading = recent
                    else:
                        queued_s = max(0.0, now - until)  # Behind other waits that have ended together.
                        reading = await self._read(request, reads, deadline + queued_s)
                    if wait.seen and not holds(reading.row):
                        return wait.seen[0]
                if not holds(reading.row) and wait.look(track) and wait.seen:  # It held during the last read.
                    return wait.seen[0]
        return reading.row

    def _reads_of(self, key: str) -> SharedReads:
        reads = self._reads.get(key)
        if reads is None:
            source = self._source()
            reads = self._reads[key] = SharedReads(partial(source.read_key, key), self._clock)
        return reads

    async def _sleep(self, request: Sleeper, wait: _Wait, track: Track, until: float) -> bool:
        """Sleep until the key must be read again. Return True if woken by a change in the history, and False on a
        timeout.
        """
        read_at = min(until, self._clock.now() + CHECK_S)
        while not wait.look(track):
            if self._clock.now() >= read_at:
                return False
            await request.sleep(read_at)
        return True

    async def _read(self, request: Sleeper, reads: SharedReads, deadline: float) -> Reading:
        """Read the key linearizably, retrying during an election. Like a watch, fail after ``CUT_OFF_S`` without a
        leader.
        """
        deadline = min(deadline, self._clock.now() + CUT_OFF_S)
        while True:
            self._source()  # It raises once the store is closed.
            try:
                return await reads.read(deadline)
            except DkvError as error:
                if not error.retryable or self._clock.now() + RETRY_S >= deadline:
                    raise
            finally:
                await request.wait_for_slice()  # One round of ReadIndex ends all reads at once.
            await request.sleep(self._clock.now() + RETRY_S)

    @contextmanager
    def _following(self, wait: _Wait, reading: Reading) -> Iterator[Track]:
        if reading.group not in self._groups:
            self._groups[reading.group] = _Group(self._source(), reading)
        group = self._groups[reading.group]
        waits = group.waits.setdefault(wait.key, set())
        waits.add(wait)
        try:
            yield group.track
        finally:
            waits.remove(wait)
            if not waits:
                del group.waits[wait.key]
            if not group.waits:
                self._groups.pop(reading.group).close()
