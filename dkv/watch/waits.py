"""Waits for one key: until it exists, is gone, or differs from a revision.

A wait reads its key linearizably, and then follows the history of the key's group from that read, as a watch does. So
it sees a state that lasted only a moment, and needs no other group. It reads again when the history does not tell:
after a move of slots or a snapshot.

Invariant: a wait ends with a state that the key had after the wait began. It times out only after a linearizable read.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple, Protocol

from dkv.errors import Busy, DkvError, ShuttingDown
from dkv.kv.commands import Row
from dkv.kv.history import CLEARED, DELETED, EXPIRED, History, Place, row_of
from dkv.raft.contracts import GroupId
from dkv.runtime.clock import Clock
from dkv.watch.contact import CUT_OFF_S
from dkv.watch.merge import Track

WAITS_MAX: Final = 4096
"""How many requests may wait for keys at one node. Each keeps a connection and a task."""

CHECK_S: Final = 3.0
"""How often a wait reads its key although nothing changed, to notice that its node is cut off or its client gone."""

RETRY_S: Final = 0.05
CHANGES_PER_READ: Final = 64


class Reading(NamedTuple):
    """A key's ``row``, as of the ``revision`` of its ``group``."""

    group: GroupId
    revision: int
    row: Row | None


class Source(Protocol):
    """The node's keys and histories."""

    async def read_key(self, key: str, deadline: float) -> Reading: ...

    def open_track(
        self, group: GroupId, revision: int, on_news: Callable[[], None]
    ) -> tuple[Track, Callable[[], object]]:
        """Return the group's history from ``revision`` on, and the function that closes it."""
        ...


def states_between(history: History, key: str, after: int, until: int) -> Iterator[Row | None]:
    """Yield each state that the entries after ``after``, up to ``until``, have given the key, in any order."""
    if any(key.startswith(prefix) for prefix in history.cleared_between(after, until)):
        yield None
    place = Place(after)
    while place != Place(until):
        changes, place = history.read(place, key, until, CHANGES_PER_READ)
        for change in changes:
            if change.key == key:
                yield None if change.record in (DELETED, EXPIRED, CLEARED) else row_of(change)


class _Wait:
    """One request. ``seen`` has the first state of its key that ``holds``, after the revision ``after``."""

    def __init__(self, key: str, holds: Callable[[Row | None], bool], after: int) -> None:
        self.key, self._holds, self._after = key, holds, after
        self.seen: list[Row | None] = []
        self.news = asyncio.Event()

    def look(self, track: Track, after: int) -> None:
        after, until, history = max(after, self._after), track.revision, track.history
        if after >= until or self.seen:
            return
        if history.reaches(Place(after)):
            self.seen = list(filter(self._holds, states_between(history, self.key, after, until)))[:1]
        if self.seen or _is_interrupted(history, after, until):
            self.news.set()


def _is_interrupted(history: History, after: int, until: int) -> bool:
    """Whether keys may have changed otherwise than by the history's changes: it has a gap, or a barrier."""
    return not history.reaches(Place(after)) or history.next_crossing(Place(after), until) is not None


class _Group:
    """The waits for keys of one group. A change costs one lookup, however many they are."""

    def __init__(self, source: Source, first: Reading) -> None:
        self.waits: dict[str, set[_Wait]] = {}
        self.track, self.close = source.open_track(first.group, first.revision, self._follow)
        self._followed = self.track.revision

    def _follow(self) -> None:
        after, until, history = self._followed, self.track.revision, self.track.history
        if until <= after:
            return
        self._followed = until
        if _is_interrupted(history, after, until) or any(history.cleared_between(after, until)):
            keys = set(self.waits)
        else:
            keys = {key for _, key in history.keys_between(after, until) if key in self.waits}
        for key in keys:
            for wait in self.waits[key]:
                wait.look(self.track, after)


class KeyWaits:
    """The waits of one node."""

    def __init__(self, source: Callable[[], Source], clock: Clock) -> None:
        self._source, self._clock = source, clock
        self._groups: dict[GroupId, _Group] = {}
        self._count = 0
        self._is_draining = False

    def __len__(self) -> int:
        return self._count

    async def wait(
        self, key: str, holds: Callable[[Row | None], bool], until: float, deadline: float, check: Callable[[], None]
    ) -> Row | None:
        """Return a state of the key that ``holds``, or else its state at the time ``until``.

        No read lasts beyond ``deadline``. ``check`` is called after each read, and may end the wait by raising.
        """
        if self._count >= WAITS_MAX:
            raise Busy(f"{WAITS_MAX} requests wait for keys at this node already. Ask another node.", retry_after_s=1.0)
        self._count += 1
        try:
            reading = await self._read(key, deadline)
            while not holds(reading.row) and self._clock.now() < until:
                group = reading.group
                with self._following(_Wait(key, holds, reading.revision), reading) as wait:
                    while reading.group == group and not holds(reading.row) and self._clock.now() < until:
                        check()
                        await self._sleep(wait, until)
                        reading = await self._read(key, deadline)
                        if wait.seen and not holds(reading.row):
                            return wait.seen[0]
            return reading.row
        finally:
            self._count -= 1

    def drain(self) -> None:
        """End all waits, because the node is stopping."""
        self._is_draining = True
        for group in self._groups.values():
            for waits in group.waits.values():
                for wait in waits:
                    wait.news.set()

    async def _sleep(self, wait: _Wait, until: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(0 if self._is_draining else min(CHECK_S, self._clock.until(until))):
                await wait.news.wait()
        wait.news.clear()

    async def _read(self, key: str, deadline: float) -> Reading:
        """Read the key. Like a watch, a wait outlasts an election, and ends after ``CUT_OFF_S`` without a leader."""
        deadline = min(deadline, self._clock.now() + CUT_OFF_S)
        while not self._is_draining:
            source = self._source()
            try:
                return await source.read_key(key, deadline)
            except DkvError as error:
                if not error.retryable or self._clock.now() + RETRY_S >= deadline:
                    raise
            await asyncio.sleep(RETRY_S)
        raise ShuttingDown("This node is shutting down; wait at another one.", retry_after_s=0.1)

    @contextmanager
    def _following(self, wait: _Wait, reading: Reading) -> Iterator[_Wait]:
        if reading.group not in self._groups:
            self._groups[reading.group] = _Group(self._source(), reading)
        group = self._groups[reading.group]
        waits = group.waits.setdefault(wait.key, set())
        waits.add(wait)
        try:
            wait.look(group.track, reading.revision)
            yield wait
        finally:
            waits.remove(wait)
            if not waits:
                del group.waits[wait.key]
            if not group.waits:
                self._groups.pop(reading.group).close()
