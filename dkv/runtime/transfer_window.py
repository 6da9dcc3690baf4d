"""Decides how much data a bulk transfer keeps in flight, from the durations of its requests. Does no I/O.

A fixed amount would either underuse a fast link, or fill a slow link for so long that heartbeats and requests time out.
The fastest request gives the latency of the network and the disks. Any additional time that another request takes is
attributed to its size.
"""

import math
from typing import Final

QUEUE_S: Final = 0.3
"""The queueing delay that a bulk transfer may cause, which is half of the shortest election timeout.

The transfer's window shrinks when a request takes more than this much longer than the fastest request.
"""

GROWTH_FACTOR: Final = 2
"""The window grows by at most this factor per round trip, since a link may let a short burst pass at full speed."""


class TransferWindow:
    """The amount that a bulk transfer may have in flight, adapted to the durations of its requests.

    ``size`` begins at ``size_min``, and stays between ``size_min`` and ``size_max``. The caller chooses the unit: bytes
    or keys.
    """

    def __init__(self, size_min: int, size_max: int) -> None:
        self.size = size_min
        self._size_min = size_min
        self._size_max = size_max
        self._latency_s = math.inf

    def record(self, used_size: int, took_s: float) -> None:
        """Note the duration of a request that was sent with a window of ``used_size``."""
        if took_s < self._latency_s or used_size <= self._size_min:  # If the least size is slow, the latency has risen.
            self._latency_s = took_s
        queued_s = took_s - self._latency_s
        if queued_s > QUEUE_S:
            size = min(self.size, int(used_size * (self._latency_s + QUEUE_S) / took_s))
        else:
            growth = QUEUE_S / max(queued_s, QUEUE_S / GROWTH_FACTOR)
            size = max(self.size, int(used_size * growth))
        self.size = max(self._size_min, min(size, self._size_max))
