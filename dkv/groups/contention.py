"""Which keys this node has lately found taken. Pure.

An attempt that asks all groups at once and finds a key taken has cost each group two entries, and has kept others from
the keys that it did get. So the next request for such a key waits in line from the start. No promise rests on this.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from dkv.kv.footprints import Footprint

REMEMBERED_S: Final = 1.0
"""After so long all is forgotten, and a request finds out whether the rush is over."""
NAMES_MAX: Final = 4096
"""Keys and prefixes that are remembered: those of four of the largest batches."""


class Contention:
    """``now`` is in clock seconds."""

    def __init__(self) -> None:
        self._names: set[str] = set()
        self._since = 0.0

    def note(self, footprints: Iterable[Footprint], now: float) -> None:
        """Some key of each of these was taken."""
        self._forget(now)
        if not self._names:
            self._since = now
        for footprint in footprints:
            if len(self._names) < NAMES_MAX:
                self._names |= _names_in(footprint)

    def is_likely(self, footprints: Iterable[Footprint], now: float) -> bool:
        self._forget(now)
        return bool(self._names) and any(not self._names.isdisjoint(_names_in(each)) for each in footprints)

    def _forget(self, now: float) -> None:
        if not 0 <= now - self._since < REMEMBERED_S:
            self._names.clear()


def _names_in(footprint: Footprint) -> frozenset[str]:
    return footprint.keys if footprint.prefix is None else frozenset((footprint.prefix,))
