"""The batch delay: how long a leader holds new writes back while an entry is in flight.

``GroupStore`` checks it before it proposes. The held writes share the next entry, so a busy node makes few entries and
fsyncs, and an idle one waits for nothing (as in Nagle's algorithm).

An entry may be slow for two reasons. If the majority is far away, several entries should be in flight, so the delay is
short. If the majority is near, the entry is waiting for a processor or a disk, and more entries would only make that
queue longer. The quickest of the recent entries shows which case applies.
"""

from __future__ import annotations

from typing import Final

from dkv.runtime.clock import NEVER

FAR_DELAY_S = 0.002
"""The delay if the majority is far away. It is the most that batching adds to a write's latency there."""
NEAR_DELAY_S = 0.01
"""The delay if the majority is near: about the longest that an entry takes on saturated cores. Twice as much gained
nothing.
"""
FEW_VOTERS: Final = 9
VOTER_DELAY_S: Final = 0.01
"""Each voter beyond ``FEW_VOTERS`` adds this to the delay. An entry costs the leader messages for each voter, so in a
large group a second entry in flight mostly holds up the first.
"""
NEAR_S: Final = 0.003
"""An entry that commits faster than this shows that the majority is near. It allows for a round trip within a region,
and an fsync of a solid-state disk.
"""
MEMORY_S: Final = 10.0
"""How long the majority counts as near after one fast entry. Under full load thousands of entries pass in this time,
and some of them meet no queue.
"""


class BatchDelay:
    """Holds new writes back while an entry is in flight, but no longer than ``until``. Times are monotonic seconds."""

    __slots__ = ("_in_flight", "_near_until", "until")

    def __init__(self) -> None:
        self._in_flight = 0
        self.until = self._near_until = -NEVER

    def holds(self, now: float) -> bool:
        return self._in_flight > 0 and now < self.until

    def proposed(self, now: float, voters: int = 1) -> None:
        self._in_flight += 1
        self.until = now + (NEAR_DELAY_S if now < self._near_until else FAR_DELAY_S)
        if voters > FEW_VOTERS:
            self.until += VOTER_DELAY_S * (voters - FEW_VOTERS)

    def applied(self, duration_s: float, now: float) -> None:
        """Note that an entry took ``duration_s`` from proposal to application. The caller also calls ``ended``."""
        if duration_s < NEAR_S:
            self._near_until = now + MEMORY_S

    def ended(self) -> None:
        """Note that an entry is no longer in flight: it was applied, or it failed."""
        self._in_flight -= 1
