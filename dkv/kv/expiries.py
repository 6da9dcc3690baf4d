"""The calendar of expiries, which says which keys are to be removed next.

The calendar consists of time slots, each a set of keys that expire within the same 64 ms. (They have nothing to do with
the slots of sharding.) A key that gets a new time to live leaves its old slot at once, so refreshing a key again and
again leaves no garbage behind.

Invariant: what ``take`` returns depends only on the clock and the set of (key, expires_ms), not on the order in which
the keys were added. Slots are taken in order of time, and a slot's keys in sorted order.

Only slots that are wholly past are taken. A new key always expires after the clock, so a slot that is being taken can
only shrink, and its keys are sorted once. Each interval of 64 ms is divided into ``DIVISIONS`` slots by a stable hash
of the key, so that a million keys that all expire at midnight are sorted a few at a time.
"""

from __future__ import annotations

from heapq import heapify, heappop, heappush
from itertools import chain
from typing import Final
from zlib import crc32

SLOT_MS: Final = 64
DIVISIONS: Final = 64
STALE_SLOTS_MAX: Final = 1024
"""The heap is rebuilt when its stale (emptied) slots outnumber the live ones by more than this."""


class Expiries:
    """A set of ``(key, expires_ms)`` pairs, from which the due ones are taken in a deterministic order.

    A slot's number is ``expires_ms // SLOT_MS * DIVISIONS`` plus the key's hash modulo ``DIVISIONS``.
    """

    __slots__ = ("_draining", "_draining_slot", "_heap", "_slots")

    def __init__(self) -> None:
        self._slots: dict[int, dict[str, None]] = {}
        self._heap: list[int] = []
        """A heap of slot numbers. It has every live slot at least once, and may still have slots that have become
        empty.
        """
        self._draining: list[str] = []
        self._draining_slot = 0
        """``_draining_slot`` is the slot that is being taken, and ``_draining`` has its keys in reverse order. Some of
        these keys may have left the slot since.
        """

    def add(self, key: str, expires_ms: int) -> None:
        slot = _slot(key, expires_ms)
        keys = self._slots.get(slot)
        if keys is not None:
            keys[key] = None
            return
        self._slots[slot] = {key: None}
        heappush(self._heap, slot)
        if len(self._heap) > 2 * len(self._slots) + STALE_SLOTS_MAX:
            self._heap = list(self._slots)
            heapify(self._heap)

    def discard(self, key: str, expires_ms: int) -> None:
        self._remove(key, _slot(key, expires_ms))

    def next_ms(self) -> int | None:
        """The time on the state's clock at which the first slot is wholly past, or None if nothing expires."""
        heap = self._heap
        slots = self._slots
        while heap and heap[0] not in slots:
            heappop(heap)
        return (heap[0] // DIVISIONS + 1) * SLOT_MS if heap else None

    def take(self, clock_ms: int, count_max: int) -> list[str]:
        """Remove and return up to ``count_max`` keys that are due."""
        taken: list[str] = []
        while (self._heap or self._draining) and len(taken) < count_max:
            if not self._draining:
                due_ms = self.next_ms()
                if due_ms is None or due_ms > clock_ms:
                    break
                self._draining_slot = self._heap[0]
                self._draining = sorted(self._slots[self._draining_slot], reverse=True)
            key = self._draining.pop()
            if key in self._slots.get(self._draining_slot, ()):
                self._remove(key, self._draining_slot)
                taken.append(key)
        return taken

    def due(self, clock_ms: int, count_max: int) -> list[str]:
        """List the keys that have expired but are not taken yet, and those that expire later in the current slot.

        Returns an empty list if there are more than ``count_max``, because a partial list would depend on the order in
        which they were added.
        """
        end_slot = (clock_ms // SLOT_MS + 1) * DIVISIONS
        heap = self._heap
        slots = self._slots
        places = [0]
        found: dict[int, dict[str, None]] = {}
        count = 0
        while places:
            place = places.pop()
            if place >= len(heap) or heap[place] >= end_slot:
                continue
            places += (2 * place + 1, 2 * place + 2)
            slot = heap[place]
            if slot in slots and slot not in found:
                found[slot] = slots[slot]
                count += len(slots[slot])
                if count > count_max:
                    return []
        return list(chain.from_iterable(found.values()))

    def _remove(self, key: str, slot: int) -> None:
        keys = self._slots[slot]
        del keys[key]
        if not keys:
            del self._slots[slot]


def _slot(key: str, expires_ms: int) -> int:
    return expires_ms // SLOT_MS * DIVISIONS + crc32(key.encode()) % DIVISIONS
