"""A ring buffer of recent user events. It detects duplicates, and is sent in each push/pull (exchange of states).

As in Serf, it has 512 slots, indexed by Lamport time. An event whose Lamport time is more than 512 behind the clock is
rejected, because its slot may have been reused.
"""

from typing import Final

from dkv.gossip.serf.lamport import LamportClock
from dkv.gossip.wire.limits import USER_EVENT_BYTES_MAX, TooLarge
from dkv.gossip.wire.push_pull import PastEvent, PastEvents
from dkv.gossip.wire.serf_messages import UserEvent, encode

SLOTS: Final = 512
"""The size of the ring (Serf's EventBuffer)."""

EVENT_ACCEPTED_BYTES_MAX: Final = 9 * 1024
"""The maximum size of a received user event's name and payload. No Serf configuration allows larger events."""

RING_BYTES_MAX: Final = 512 * 1024
"""The maximum total size of the user events kept in the ring buffer.

The buffer is sent to peers as part of Serf's state, and this value is half of the size limit for that state. It is
twice what 512 events of the normal maximum size (512 bytes) need.
"""

_EVENT_OVERHEAD_BYTES: Final = 16
"""The approximate encoding overhead of one user event in an exchange of states, besides its name and payload."""


def check_size(event: UserEvent) -> None:
    """Check the size of an event that this member sends. Raises ``TooLarge`` with Serf's wording."""
    if _size(event) > USER_EVENT_BYTES_MAX:
        raise TooLarge(f"user event exceeds configured limit of {USER_EVENT_BYTES_MAX} bytes before encoding")
    if len(encode(event)) > USER_EVENT_BYTES_MAX:
        raise TooLarge(f"user event exceeds configured limit of {USER_EVENT_BYTES_MAX} bytes after encoding")


class _Slot:
    """The events of one Lamport time."""

    __slots__ = ("events", "ltime")

    def __init__(self, ltime: int) -> None:
        self.ltime = ltime
        self.events: list[PastEvent] = []

    def size_bytes(self) -> int:
        return sum(len(each.name.encode()) + len(each.payload) + _EVENT_OVERHEAD_BYTES for each in self.events)


class EventRing:
    """A ring buffer of recent user events, used to detect duplicates. Adding an event advances the Lamport
    ``clock``.
    """

    def __init__(self, clock: LamportClock) -> None:
        self._clock = clock
        self._slots: dict[int, _Slot] = {}
        self._size_bytes = 0
        self._ltime_min = 0

    def skip_before(self, ltime: int) -> None:
        """Ignore user events with a Lamport time below ``ltime``.

        Such events were sent before this member joined, or were already delivered before it restarted.
        """
        self._ltime_min = max(self._ltime_min, ltime)

    def take(self, event: UserEvent) -> bool:
        """Store a user event, and return whether it is new.

        The Lamport clock is advanced past the event's time even if the event is a duplicate.
        """
        self._clock.witness(event.ltime)
        size = _size(event)
        past = PastEvent(event.name, event.payload)
        if event.ltime < self._oldest() or size > EVENT_ACCEPTED_BYTES_MAX:
            return False
        slot = self._slot(event.ltime)
        if past in slot.events:
            return False
        slot.events.append(past)
        self._size_bytes += size + _EVENT_OVERHEAD_BYTES
        while self._size_bytes > RING_BYTES_MAX:
            dropped = self._drop(min(self._slots, key=lambda index: self._slots[index].ltime))
            self.skip_before(dropped.ltime + 1)  # Otherwise the dropped events could be delivered again as new.
        return True

    def told(self) -> tuple[PastEvents, ...]:
        """Return the recent user events that are sent to a peer in an exchange of whole states (a push/pull)."""
        oldest = self._oldest()
        return tuple(PastEvents(s.ltime, tuple(s.events)) for s in self._slots.values() if s.ltime >= oldest)

    def _oldest(self) -> int:
        return max(self._ltime_min, self._clock.time - SLOTS)

    def _slot(self, ltime: int) -> _Slot:
        """Return the ring buffer slot for the Lamport time ``ltime``.

        If the slot still holds events of another Lamport time, those are too old by now and are dropped.
        """
        index = ltime % SLOTS
        if index in self._slots and self._slots[index].ltime != ltime:
            self._drop(index)
        return self._slots.setdefault(index, _Slot(ltime))

    def _drop(self, index: int) -> _Slot:
        slot = self._slots.pop(index)
        self._size_bytes -= slot.size_bytes()
        return slot


def _size(event: UserEvent) -> int:
    return len(event.name.encode()) + len(event.payload)
