"""A Lamport clock, which orders messages without using a wall clock.

Serf has three such clocks: for membership changes, for user events and for queries.

Each message carries the current time of its sender's clock. The sender then advances the clock past that time, just as
a receiver does, so that its next message has a later time.
"""

from typing import Final

from dkv.gossip.wire.particulars import U64_MAX

LTIME_MAX: Final = 2**63
"""Received Lamport times at or above this value are rejected.

Real clocks count messages and never come near this limit, so such a time must be forged. A time of 2^64 - 1 would
advance this member's clock to a value too large to encode. (In HashiCorp's Serf agents, it wraps the clock to 0.) The
limit is not applied to the messages that this member sends.
"""


def is_plausible(ltime: int) -> bool:
    """Return whether a received Lamport time is below ``LTIME_MAX``, so that the clock can safely advance past it."""
    return ltime < LTIME_MAX


class LamportClock:
    """A Lamport clock. It begins at 1, so that 0 can mean "never"."""

    __slots__ = ("_time",)

    def __init__(self) -> None:
        self._time = 1

    @property
    def time(self) -> int:
        """The time that the next message will carry."""
        return self._time

    def witness(self, ltime: int) -> None:
        """Advance the clock beyond ``ltime``."""
        assert 0 <= ltime < U64_MAX, f"a Lamport time of {ltime} was not checked by is_plausible"
        self._time = max(self._time, ltime + 1)
