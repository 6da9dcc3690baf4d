"""Keys in the order of their UTF-8 bytes, beside tables that have none: what pages of a scan are read from.

Chunks of a few thousand keys, each some sorted parts and a tail of whatever came since. A key is put into its chunk and
not into its place, for most keys are written far more often than anybody looks at them; a reader makes a part of the
tail that it comes to. So no call sorts more than one chunk, under a million new keys or while a state is loaded.

A key that goes is only counted: its name stays until as many of a chunk are gone as it was made for. Readers pass over
names without a row, and over one that stands twice because its key went and came back. Invariant: a chunk's names less
those counted as gone are its keys, and where none is gone each name stands once.

Python compares text by code points, and UTF-8 keeps their order: both orders are one. The cyclic collector looks at
each name, a million in 70 ms; it does so once, when a node starts, and then leaves them alone.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator
from typing import Any, Final

from dkv.kv.deferred_free import emptied

CHUNK_KEYS = 4096
"""A chunk is divided at twice as many. To sort one takes two milliseconds at most; a million keys have 150 to 200."""

WAITING_MAX = 8192
"""Keys that came or went and are not in their chunks yet: so many are placed together in two or three milliseconds,
some forty in each chunk. With half as many, and chunks half as long, a new key cost a third more."""

RUN_KEYS, RUNS_MAX = 256, 16
"""A run, or a part of a chunk, takes no more keys once it has so many. A page looks into each of them."""

ATTENDED_MAX: Final = 2
"""Chunks divided or tidied with an entry. They fill at the same pace, so that all of them are due at nearly the same
time: 200 in a row would take half a second."""

LAST_CHARACTER: Final = "\U0010ffff"


def end_of(prefix: str) -> str | None:
    """The least text behind all that begin with ``prefix``; None: nothing is behind them."""
    stem = prefix.rstrip(LAST_CHARACTER)
    return stem[:-1] + chr(ord(stem[-1]) + 1) if stem else None


def _merged(chunk: list[str], ends: list[int], first: str, size: int) -> Iterator[list[str]]:
    """From ``first`` on, ``size`` names of the chunk's first part at a time, with those of its others among them."""
    taken = [bisect_left(chunk, first, ends[part - 1] if part else 0, ends[part]) for part in range(len(ends))]
    for begin in range(taken[0], ends[0], size):
        names = chunk[begin : min(begin + size, ends[0])]
        last = names[-1]
        for part in range(1, len(ends)):
            start, taken[part] = taken[part], bisect_right(chunk, last, taken[part], ends[part])
            names += chunk[start : taken[part]]
        if len(ends) > 1:
            names.sort()
        yield names
    yield sorted([name for part in range(1, len(ends)) for name in chunk[taken[part] : ends[part]]])


class KeyOrder:
    """Append each new key to ``fresh`` and each that has gone to ``lost``; call ``settle`` after each entry.

    ``with_rows``: those of some names that have a row. It is asked for a whole chunk, to save a call for each name.
    """

    __slots__ = ("_bounds", "_chunks", "_due", "_ends", "_gone", "fresh", "lost", "runs")

    def __init__(self) -> None:
        self.fresh: list[str] = []
        """Not in their chunks yet."""
        self.runs: list[list[str]] = []
        """Nor are these, which readers have sorted."""
        self.lost: list[str] = []
        """Not counted yet."""
        self._bounds = [""]
        """What each chunk begins with, at the least; the lists beside it go by the same places."""
        self._chunks: list[list[str]] = [[]]
        self._ends = [[0]]
        """Where each sorted part of a chunk ends. There is always a first one, which may be empty."""
        self._gone = [0]
        self._due: list[str] = []
        """A name of each chunk that has become too long, or has too many names without a row."""

    def settle(self, with_rows: Callable[[list[str]], list[str]]) -> None:
        """Now and then put the keys where they belong, and see to some chunks that need it."""
        if self._waiting() + len(self.lost) >= WAITING_MAX or len(self.runs) > RUNS_MAX:
            self._catch_up()
        if not self._due:
            return
        for _ in range(min(len(self._due), ATTENDED_MAX)):
            self._attend(self._due.pop(), with_rows)

    def slices(self, first: str, end: str | None, size: int) -> Iterator[list[str]]:
        """Names from ``first`` on and before ``end``, sorted, up to ``size`` at a time. Only while nobody writes."""
        if self.fresh:
            self._sort_fresh()
        for place in range(self._place(first), len(self._chunks)):
            if end is not None and self._bounds[place] >= end:
                return
            self._complete(place)
            self._make_parts(place)
            for names in _merged(self._chunks[place], self._ends[place], first, size):
                stop = len(names) if end is None else bisect_left(names, end)
                for begin in range(0, stop, size):
                    yield names[begin : min(begin + size, stop)]
                if stop < len(names):
                    return

    def __len__(self) -> int:
        """How many keys there are; as many steps as there are chunks."""
        return sum(map(len, self._chunks)) - sum(self._gone) + self._waiting() - len(self.lost)

    def cut(self, first: str, end: str | None, with_rows: Callable[[list[str]], list[str]]) -> KeyOrder:
        """Take out all names from ``first`` on and before ``end``, whole chunks at once: two have to be looked into."""
        self._catch_up()
        low = self._begin_chunk(first, with_rows)
        high = len(self._chunks) if end is None else self._begin_chunk(end, with_rows)
        taken = KeyOrder()
        for ours, theirs in zip(self._columns(), taken._columns(), strict=True):
            theirs[:] = ours[low:high]  # the lists of a chunk change hands
            del ours[low:high]
        self._be_whole()
        taken._be_whole()
        self._join_if_short(low)  # Else each cut would leave a short chunk more.
        self._join_if_short(low - 1)
        return taken

    def take(self, count: int, with_rows: Callable[[list[str]], list[str]]) -> list[str]:
        """Take out the first ``count`` keys, or all if there are fewer."""
        self._catch_up()
        taken: list[str] = []
        while len(taken) < count and self._chunks:
            if self._gone[0]:
                self._tidy(0, with_rows)
            chunk = self._sort(0)
            part = chunk[: count - len(taken)]
            taken += part
            if len(part) < len(chunk):
                del chunk[: len(part)]
                self._ends[0] = [len(chunk)]
            else:
                self._drop(0)
        self._be_whole()
        return taken

    def retire(self) -> Iterator[None]:
        """Drop all names, a chunk a step, and the last ones slowly."""
        chunks = self._chunks
        self._bounds, self._chunks, self._ends, self._gone = [""], [[]], [[0]], [0]
        self._due, self.fresh, self.lost, self.runs = [], [], [], []
        yield from emptied(chunks)

    def _place(self, key: str) -> int:
        return bisect_right(self._bounds, key) - 1

    def _complete(self, place: int) -> None:
        """Put the keys of the runs into this chunk alone: a reader of a page needs no other."""
        following = place + 1
        for run in self.runs:
            start = bisect_left(run, self._bounds[place])
            stop = bisect_left(run, self._bounds[following], start) if following < len(self._bounds) else len(run)
            if start < stop:
                self._extend(place, run[start:stop])
                del run[start:stop]

    def _sort_fresh(self) -> None:
        """Make a run of them. To sort all that wait anew for each page would fetch thousands of names from memory."""
        if not self.runs or len(self.runs[-1]) >= RUN_KEYS:
            self.runs.append([])
        self.runs[-1] += self.fresh
        self.runs[-1].sort()
        self.fresh.clear()

    def _waiting(self) -> int:
        return len(self.fresh) + sum(map(len, self.runs)) if self.runs else len(self.fresh)

    def _extend(self, place: int, keys: list[str]) -> None:
        chunk = self._chunks[place]
        if len(chunk) < 2 * CHUNK_KEYS <= len(chunk) + len(keys):
            self._due.append(keys[0])
        chunk += keys

    def _catch_up(self) -> None:
        """Put the fresh keys into their chunks, and count the lost ones."""
        while self.runs:
            self.fresh += self.runs.pop()
        if self.fresh:
            for place, keys in self._by_chunk(self.fresh):
                self._extend(place, keys)
            self.fresh.clear()
        if self.lost:
            for place, keys in self._by_chunk(self.lost):
                gone = self._gone[place]
                if gone < CHUNK_KEYS <= gone + len(keys):
                    self._due.append(keys[0])
                self._gone[place] = gone + len(keys)
            self.lost.clear()

    def _by_chunk(self, keys: list[str]) -> Iterator[tuple[int, list[str]]]:
        """All that go to the same chunk together: to look for the place of each would cost four times as much."""
        keys.sort()
        bounds, start, place = self._bounds, 0, 0
        while start < len(keys):
            place = bisect_right(bounds, keys[start], place)
            stop = bisect_left(keys, bounds[place], start) if place < len(bounds) else len(keys)
            yield place - 1, keys[start:stop]
            start = stop

    def _make_parts(self, place: int) -> None:
        """Leave no tail. Parts stay apart while the chunk grows: to join them would fetch each name from memory."""
        chunk, ends = self._chunks[place], self._ends[place]
        if ends[-1] == len(chunk):
            if len(chunk) - ends[0] > CHUNK_KEYS // 32:
                self._sort(place)
        elif len(ends) > RUNS_MAX or len(chunk) > 2 * ends[0]:
            self._sort(place)
        else:
            if len(ends) > 1 and ends[-1] - ends[-2] < RUN_KEYS:
                ends.pop()
            tail = chunk[ends[-1] :]
            tail.sort()
            chunk[ends[-1] :] = tail
            ends.append(len(chunk))

    def _sort(self, place: int) -> list[str]:
        chunk = self._chunks[place]
        if self._ends[place][0] < len(chunk):
            chunk.sort()
            self._ends[place] = [len(chunk)]
        return chunk

    def _attend(self, name: str, with_rows: Callable[[list[str]], list[str]]) -> None:
        place = self._place(name)
        if self.lost or self._gone[place]:
            # A name may stand twice: to divide between the two would count one of them for ever. And which names have
            # rows can be asked only when all that has changed is known.
            self._catch_up()
        if self._gone[place]:
            self._tidy(place, with_rows)
        chunk = self._sort(place)
        if len(chunk) >= 2 * CHUNK_KEYS:
            self._divide(place, chunk)
        else:
            self._join_if_short(place)

    def _join_if_short(self, place: int) -> None:
        """With the chunk before it."""
        chunks, gone = self._chunks, self._gone
        if 0 < place < len(chunks) and len(chunks[place - 1]) + len(chunks[place]) < CHUNK_KEYS:
            chunks[place - 1] += chunks[place]
            gone[place - 1] += gone[place]
            self._drop(place)

    def _tidy(self, place: int, with_rows: Callable[[list[str]], list[str]]) -> None:
        """Keep each key that has a row, once."""
        chunk = self._chunks[place]
        left = with_rows(chunk) if self._gone[place] < len(chunk) else ()
        self._chunks[place], self._ends[place], self._gone[place] = list(set(left)), [0], 0

    def _begin_chunk(self, name: str, with_rows: Callable[[list[str]], list[str]]) -> int:
        """Let a chunk begin at ``name``: its place."""
        place = self._place(name)
        if self._bounds[place] == name:
            return place
        if self._gone[place]:
            self._tidy(place, with_rows)
        chunk = self._sort(place)
        start = bisect_left(chunk, name)
        upper = chunk[start:]
        del chunk[start:]
        self._ends[place] = [start]
        for column, value in zip(self._columns(), (name, upper, [len(upper)], 0), strict=True):
            column.insert(place + 1, value)
        return place + 1

    def _columns(self) -> tuple[list[Any], ...]:
        """The lists that go by the same places."""
        return self._bounds, self._chunks, self._ends, self._gone

    def _be_whole(self) -> None:
        """After a cut: every key has a chunk to go to."""
        if self._chunks:
            self._bounds[0] = ""
        else:
            for column, value in zip(self._columns(), ("", [], [0], 0), strict=True):
                column.append(value)

    def _drop(self, place: int) -> None:
        for column in self._columns():
            del column[place]

    def _divide(self, place: int, chunk: list[str]) -> None:
        size = -(-len(chunk) // (len(chunk) // CHUNK_KEYS))
        parts = [chunk[start : start + size] for start in range(0, len(chunk), size)]
        self._bounds[place + 1 : place + 1] = [part[0] for part in parts[1:]]
        self._chunks[place : place + 1] = parts
        self._ends[place : place + 1] = [[len(part)] for part in parts]
        self._gone[place : place + 1] = [0] * len(parts)
