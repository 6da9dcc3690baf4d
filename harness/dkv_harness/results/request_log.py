"""The log of individual requests, from which all results of an event are computed. Pure."""

from array import array
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from itertools import repeat
from typing import Any, NamedTuple

Route = tuple[str, str]
"""A request's name and method, which together make a row of Locust's table."""
UNNAMED: Route = ("", "")


def title_of(route: Route, routes: Iterable[Route]) -> str:
    """Return the display name of ``route``: its name, prefixed with its method if another of ``routes`` has the same
    name.
    """
    name, method = route
    is_ambiguous = any(other[0] == name and other != route for other in routes)
    return f"{method} {name}" if is_ambiguous else name


class Request(NamedTuple):
    """One read or write. ``began_s`` is its scheduled start; ``code`` is its error code, or "" if it succeeded."""

    began_s: float
    took_s: float
    is_write: bool
    code: str
    held_s: float = 0.0
    """The part of ``took_s`` that the load generator caused by pausing or catching up, and not the system
    under test.
    """
    is_open: bool = False
    """Whether the request was still unanswered when the test ended. ``took_s`` is then how long it had waited."""
    route: Route = UNNAMED

    @property
    def ended_s(self) -> float:
        return self.began_s + self.took_s

    @property
    def has_succeeded(self) -> bool:
        return not self.code and not self.is_open


class Alike(NamedTuple):
    """A group of ``number`` requests with the same route and latency, which were all due in the same event window."""

    began_s: float
    route: Route
    took_s: float
    number: int = 1


class RequestLog:
    """Reads and writes, in the order in which they were added.

    The numbers are stored in an array. With one object per request, garbage collection would stall the load generator.
    """

    def __init__(self) -> None:
        self._numbers = array("d")
        """Four numbers per request: its start, its duration, 1 if it is a write, and ``held_s``."""
        self._codes: list[str] = []
        self._routes: list[Route] = []
        self._shared: dict[Route, Route] = {}
        """Interns the route tuples, so that all requests of one route share a single tuple."""

    def __len__(self) -> int:
        return len(self._codes)

    def note(
        self, began_s: float, took_s: float, is_write: bool, code: str, held_s: float = 0.0, route: Route = UNNAMED
    ) -> None:
        """Add a request that has ended; the arguments are the fields of ``Request``."""
        self._numbers.extend((began_s, took_s, is_write, held_s))
        self._codes.append(code)
        self._routes.append(self._shared.setdefault(route, route))

    def take(self) -> Sequence[Any]:
        """Empty the log, and return its requests as plain values that another log's ``add`` accepts."""
        taken = list(self._numbers), self._codes, self._routes
        self._numbers = array("d")
        self._codes = []
        self._routes = []
        return taken

    def add(self, taken: Sequence[Any]) -> None:
        """Append the requests that ``take`` returned in another process."""
        self._numbers.extend(taken[0])
        self._codes += taken[1]
        self._routes += (self._shared.setdefault((name, method), (name, method)) for name, method in taken[2])

    def pop(self, count: int) -> list[Request]:
        """Remove the last ``count`` requests, and return them."""
        first = max(0, len(self) - count)
        popped = self.requests(first)
        del self._numbers[4 * first :], self._codes[first:], self._routes[first:]
        return popped

    def ended_between(self, from_s: float, to_s: float) -> list[Request]:
        """Return the requests that ended between ``from_s`` and ``to_s``.

        The binary search assumes that the log is ordered by end time. Other processes' requests are appended with a
        delay, so the bounds may be off by that delay.
        """
        numbers = self._numbers
        indexes = range(len(self))
        first, end = (
            bisect_left(indexes, s, key=lambda i: numbers[4 * i] + numbers[4 * i + 1]) for s in (from_s, to_s)
        )
        return self.requests(first, end)

    def failures(self) -> list[Request]:
        return [self.requests(index, index + 1)[0] for index, code in enumerate(self._codes) if code]

    def requests(self, first: int = 0, end: int | None = None) -> list[Request]:
        """Return the requests in the slice ``[first:end]`` of the log; by default all of them."""
        numbers = self._numbers[4 * first : None if end is None else 4 * end]
        fields = numbers[::4], numbers[1::4], map(bool, numbers[2::4]), self._codes[first:end], numbers[3::4]
        return [*map(Request, *fields, repeat(False), self._routes[first:end])]
