"""Named timers for the SWIM state machine. The caller supplies the time, and takes the timers that are due in order."""

import heapq
import math
from enum import IntEnum
from itertools import count


class Timer(IntEnum):
    """The kinds of timer.

    There is one ``SUSPICION`` timer for each suspect, one ``RELAY`` timer for each ping made for another member, and
    one ``STREAM`` timer for each TCP request. The other kinds have one timer each.
    """

    GOSSIP = 0
    PROBE = 1
    PROBE_TIMEOUT = 2
    PROBE_DEADLINE = 3
    PUSH_PULL = 4
    SUSPICION = 5
    RELAY = 6
    STREAM = 7


Key = tuple[Timer, str | int]
"""Identifies a timer by the pair (kind, subject).

The subject is a member's name, the number of a ping or of a TCP request, or "" for kinds that have only one timer.
"""


class Timers:
    """A heap of timers.

    The heap entry of a rescheduled or cancelled timer is removed only when it reaches the top. That is cheap, because
    few timers are rescheduled or cancelled.
    """

    def __init__(self) -> None:
        self._due: dict[Key, float] = {}
        self._heap: list[tuple[float, int, Key]] = []
        self._ties = count()

    def set(self, timer: Timer, due: float, subject: str | int = "") -> None:
        """Set a timer, or reschedule it if it is set already."""
        self._due[timer, subject] = due
        heapq.heappush(self._heap, (due, next(self._ties), (timer, subject)))

    def cancel(self, timer: Timer, subject: str | int = "") -> None:
        """Cancel a timer, if it is set."""
        self._due.pop((timer, subject), None)

    def next_due(self) -> float:
        """Return when the next timer is due, or infinity if none is set."""
        heap = self._heap
        while heap and self._due.get(heap[0][2]) != heap[0][0]:
            heapq.heappop(heap)
        return heap[0][0] if heap else math.inf

    def pop(self, now: float) -> Key | None:
        """Remove and return the earliest timer that is due at ``now``, or return None."""
        if self.next_due() > now:
            return None
        _, _, key = heapq.heappop(self._heap)
        del self._due[key]
        return key
