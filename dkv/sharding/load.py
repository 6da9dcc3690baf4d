"""Counts the keys per second that this node reads and writes in each slot, for its report to the balancer."""

from collections.abc import Iterable
from typing import Final

from dkv.slots import SLOTS, slot_of

WINDOW_S: Final = 4.0
"""The length of the time window over which the load of each slot is measured.

Two windows fit between two of the balancer's checks for hot slots. So a check always uses a window that began after the
previous check, and never sees the load from before that check moved slots.
"""


class Load:
    """This node's load by slot (a hash class of keys).

    ``counts`` has the number of keys accessed in the current measuring window. ``rates`` has the keys per second of the
    last complete window.
    """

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
            self.counts = [0] * SLOTS
            self._since = now
