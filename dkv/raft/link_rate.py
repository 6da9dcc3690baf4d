"""Measures a link's speed from its appends, and limits the bytes in flight to a follower that is catching up.

All Raft groups and forwarded requests share one connection to a peer, so queued catch-up data delays them all. The
limit is the measured throughput times the time that an append is allowed to take (``target_s``). For example, at 2.5
MB/s and with 10 ms for the fastest append, it is 2.5 MB/s * (3 * 10 ms + 50 ms) = 200 kB.

All groups share one measurement per link. If each group measured separately, it would mistake the other groups' queued
data for latency, and they would all keep raising their limits. This module does no I/O, and it affects only speed, not
correctness.
"""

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
"""Restricts how fast a link's limit on bytes in flight may grow.

The new limit is at most this many times the bytes that were in flight during the measurement. The timing of small
appends says too little about the link's bandwidth to justify more.
"""

QUEUE_S: Final = 0.05
"""The extra queueing delay that sending the log to a lagging follower may cause on a link.

On a link with noticeable latency, more is allowed (see ``target_s``). The value is large enough that the timing jitter
of busy nodes is not mistaken for queueing.
"""

IDLE_S: Final = 2.0
"""A link's measured limit on bytes in flight is discarded if it has not been needed for this long.

The link is then measured again, as TCP does after an idle period (RFC 7661).
"""


def target_s(took_s: float, size_bytes: int) -> float:
    """Return how long an append may take on a link before the link counts as having too much data queued.

    The arguments are a reference measurement: an append of ``size_bytes`` took ``took_s`` on the idle link. The result
    is that time, plus twice the link's latency, plus ``QUEUE_S``. The latency is added because an append may have to
    wait for a running iteration of the Raft loop at each end. If the reference append was large, only part of its time
    counts as latency, since the rest may be transmission time.
    """
    latency_s = took_s * min(1.0, FIRST_LIMIT_BYTES / size_bytes)
    return took_s + 2 * latency_s + QUEUE_S


class LinkRate:
    """The measured speed of the connection to one peer.

    ``limit_bytes`` is how many bytes each Raft group may have in flight while it helps that peer catch up.
    """

    def __init__(self) -> None:
        self.limit_bytes = FIRST_LIMIT_BYTES
        self.bytes_per_s = FIRST_BYTES_PER_S
        self._target_s = NEVER
        self._expires_at = NEVER
        self._drained_at = -NEVER
        """The time at which the limit on bytes in flight was last lowered.

        Appends sent before this time may have waited in a longer queue, so their timing overstates the latency of the
        link.
        """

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
