"""Measures a link's speed from its appends, and limits the bytes in flight to a follower that is catching up.

All Raft groups and forwarded requests share one connection to a peer, so catch-up data that is queued there delays
them. The limit is the measured throughput times the time that an append is allowed to take. At 2.5 MB/s, with 10 ms for
the fastest append, that is 2.5 MB/s * (3 * 10 ms + 50 ms) = 200 kB.

The groups also share the measurement. With separate measurements, they would mistake each other's queues for latency,
and keep raising their limits. This module does no I/O, and it affects only speed, not correctness.
"""

from __future__ import annotations

from typing import Final

from dkv.runtime.clock import NEVER

LIMIT_BYTES_MIN: Final = 32 * 1024
"""The minimum limit on catch-up bytes in flight on a link, and the unit in which the log is sent.

Sending this much takes a quarter of a second at 1 Mbit/s.
"""

FIRST_LIMIT_BYTES: Final = 4 * LIMIT_BYTES_MIN
FIRST_BYTES_PER_S: Final = 1e6
"""The throughput that is assumed for a link that has not been measured yet: about 10 Mbit/s."""

GROWTH_FACTOR: Final = 4
"""The limit on bytes in flight grows to at most this multiple of the bytes that were actually in flight on the link.

Growth is restricted because the timing of small appends says little about the link's bandwidth.
"""

QUEUE_S: Final = 0.05
"""The queueing delay that a follower's catch-up may cause on a link without latency. It covers busy nodes' jitter."""

IDLE_S: Final = 2.0
"""If a link's limit on bytes in flight has not been needed for this long, it is measured anew, as in TCP (RFC 7661)."""


def target_s(took_s: float, size_bytes: int) -> float:
    """Return how long an append is allowed to take, given that one of ``size_bytes`` took ``took_s`` on an idle link.

    Even on an idle link, an append may have to wait for a running iteration of the Raft loop at each end. So twice the
    latency is added. For a large append, only part of its time counts as latency, because the rest may be transmission
    time.
    """
    latency_s = took_s * min(1.0, FIRST_LIMIT_BYTES / size_bytes)
    return took_s + 2 * latency_s + QUEUE_S


class LinkRate:
    """The measured speed of one connection. ``limit_bytes`` applies to each group that catches up over it."""

    def __init__(self) -> None:
        self.limit_bytes = FIRST_LIMIT_BYTES
        self.bytes_per_s = FIRST_BYTES_PER_S
        self._target_s = NEVER
        self._expires_at = NEVER
        self._drained_at = -NEVER
        """The time from which new appends no longer queue behind those sent before the limit was last lowered."""

    def expire(self, now: float) -> None:
        """Drop an outdated measurement. Call before sending."""
        if now >= self._expires_at:
            self.limit_bytes = min(self.limit_bytes, FIRST_LIMIT_BYTES)
            self._target_s = NEVER
            self._expires_at = NEVER

    def record(self, size_bytes: int, ahead_bytes: int, took_s: float, bytes_max: int, now: float) -> None:
        """Update the link's throughput and its limit on bytes in flight, from the timing of one append.

        The append had ``size_bytes``, was sent while ``ahead_bytes`` were already in flight, and was confirmed
        ``took_s`` later. The limit does not grow beyond ``bytes_max``.
        """
        took_s = max(took_s, 1e-6)
        carried_bytes = ahead_bytes + size_bytes
        if self._expires_at == NEVER or GROWTH_FACTOR * carried_bytes >= self.limit_bytes:
            self._expires_at = now + took_s + IDLE_S
        if carried_bytes >= LIMIT_BYTES_MIN:
            self.bytes_per_s = carried_bytes / took_s

        # If a lower limit could not have made this append faster, then the latency itself has risen.
        cannot_send_less = ahead_bytes < LIMIT_BYTES_MIN and self.limit_bytes <= max(size_bytes, LIMIT_BYTES_MIN)
        new_target_s = target_s(took_s, size_bytes)
        if new_target_s < self._target_s or (cannot_send_less and now - took_s >= self._drained_at):
            self._target_s = new_target_s

        fitting_bytes = int(carried_bytes * min(self._target_s / took_s, float(GROWTH_FACTOR)))
        if took_s <= self._target_s:
            self.limit_bytes = max(self.limit_bytes, min(fitting_bytes, bytes_max))
        elif 2 * carried_bytes >= self.limit_bytes:  # With less in flight, something else has caused the delay.
            self.limit_bytes = max(LIMIT_BYTES_MIN, min(fitting_bytes, self.limit_bytes))
            if not cannot_send_less:
                self._drained_at = now
