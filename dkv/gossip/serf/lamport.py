"""A Lamport clock, which orders messages without a wall clock. Serf has one each for members, events and queries.

A message carries the current time. The sender then advances its clock as for a received message, so that its next
message has a later time.
"""

from __future__ import annotations

from typing import Final

from dkv.gossip.wire.particulars import U64_MAX

LTIME_MAX: Final = 2**63
"""Received Lamport times at or above this value are rejected.

A forged time of 2^64 - 1 wraps the clocks of HashiCorp's Serf agents to 0, and would push this member's clock beyond
what can be encoded. Real clocks count messages and never come near this limit. The limit is not applied to the messages
that this member sends.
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
