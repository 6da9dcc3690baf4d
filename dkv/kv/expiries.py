"""An index of keys by expiry time, which determines the keys to remove next.

The index consists of time slots. Each slot is a set of keys that expire within the same 64 ms. (These slots are
unrelated to the slots of sharding.) A key that gets a new time to live is removed from its old slot at once, so
renewing a key repeatedly leaves no stale items behind.

Invariant: the result of ``take`` depends only on the clock and the set of (key, expires_ms) pairs, not on the order in
which the keys were added. Slots are processed in order of time, and a slot's keys in sorted order.

A slot is processed only after its whole interval has passed. A new key always expires in the future, so a slot that is
being processed can only shrink, and its keys need to be sorted only once. Each interval of 64 ms is divided into
``DIVISIONS`` slots by a stable hash of the key. So a million keys that all expire at midnight are sorted in small
portions.
"""

from heapq import heapify, heappop, heappush
from itertools import chain
from typing import Final
from zlib import crc32

SLOT_MS: Final = 64
DIVISIONS: Final = 64
STALE_SLOTS_MAX: Final = 1024
"""The number of obsolete items that the heap of expiry time slots tolerates before it is rebuilt.

A slot stays in the heap after its last key is removed. The heap is rebuilt when its length exceeds twice the number of
slots that have keys, plus this value.
"""


class Expiries:
    """A set of ``(key, expires_ms)`` pairs, from which expired keys are removed in a deterministic order.

    The keys are grouped into time slots. A slot's number is ``expires_ms // SLOT_MS * DIVISIONS + h``, where ``h`` is
    the key's hash modulo ``DIVISIONS``.
    """

    __slots__ = ("_draining", "_draining_slot", "_heap", "_slots", "count")

    def __init__(self) -> None:
        self.count = 0
        self._slots: dict[int, dict[str, None]] = {}
        self._heap: list[int] = []
        """A heap of the numbers of the expiry time slots.

        Every slot that has keys occurs at least once. Slots that have become empty may still occur.
        """
        self._draining: list[str] = []
        self._draining_slot = 0
        """The number of the time slot from which ``take`` is currently removing expired keys.

        ``_draining`` holds that slot's keys in reverse order. Some of those keys may have been removed from the slot
        since the list was made.
        """

    def add(self, key: str, expires_ms: int) -> None:
        """Add a key, which must not be in the set."""
        self.count += 1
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
        """Return the earliest time at which ``take`` will return a key, or None if no key has an expiry time.

        The time is on the replicated state's clock. Keys are grouped into short time slots by expiry, and the result is
        the end of the first slot that has keys.
        """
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
        """List the expired keys that ``take`` has not returned yet, and the keys that expire in the current time slot.

        Returns an empty list if there are more than ``count_max`` such keys, because a partial list would depend on the
        order in which the keys were added.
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
        self.count -= 1
        if not keys:
            del self._slots[slot]


def _slot(key: str, expires_ms: int) -> int:
    return expires_ms // SLOT_MS * DIVISIONS + crc32(key.encode()) % DIVISIONS
