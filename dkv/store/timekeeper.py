"""Timestamps one Raft group's log entries, and proposes ``CLOCK`` entries, which only advance the time.

A ``CLOCK`` entry is proposed when a key is due to expire and there is no write to advance the time. One is also
proposed when an idle group's log ends with large entries. A checkpoint always leaves the last entries in the log, so
the large ones can be freed only once other entries follow them. ``GroupStore`` calls the timekeeper in each iteration
of the Raft loop.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from dkv.errors import DkvError
from dkv.kv.commands import Batch, Command, Op, decode_batch, encode_batch
from dkv.kv.log_clock import LedTime, LogClock
from dkv.kv.state_machine import KeyValue
from dkv.runtime.clock import NEVER, Clock

if TYPE_CHECKING:
    from dkv.raft.replica import Replica

CLOCK_PAUSE_S: Final = 0.005
"""The pause between two ``CLOCK`` entries, which only advance the time and remove expired rows.

Removing a million rows takes one or two thousand entries, each of which keeps the node busy for some milliseconds. The
pause lets other requests run in between.
"""

CLOCK_RETRY_S: Final = 0.1
"""The pause after a ``CLOCK`` entry (which only advances the time) was refused, before it is proposed again.

Without the pause, it would be retried in every iteration of the Raft loop.
"""

CLOCK_PERIOD_MS: Final = 1000
"""While any key or lock has a time to live, the time is written to the log at least this often.

A node that restarts and becomes the leader continues from the last time in the log. So a restart can extend a key's
life by this much. The period must be short enough for a leader that keeps restarting to write the time at least once
between restarts. Otherwise the time would never advance.
"""

VERSIONS_PERIOD_MS: Final = 60_000
"""The same period while only the versions of kept keys expire. They may do so this much too late.

Versions last for days, so an otherwise idle cluster should not write to its disks every second for them.
"""

CONTACT_CHECK_S: Final = 0.02
"""How often, at most, the timekeeper asks its replica whether the group still has a leader."""


class Timekeeper:
    """The source of the timestamps in one Raft group's log entries.

    It also proposes ``CLOCK`` entries, which only advance the time. At most one is in flight, and this object is its
    callback. ``wall_ms`` reads the wall clock, from which a new cluster's time starts.
    """

    def __init__(self, clock: Clock, wall_ms: Callable[[], int]) -> None:
        self._clock = clock
        self._wall_ms = wall_ms
        self._log_clock = LogClock()
        self._led_time = LedTime(clock.now())
        self._check_contact_at = -NEVER
        self._led_term = 0
        """The last term in which this node has led."""
        self._has_asked = False
        self._paused_until = -NEVER

    def follow(self, replica: Replica[KeyValue]) -> None:
        """Synchronize with the time in the replicated state. Called in each iteration of the Raft loop, before
        proposing.
        """
        machine = replica.machine
        now = self._clock.now()
        if now >= self._check_contact_at:
            self._check_contact_at = now + CONTACT_CHECK_S
            self._led_time.run_until(replica.freshness.led_until(now), now)
        led_now = self._led_time.at(now)
        leads = replica.is_leader
        if leads and replica.term != self._led_term:
            self._led_term = replica.term
            self._take_over(replica, led_now)
        self._log_clock.follow(machine.applied_index, machine.clock_ms, led_now, leads=leads)

    def _take_over(self, replica: Replica[KeyValue], led_now: float) -> None:
        """On becoming the leader, reset the clock to the time of the log's newest entry, even if it is not applied yet.

        This node's own estimate of the time may be ahead of the previous leader's clock. That leader may have granted a
        lock by its own clock, and continuing from the estimate would make the lock expire early.
        """
        machine = replica.machine
        payload = replica.log.last_payload_after(replica.applied_index)
        self._log_clock.follow(machine.applied_index, machine.clock_ms, led_now, leads=False)
        if payload is not None:
            self._log_clock.set(max(machine.clock_ms, decode_batch(payload).time_ms), led_now)

    def time_ms(self, replica: Replica[KeyValue], now: float) -> int:
        """The time for an entry that is proposed now."""
        state_ms = replica.machine.clock_ms
        is_first = not state_ms and not self._log_clock.is_set
        return self._log_clock.time_ms(self._wall_ms() if is_first else state_ms, self._led_time.at(now))

    def due(self, replica: Replica[KeyValue]) -> float:
        """When the next ``CLOCK`` entry is due, in monotonic seconds."""
        if self._has_asked or not replica.is_leader:
            return NEVER
        machine = replica.machine
        expiry_ms = machine.next_expiry_ms()
        may_wait = expiry_ms is None or (expiry_ms > machine.clock_ms and machine.only_versions_expire)
        is_idle = may_wait and not replica.state.has_large_base(replica.applied_index)
        if is_idle and expiry_ms is None:
            return NEVER
        now = self._clock.now()
        due_ms = machine.clock_ms + (VERSIONS_PERIOD_MS if is_idle else CLOCK_PERIOD_MS)
        if expiry_ms is not None and not is_idle:
            due_ms = min(expiry_ms, due_ms)
        return max(self._paused_until, now + (due_ms - self.time_ms(replica, now)) / 1000)

    def propose_if_due(self, replica: Replica[KeyValue]) -> None:
        """Propose a ``CLOCK`` entry if one is due."""
        if self.due(replica) <= self._clock.now():
            self._has_asked = True
            replica.propose(encode_batch(Batch(self.time_ms(replica, self._clock.now()), [Command(Op.CLOCK)])), self)

    def complete(self, value: Any) -> None:
        self._paused_until = self._clock.now() + CLOCK_PAUSE_S
        self._has_asked = False

    def fail(self, error: DkvError) -> None:
        self._paused_until = self._clock.now() + CLOCK_RETRY_S
        self._has_asked = False
