"""Which class of users sends the next request of an open loop. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

OWED_MAX = 100.0
"""Requests that a class may be behind or ahead. More is forgotten, so that a stall does not skew what follows."""


class Mix:
    """A smooth weighted round robin over the classes of users, by name.

    Without a rate every user sends about as often as any other, so a class has the share of its users. An open loop
    keeps those shares. A class without a free user is passed over, and catches up when it has one again.
    """

    def __init__(self) -> None:
        self.shares: dict[str, float] = {}
        self._owed: dict[str, float] = {}

    def weigh(self, users: Mapping[str, float]) -> None:
        """Give each class the share of its number of ``users`` from now on."""
        total = sum(users.values())
        self.shares = {name: count / total for name, count in users.items() if count}
        self._owed = {name: self._owed.get(name, 0.0) for name in self.shares}

    def first(self, names: Iterable[str]) -> str | None:
        """The class among ``names`` whose turn is nearest; None if there are no names."""
        return max(names, key=lambda name: self._owed.get(name, -OWED_MAX - 1) + self.shares.get(name, 0), default=None)

    def behind(self) -> str | None:
        """The class that has missed the most turns, if that is more than the round robin itself makes it wait."""
        name = self.first(self.shares)
        return name if name is not None and self._owed[name] > len(self.shares) else None

    def sent(self, sender: str) -> None:
        """Count a request of the class ``sender``."""
        for name, share in self.shares.items():
            self._owed[name] = min(max(self._owed[name] + share - (name == sender), -OWED_MAX), OWED_MAX)
