"""Presents a text of JSON lines as a sequence of events, which are decoded on demand, one block at a time.

A million operations take 180 MB as text, and three times as much memory once decoded. The checker looks at each event
only once, so decoding on demand is faster than keeping all decoded events. Invariant: a malformed line anywhere in the
text is reported before the first event is returned.
"""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import chain
from math import inf
from operator import attrgetter, le
from typing import overload

import msgspec

from dkv_harness.history.events import Event
from dkv_harness.history.operations import HistoryError

EVENTS = msgspec.json.Decoder(Event, strict=False)  # Not strict: spreadsheets and scripts turn numbers into strings.
BLOCK_CHARACTERS = 64 * 1024
"""The size of the blocks in which the text is decoded. The events of one block fit into the processor's cache."""


def end_of_line(text: str, place: int) -> int:
    """Return the position just after the next newline from ``place`` on, or the end of the text if there is none."""
    return text.find("\n", place) + 1 or len(text)


def records[T](decoder: msgspec.json.Decoder[T], text: str, start: int, end: int) -> list[T]:
    """Decode each line between two positions. Skips empty lines and an incomplete last one. Raises HistoryError."""
    block = text[start:end]
    try:
        found = decoder.decode_lines(block)
        # Verify that there is one record per line: decode_lines also accepts two on one line, or one across several.
        if block.endswith("\n") and len(found) == block.count("\n") == block.count("}\n{") + 1:
            return found
    except msgspec.MsgspecError:
        pass  # The error does not name the line, so the loop below finds it.
    found = []
    lines = block.split("\n")
    for number, line in enumerate(lines, 1):
        try:
            if line.strip():
                found.append(decoder.decode(line))
        except msgspec.MsgspecError as error:
            if number < len(lines):
                number += text.count("\n", 0, start)
                raise HistoryError(f"line {number} is not an event of a history: {error}") from error
    return found


class Events(Sequence[Event]):
    """The events of a text from position ``start`` on. The constructor raises HistoryError for a malformed line.

    ``in_order`` is whether the events' times never decrease.
    """

    def __init__(self, text: str, start: int) -> None:
        self._text = text
        self._starts = [start]
        self._counts = [0]
        self.in_order = True
        latest_s = -inf
        while self._starts[-1] < len(text):
            self._starts.append(end_of_line(text, self._starts[-1] + BLOCK_CHARACTERS))
            events = self._block(len(self._counts) - 1)
            self._counts.append(self._counts[-1] + len(events))
            times_s = [latest_s, *map(attrgetter("time_s"), events)]
            self.in_order = self.in_order and all(map(le, times_s, times_s[1:]))
            latest_s = times_s[-1]

    def _block(self, number: int) -> list[Event]:
        return records(EVENTS, self._text, self._starts[number], self._starts[number + 1])

    def __len__(self) -> int:
        return self._counts[-1]

    def __iter__(self) -> Iterator[Event]:
        return chain.from_iterable(map(self._block, range(len(self._starts) - 1)))

    @overload
    def __getitem__(self, place: int) -> Event: ...
    @overload
    def __getitem__(self, place: slice) -> list[Event]: ...
    def __getitem__(self, place: int | slice) -> Event | list[Event]:
        if isinstance(place, slice):
            return list(self)[place]
        place = range(len(self))[place]
        number = bisect_right(self._counts, place) - 1
        return self._block(number)[place - self._counts[number]]
