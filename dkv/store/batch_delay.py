"""The batch delay decides how long a leader's writes wait while an entry is on its way. ``GroupStore`` asks it before
it proposes. Pure.

Meanwhile writes gather for the next, so that a busy node makes few entries and fsyncs, and an idle one waits for
nothing (Nagle's rule). An entry may take long for two reasons. If the majority is far away, several should be under
way. If it is near, the entry waits for a processor or a disk, and more entries would only make that queue longer. The
quickest of the recent entries tells which it is.
"""

from __future__ import annotations

from typing import Final

from dkv.runtime.clock import NEVER

FAR_PATIENCE_S = 0.002
"""All that the delay adds to a write's latency over a long distance."""
NEAR_PATIENCE_S = 0.01
"""About the longest way of an entry on saturated cores. Twice as much gained nothing."""
NEAR_S: Final = 0.003
"""A round trip within a region, and an fsync of a solid-state disk."""
MEMORY_S: Final = 10.0
"""Under full load thousands of entries pass in this time, and some of them meet no queue."""


class BatchDelay:
    """``until``: when those who gather go in any case. Times are the clock's seconds."""

    __slots__ = ("_near_until", "_under_way", "until")

    def __init__(self) -> None:
        self._under_way = 0
        self.until = self._near_until = -NEVER

    def holds(self, now: float) -> bool:
        return self._under_way > 0 and now < self.until

    def proposed(self, now: float) -> None:
        self._under_way += 1
        self.until = now + (NEAR_PATIENCE_S if now < self._near_until else FAR_PATIENCE_S)

    def applied(self, way_s: float, now: float) -> None:
        """An entry took so long. ``ended`` follows."""
        if way_s < NEAR_S:
            self._near_until = now + MEMORY_S

    def ended(self) -> None:
        """An entry was applied, or is lost to us."""
        self._under_way -= 1
