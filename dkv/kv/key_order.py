"""A lazily sorted index of keys, from which scans read. It is needed because the tables in ``rows`` are unordered.

The index consists of *chunks* of a few thousand keys, each for one range of keys. A chunk has some sorted parts and an
unsorted tail. A new key is only appended to its chunk, since most keys are written far more often than they are
scanned. A scan sorts a chunk's tail when it reaches that chunk. So no call sorts more than one chunk, even after a
million new keys or while a state is loaded.

Removing a key only increments the chunk's counter of removed keys. The key's string, called a *name* here, stays in the
chunk until ``CHUNK_KEYS`` keys have been removed from it. So readers must skip names that have no row. They must also
skip duplicates, which occur when a key is removed and set again. Invariant: the number of keys in a chunk is its number
of names minus its counter of removed keys. If that counter is 0, the chunk has no duplicates.

Keys are ordered by their UTF-8 bytes, which is the same as Python's order by code points.

Python's cyclic garbage collector needs 70 ms to visit a million names. It visits them only once, when a node starts.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator
from typing import Any, Final

from dkv.kv.deferred_free import emptied

CHUNK_KEYS = 4096
"""The target number of keys in one chunk of the sorted key index. A chunk is split at twice this size.

Sorting a chunk takes at most two milliseconds. A million keys make 150 to 200 chunks.
"""

WAITING_MAX = 8192
"""How many added or removed keys may be buffered before they are distributed to the chunks of the key index.

Distributing this many takes two or three milliseconds, with about forty keys per chunk. In a measurement with both this
limit and ``CHUNK_KEYS`` halved, adding a key cost a third more.
"""

RUN_KEYS = 256
RUNS_MAX = 16
"""The maximum number of separately sorted lists of keys that the key index keeps before it merges them.

The limit applies to the lists of buffered new keys (*runs*), and to the sorted parts within each chunk. It exists
because a scan has to search each of these lists for every page. A run or part stops growing once it has ``RUN_KEYS``
keys.
"""

MAINTAINED_MAX: Final = 2
"""The maximum number of chunks of the key index that are split or cleaned up after one log entry.

Chunks fill at the same speed, so they all need this work at nearly the same time. Processing 200 chunks at once would
take half a second.
"""

LAST_CHARACTER: Final = "\U0010ffff"


def end_of(prefix: str) -> str | None:
    """The smallest string that sorts after all strings with this prefix, or None if there is no such string."""
    stem = prefix.rstrip(LAST_CHARACTER)
    return stem[:-1] + chr(ord(stem[-1]) + 1) if stem else None


def _merged(chunk: list[str], ends: list[int], first: str, size: int) -> Iterator[list[str]]:
    """Merge the sorted parts of a chunk, and yield the keys from ``first`` on as a series of sorted lists.

    ``ends`` holds the offset at which each part ends. Each yielded list is built by taking the next ``size`` keys of
    the first part, and adding the keys of the other parts that lie in the same key range.
    """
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
    """A sorted set of keys in which adding and removing keys is cheap.

    To add a key, append it to ``fresh``. To remove a key, append it to ``lost``. Call ``settle`` after each log entry.

    Removed keys stay in the internal lists for a while. To filter them out, several methods take a callback
    ``with_rows``. It receives a list of keys, and returns those that still exist in the store. It takes a list to avoid
    one call per key.
    """

    __slots__ = ("_bounds", "_chunks", "_due", "_ends", "_gone", "fresh", "lost", "runs", "sorted_names")

    def __init__(self) -> None:
        self.fresh: list[str] = []
        """New keys that are not in their chunks yet."""
        self.runs: list[list[str]] = []
        """Sorted lists of new keys that are not in their chunks yet. Readers move keys here from ``fresh`` and sort
        them.
        """
        self.lost: list[str] = []
        """Removed keys that have not been added to the per-chunk counts of removed keys (``_gone``) yet."""
        self.sorted_names = 0
        """The total number of keys that the index has sorted so far.

        A long scan compares this counter with its value at the start of the page, to limit the sorting done for one
        page.
        """
        self._bounds = [""]
        """The lower bound of each chunk. ``_chunks``, ``_ends`` and ``_gone`` are parallel to this list."""
        self._chunks: list[list[str]] = [[]]
        self._ends = [[0]]
        """For each chunk, the offsets at which its sorted parts end. There is always a first part, which may be
        empty.
        """
        self._gone = [0]
        self._due: list[str] = []
        """The chunks that need maintenance, because they are too long or list too many removed keys.

        Each chunk is identified by one of its keys.
        """

    def settle(self, with_rows: Callable[[list[str]], list[str]]) -> None:
        """Do deferred maintenance of the index. Call this after each log entry.

        If enough keys are buffered, they are moved into their chunks. Then a few chunks that need it are split, or
        cleared of removed keys.
        """
        if self._waiting() + len(self.lost) >= WAITING_MAX or len(self.runs) > RUNS_MAX:
            self._distribute()
        if not self._due:
            return
        for _ in range(min(len(self._due), MAINTAINED_MAX)):
            self._maintain(self._due.pop(), with_rows)

    def slices(self, first: str, end: str | None, size: int) -> Iterator[list[str]]:
        """Yield the keys from ``first`` up to but excluding ``end``, in sorted lists of up to ``size``.

        The lists may still include removed keys and duplicates. The set of keys must not change during the iteration.
        """
        if self.fresh:
            self._sort_fresh()
        for place in range(self._place(first), len(self._chunks)):
            if end is not None and self._bounds[place] >= end:
                return
            self._distribute_runs_to(place)
            self._sort_tail(place)
            for names in _merged(self._chunks[place], self._ends[place], first, size):
                stop = len(names) if end is None else bisect_left(names, end)
                for begin in range(0, stop, size):
                    yield names[begin : min(begin + size, stop)]
                if stop < len(names):
                    return

    def __len__(self) -> int:
        """The number of keys. Takes time in proportion to the number of chunks."""
        return sum(map(len, self._chunks)) - sum(self._gone) + self._waiting() - len(self.lost)

    def count(self, first: str, end: str | None, with_rows: Callable[[list[str]], list[str]]) -> int:
        """Return the number of keys from ``first`` up to but excluding ``end``.

        Only the first and the last chunk of the range are searched. The chunks in between are counted by their sizes.
        """
        self._distribute()
        return (len(self) if end is None else self._rank(end, with_rows)) - self._rank(first, with_rows)

    def _rank(self, name: str, with_rows: Callable[[list[str]], list[str]]) -> int:
        """The number of keys before ``name``."""
        place = self._place(name)
        if self._gone[place]:
            self._tidy(place, with_rows)
        return sum(map(len, self._chunks[:place])) - sum(self._gone[:place]) + bisect_left(self._sort(place), name)

    def cut(self, first: str, end: str | None, with_rows: Callable[[list[str]], list[str]]) -> KeyOrder:
        """Remove the keys from ``first`` up to but excluding ``end``, and return them as a new ``KeyOrder``.

        Whole chunks are moved. Only the two chunks at the ends of the range have to be split.
        """
        self._distribute()
        low = self._split_at(first, with_rows)
        high = len(self._chunks) if end is None else self._split_at(end, with_rows)
        taken = KeyOrder()
        for ours, theirs in zip(self._columns(), taken._columns(), strict=True):
            theirs[:] = ours[low:high]  # The chunks are moved, not copied.
            del ours[low:high]
        self._cover_all_keys()
        taken._cover_all_keys()
        self._join_if_short(low)  # Otherwise each cut would leave one more short chunk.
        self._join_if_short(low - 1)
        return taken

    def take(self, count: int, with_rows: Callable[[list[str]], list[str]]) -> list[str]:
        """Remove and return the first ``count`` keys, or all if there are fewer."""
        self._distribute()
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
        self._cover_all_keys()
        return taken

    def retire(self) -> Iterator[None]:
        """Free the whole index in small steps, so that the event loop does not stall.

        Each step frees one chunk of keys. The last chunks are freed a few keys at a time (see ``deferred_free``).
        """
        chunks = self._chunks
        self._bounds = [""]
        self._chunks = [[]]
        self._ends = [[0]]
        self._gone = [0]
        self._due = []
        self.fresh = []
        self.lost = []
        self.runs = []
        yield from emptied(chunks)

    def _place(self, key: str) -> int:
        return bisect_right(self._bounds, key) - 1

    def _distribute_runs_to(self, place: int) -> None:
        """Move buffered new keys from ``runs`` into the chunk at position ``place``, if they belong to its key range.

        A scan calls this for the chunk that it is about to read. The keys of other chunks are not needed yet, and stay
        buffered.
        """
        following = place + 1
        for run in self.runs:
            start = bisect_left(run, self._bounds[place])
            stop = bisect_left(run, self._bounds[following], start) if following < len(self._bounds) else len(run)
            if start < stop:
                self._extend(place, run[start:stop])
                del run[start:stop]

    def _sort_fresh(self) -> None:
        """Move the new keys in ``fresh`` into a short sorted list in ``runs``.

        The lists are kept short because sorting all buffered keys for each scan page would cause thousands of CPU cache
        misses.
        """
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

    def _distribute(self) -> None:
        """Move all buffered new keys into their chunks, and update each chunk's count of removed keys."""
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
        """Sort the keys and group them by chunk. Looking up the chunk of each key would cost four times as much."""
        keys.sort()
        bounds = self._bounds
        start = 0
        place = 0
        while start < len(keys):
            place = bisect_right(bounds, keys[start], place)
            stop = bisect_left(keys, bounds[place], start) if place < len(bounds) else len(keys)
            yield place - 1, keys[start:stop]
            start = stop

    def _sort_tail(self, place: int) -> None:
        """Sort the unsorted keys at the end of the chunk at position ``place``.

        A chunk consists of several separately sorted parts. They are not merged into one while the chunk grows, because
        merging would cost a CPU cache miss for each key.
        """
        chunk = self._chunks[place]
        ends = self._ends[place]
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
            self.sorted_names += len(tail)
            chunk[ends[-1] :] = tail
            ends.append(len(chunk))

    def _sort(self, place: int) -> list[str]:
        chunk = self._chunks[place]
        if self._ends[place][0] < len(chunk):
            chunk.sort()
            self.sorted_names += len(chunk) - self._ends[place][0]
            self._ends[place] = [len(chunk)]
        return chunk

    def _maintain(self, name: str, with_rows: Callable[[list[str]], list[str]]) -> None:
        """Purge removed keys from the chunk that covers ``name``, and then split or merge that chunk if needed.

        The chunk is split if it is too long, and merged with its neighbour if it is short.
        """
        place = self._place(name)
        if self.lost or self._gone[place]:
            # A name may occur twice, and splitting the chunk between the two copies would leave the key counted twice
            # for ever. So the chunk is tidied first. That needs ``with_rows``, which agrees with the counts only after
            # all waiting changes are distributed.
            self._distribute()
        if self._gone[place]:
            self._tidy(place, with_rows)
        chunk = self._sort(place)
        if len(chunk) >= 2 * CHUNK_KEYS:
            self._split(place, chunk)
        else:
            self._join_if_short(place)

    def _join_if_short(self, place: int) -> None:
        """Merge the chunk at position ``place`` into the previous one, if together they have under
        ``CHUNK_KEYS`` keys.
        """
        chunks = self._chunks
        gone = self._gone
        if 0 < place < len(chunks) and len(chunks[place - 1]) + len(chunks[place]) < CHUNK_KEYS:
            chunks[place - 1] += chunks[place]
            gone[place - 1] += gone[place]
            self._drop(place)

    def _tidy(self, place: int, with_rows: Callable[[list[str]], list[str]]) -> None:
        """Remove duplicate keys, and keys that no longer have a stored row, from the chunk at position ``place``."""
        chunk = self._chunks[place]
        left = with_rows(chunk) if self._gone[place] < len(chunk) else ()
        self._chunks[place] = list(set(left))
        self._ends[place] = [0]
        self._gone[place] = 0

    def _split_at(self, name: str, with_rows: Callable[[list[str]], list[str]]) -> int:
        """Split a chunk so that one begins at ``name``, and return that chunk's position."""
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
        """The parallel lists that have one item for each chunk."""
        return self._bounds, self._chunks, self._ends, self._gone

    def _cover_all_keys(self) -> None:
        """After chunks were removed, make sure that every possible key belongs to a chunk again."""
        if self._chunks:
            self._bounds[0] = ""
        else:
            for column, value in zip(self._columns(), ("", [], [0], 0), strict=True):
                column.append(value)

    def _drop(self, place: int) -> None:
        for column in self._columns():
            del column[place]

    def _split(self, place: int, chunk: list[str]) -> None:
        size = -(-len(chunk) // (len(chunk) // CHUNK_KEYS))
        parts = [chunk[start : start + size] for start in range(0, len(chunk), size)]
        self._bounds[place + 1 : place + 1] = [part[0] for part in parts[1:]]
        self._chunks[place : place + 1] = parts
        self._ends[place : place + 1] = [[len(part)] for part in parts]
        self._gone[place : place + 1] = [0] * len(parts)
