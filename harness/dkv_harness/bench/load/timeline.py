"""A run second by second: what the users got, and what the cluster went through meanwhile. Pure.

Times are of the wall clock, which is all that workers on several machines share.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from dkv_harness.bench.load.shares import Shares


class Second(NamedTuple):
    """The requests that ended within one second. Latencies are of those that succeeded."""

    succeeded: float = 0
    failed: float = 0
    total_ms: float = 0.0
    longest_ms: float = 0.0


class Condition(NamedTuple):
    """Something that holds for a while, such as "n2 paused", or "n1 leads", which is no fault."""

    label: str
    is_fault: bool = True


@dataclass(slots=True)
class Span:
    """From the first look that saw a condition to the first that did not, or to the last look."""

    condition: Condition
    from_s: float
    to_s: float


class Timeline:
    """It grows by some 600 bytes a second, as Locust's own history does."""

    def __init__(self) -> None:
        self.seconds: dict[int, Second] = {}
        self.shares = Shares()
        self.users: dict[int, int] = {}
        self.spans: list[Span] = []
        self._open: dict[Condition, Span] = {}

    def request(self, now_s: float, took_ms: float, *, failed: bool) -> None:
        """One request has ended."""
        self.add([(int(now_s), 0, 1, 0.0, 0.0) if failed else (int(now_s), 1, 0, took_ms, took_ms)])

    def take(self) -> list[Sequence[float]]:
        """Remove the requests, and return them as plain values for the master's ``add``."""
        seconds, self.seconds = self.seconds, {}
        return [(at_s, *second) for at_s, second in seconds.items()]

    def add(self, rows: Iterable[Sequence[float]]) -> None:
        """Count requests in: each row is a time and the fields of a ``Second``."""
        for at_s, succeeded, failed, total_ms, longest_ms in rows:
            old = self.seconds.get(int(at_s)) or Second()
            self.seconds[int(at_s)] = Second(
                old.succeeded + succeeded, old.failed + failed, old.total_ms + total_ms, max(old.longest_ms, longest_ms)
            )

    def looked(self, now_s: float, conditions: Collection[Condition], users: int) -> None:
        """These conditions hold now, and no others."""
        self.users[int(now_s)] = users
        for span in self._open.values():
            span.to_s = now_s
        self._open = {condition: span for condition, span in self._open.items() if condition in conditions}
        for condition in conditions:
            if condition not in self._open:
                self._open[condition] = Span(condition, now_s, now_s)
                self.spans.append(self._open[condition])
