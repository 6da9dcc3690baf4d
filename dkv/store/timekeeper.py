"""A ``Timekeeper`` gives one group's entries their time, and proposes an entry with the time alone when a key is due to
expire and nobody writes. ``GroupStore`` calls it in each turn."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from dkv.errors import DkvError
from dkv.kv.commands import Batch, Command, Op, encode_batch
from dkv.kv.log_clock import LogClock
from dkv.kv.state_machine import KeyValue
from dkv.runtime.clock import NEVER, Clock

if TYPE_CHECKING:
    from dkv.raft.replica import Replica

CLOCK_PAUSE_S: Final = 0.005
"""Between two entries that only remove rows, of which a million takes a thousand or two: each keeps the node busy for
some milliseconds, and whoever asks it for something else is to have a turn in between."""

CLOCK_RETRY_S: Final = 0.1
"""After a refused attempt to let keys expire: it must not be repeated in each turn."""

CLOCK_PERIOD_MS: Final = 60_000
"""While keys wait for their end the log hears of the time at least so often: what it has not heard of is lost when all
nodes are started again, and a key that nobody writes beside would live that much longer each time."""


class Timekeeper:
    """It is the ticket of its own entry, and proposes the next one only when that has ended. ``wall_ms``: where a new
    cluster's time begins."""

    def __init__(self, clock: Clock, wall_ms: Callable[[], int]) -> None:
        self._clock, self._wall_ms = clock, wall_ms
        self._log_clock = LogClock()
        self._has_asked = False
        self._paused_until = -NEVER

    def follow(self, replica: Replica[KeyValue]) -> None:
        """Before anything is proposed in a turn."""
        machine = replica.machine
        self._log_clock.follow(machine.applied_index, machine.clock_ms, self._clock.now(), leads=replica.is_leader)

    def time_ms(self, replica: Replica[KeyValue], now: float) -> int:
        """For an entry that is proposed now."""
        return self._log_clock.time_ms(replica.machine.clock_ms or self._wall_ms(), now)

    def due(self, replica: Replica[KeyValue]) -> float:
        """When a turn must move the clock on. Clock seconds."""
        machine = replica.machine
        expiry_ms = machine.next_expiry_ms()
        if expiry_ms is None or self._has_asked or not replica.is_leader:
            return NEVER
        now = self._clock.now()
        due_ms = min(expiry_ms, machine.clock_ms + CLOCK_PERIOD_MS)
        return max(self._paused_until, now + (due_ms - self.time_ms(replica, now)) / 1000)

    def let_expire(self, replica: Replica[KeyValue]) -> None:
        """If that is due."""
        if self.due(replica) <= self._clock.now():
            self._has_asked = True
            replica.propose(encode_batch(Batch(self.time_ms(replica, self._clock.now()), [Command(Op.CLOCK)])), self)

    def complete(self, value: Any) -> None:
        self._has_asked, self._paused_until = False, self._clock.now() + CLOCK_PAUSE_S

    def fail(self, error: DkvError) -> None:
        self._has_asked, self._paused_until = False, self._clock.now() + CLOCK_RETRY_S
