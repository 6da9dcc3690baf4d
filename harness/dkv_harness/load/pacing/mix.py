"""Chooses the class of Locust user that sends the next request of an open loop (load at a fixed rate). Pure."""

import math
from collections.abc import Iterable, Mapping

OWED_MAX = 100.0
"""The maximum number of requests by which a user class is counted as behind or ahead of its share of the load.

The cap keeps a stall from distorting the mix of requests long afterwards.
"""


def by_weight(users: Mapping[str, int], weights: Mapping[str, float]) -> dict[str, float]:
    """Return each user class's number of users as an exact, possibly fractional, number.

    The users of the classes in ``weights`` are redistributed in proportion to those weights. Other classes keep their
    numbers from ``users``.

    Locust's own numbers would distort the mix, because it rounds to whole users and starts only one by default. The
    pacer later starts any users that a class needs for its share.
    """
    divided = max(1, sum(users.get(name, 0) for name in weights))
    total = sum(weights.values())
    exact = {**users, **{name: divided * weight / total for name, weight in weights.items() if weight}}
    return {name: count for name, count in exact.items() if count}


class Mix:
    """A smooth weighted round robin over the names of user classes.

    In a closed loop every user sends about as often as any other, so a class's share of the requests is its share of
    the users. This keeps the same shares in an open loop. A class with no idle user is skipped, and catches up later.
    """

    def __init__(self) -> None:
        self.shares: dict[str, float] = {}
        self._owed: dict[str, float] = {}

    def weigh(self, users: Mapping[str, float]) -> None:
        """Set the shares from ``users``, which maps each class to its number of users."""
        total = sum(users.values())
        self.shares = {name: count / total for name, count in users.items() if count}
        self._owed = {name: self._owed.get(name, 0.0) for name in self.shares}

    def first(self, names: Iterable[str]) -> str | None:
        """Return the class among ``names`` that is most due to send, or None if ``names`` is empty."""
        first = None
        most = -math.inf
        for name in names:  # This runs for each request, and ``max`` would call its key for each name.
            owed = self._owed.get(name, -OWED_MAX - 1) + self.shares.get(name, 0)
            if owed > most:
                first = name
                most = owed
        return first

    def behind(self) -> str | None:
        """Return the class furthest behind its share, or None if it lags no more than is normal in a round robin."""
        name = self.first(self.shares)
        return name if name is not None and self._owed[name] > len(self.shares) else None

    def sent(self, sender: str) -> None:
        """Count a request of the class ``sender``."""
        for name, share in self.shares.items():
            owed = self._owed[name] + share - (name == sender)
            self._owed[name] = owed if -OWED_MAX < owed < OWED_MAX else math.copysign(OWED_MAX, owed)
