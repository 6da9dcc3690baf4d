"""Counts requests by subject, such as a key, in bounded memory. Pure.

This is the Space-Saving algorithm (Metwally, Agrawal and El Abbadi, 2005), but a full table drops half of its rows at
once, so that a request needs no heap.

Invariant: a subject's count is never too high, and is too low by at most ``uncounted``, which is at most twice the
number of all requests divided by the table's capacity. So a subject with a greater share than that is always listed.
"""

from typing import Final

ROWS_MAX: Final = 2048
"""The capacity of a table. A count then lacks at most 0.1 % of all requests, and a full table takes about 0.5 MB."""


class RequestCounts:
    """The requests of one subject. ``missed_max`` is the most that it may have had before it got this row."""

    __slots__ = ("errors", "missed_max", "reads", "requests", "size_bytes", "writes")

    def __init__(self, missed_max: int = 0) -> None:
        self.missed_max = missed_max
        self.requests = 0
        self.reads = 0
        self.writes = 0
        self.errors = 0
        self.size_bytes = 0

    def add(self, one: RequestCounts, times: int = 1) -> None:
        self.requests += one.requests * times
        self.reads += one.reads * times
        self.writes += one.writes * times
        self.errors += one.errors * times
        self.size_bytes += one.size_bytes * times


class BusiestSubjects:
    """The counts of the subjects with the most requests."""

    def __init__(self, rows_max: int = ROWS_MAX) -> None:
        self.rows: dict[str, RequestCounts] = {}
        self.uncounted = 0
        self._rows_max = rows_max

    def add(self, subject: str, one: RequestCounts, times: int = 1) -> None:
        counts = self.rows.get(subject)
        if counts is None:
            if len(self.rows) >= self._rows_max:
                self._drop_half()
            counts = self.rows[subject] = RequestCounts(self.uncounted)
        counts.add(one, times)

    def _drop_half(self) -> None:
        bounds = sorted([counts.requests + counts.missed_max for counts in self.rows.values()])
        median = self.uncounted = bounds[len(bounds) // 2]
        self.rows = {name: counts for name, counts in self.rows.items() if counts.requests + counts.missed_max > median}
