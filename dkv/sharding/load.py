"""Counts how many keys of each slot this node reads and writes in a second, for its report to the balancer."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from dkv.slots import SLOTS, slot_of

WINDOW_S: Final = 4.0
"""Two windows fit between two of the balancer's checks for hot slots, so a check never sees the load from before the
last move.
"""


class Load:
    """This node's load by slot. ``counts`` are of the current window, and ``rates`` of the last whole one."""

    def __init__(self, now: float) -> None:
        self.counts = [0] * SLOTS
        self.rates: dict[int, float] = {}
        self._since = now

    def count(self, keys: Iterable[str]) -> None:
        for key in keys:
            self.counts[slot_of(key)] += 1

    def follow(self, now: float) -> None:
        if (window_s := now - self._since) >= WINDOW_S:
            self.rates = {slot: count / window_s for slot, count in enumerate(self.counts) if count}
            self.counts, self._since = [0] * SLOTS, now
