"""JSON lines as events, decoded a block at a time by whoever goes through them.

A million operations are 180 MB of text, and three times as much as events. The checker looks at each event once, so it
is quicker to decode them again than to keep them. Invariant: all that is wrong with a line is told before the first
event.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import chain
from math import inf
from operator import attrgetter, le
from typing import TypeVar, overload

import msgspec

from dkv_harness.history.events import Event
from dkv_harness.history.operations import HistoryError

T = TypeVar("T")

EVENTS = msgspec.json.Decoder(Event, strict=False)  # Spreadsheets and scripts make texts of numbers.
BLOCK_CHARACTERS = 64 * 1024
"""The events of a block stay in the processor's cache."""


def end_of_line(text: str, place: int) -> int:
    """Where the next line begins."""
    return text.find("\n", place) + 1 or len(text)


def records(decoder: msgspec.json.Decoder[T], text: str, start: int, end: int) -> list[T]:
    """One for each line between two places. Empty lines are passed over, and so is a last one that was cut. Raises
    HistoryError."""
    block = text[start:end]
    try:
        found = decoder.decode_lines(block)
        # It would also take two that share a line, and one that has several.
        if block.endswith("\n") and len(found) == block.count("\n") == block.count("}\n{") + 1:
            return found
    except msgspec.MsgspecError:
        pass  # It does not say in which line.
    found, lines = [], block.split("\n")
    for number, line in enumerate(lines, 1):
        try:
            if line.strip():
                found.append(decoder.decode(line))
        except msgspec.MsgspecError as error:
            if number < len(lines):
                number += text.count("\n", 0, start)
                raise HistoryError(f"line {number} is no event of a history: {error}") from error
    return found


class Events(Sequence[Event]):
    """Those of a text from ``start`` on. Raises HistoryError. ``in_order``: their times never go back."""

    def __init__(self, text: str, start: int) -> None:
        self._text, self._starts, self._counts = text, [start], [0]
        self.in_order, latest_s = True, -inf
        while self._starts[-1] < len(text):
            self._starts.append(end_of_line(text, self._starts[-1] + BLOCK_CHARACTERS))
            events = self._block(len(self._counts) - 1)
            self._counts.append(self._counts[-1] + len(events))
            times_s = [latest_s, *map(attrgetter("time_s"), events)]
            self.in_order, latest_s = self.in_order and all(map(le, times_s, times_s[1:])), times_s[-1]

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
