"""Decides how much a bulk transfer keeps in flight, by how long its requests take. Does no I/O.

A fixed amount would either waste a fast link, or fill a slow one for so long that heartbeats and requests time out.
The fastest request shows the latency of the network and the disks. What another takes beyond that is due to its size.
"""

from __future__ import annotations

import math
from typing import Final

QUEUE_S: Final = 0.3
"""How much longer than the latency a request may take: half of the shortest election timeout."""

GROWTH_FACTOR: Final = 2
"""The window grows by at most this factor per request, since a link may let a short burst through at full speed."""


class TransferWindow:
    """``size`` begins at ``size_min``, and stays within the two limits. Its unit is the caller's: bytes or keys."""

    def __init__(self, size_min: int, size_max: int) -> None:
        self.size = size_min
        self._size_min = size_min
        self._size_max = size_max
        self._latency_s = math.inf

    def record(self, in_flight: int, took_s: float) -> None:
        """Note a request's duration. ``in_flight`` is how much was in flight when it was sent, itself included."""
        if took_s < self._latency_s or in_flight <= self._size_min:  # If the least size is slow, the latency has risen.
            self._latency_s = took_s
        queued_s = took_s - self._latency_s
        if queued_s > QUEUE_S:
            size = min(self.size, int(in_flight * (self._latency_s + QUEUE_S) / took_s))
        elif queued_s * GROWTH_FACTOR > QUEUE_S:
            size = max(self.size, int(min(in_flight, self.size) * QUEUE_S / queued_s))
        else:
            size = self.size * GROWTH_FACTOR
        self.size = max(self._size_min, min(size, self._size_max))
