"""Measures a link by the appends that it delivers, and decides how many bytes of a catch-up may be on it.

All Raft groups and forwarded requests share one connection to a peer, so whatever a catch-up queues there delays them.
The limit is the measured rate times the time that an append may take. At 2.5 MB/s, with 10 ms for the fastest append,
that is 2.5 MB/s * (3 * 10 ms + 50 ms) = 200 kB.

The groups share the measurement too. With one each, they would mistake each other's queues for latency, and keep
raising their limits. This module does no I/O, and only speed depends on it.
"""

from __future__ import annotations

from typing import Final

from dkv.runtime.clock import NEVER

LIMIT_BYTES_MIN: Final = 32 * 1024
"""The lowest limit, and the unit in which the log is sent. It takes a quarter of a second at 1 Mbit/s."""

FIRST_LIMIT_BYTES: Final = 4 * LIMIT_BYTES_MIN
FIRST_BYTES_PER_S: Final = 1e6
"""What is assumed of a link that has not been measured: about 10 Mbit/s."""

GROWTH_FACTOR: Final = 4
"""The limit is at most this multiple of what the link has carried at once, since small appends prove little."""

QUEUE_S: Final = 0.05
"""The delay that a catch-up may add on a link without latency. It covers the jitter of busy nodes."""

IDLE_S: Final = 2.0
"""A limit that has not been needed for this long is measured again, as in TCP (RFC 7661)."""


def target_s(took_s: float, size_bytes: int) -> float:
    """Return how long appends may take, if one of ``size_bytes`` that met no queue took ``took_s``.

    Even on an empty link, an append may wait for a running turn at each end. So it gets twice its latency on top. Of
    a large append's time only a part counts as latency, because the rest may be its transmission.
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
        """When the appends that were sent under a higher limit have left the link."""

    def expire(self, now: float) -> None:
        """Drop an outdated measurement. Call before sending."""
        if now >= self._expires_at:
            self.limit_bytes = min(self.limit_bytes, FIRST_LIMIT_BYTES)
            self._target_s = NEVER
            self._expires_at = NEVER

    def record(self, size_bytes: int, ahead_bytes: int, took_s: float, bytes_max: int, now: float) -> None:
        """Learn from an append of ``size_bytes`` that was sent behind ``ahead_bytes``, and confirmed ``took_s``
        later. The limit does not grow beyond ``bytes_max``.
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
