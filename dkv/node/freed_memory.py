"""Decides when the memory that a node has freed goes back to the system. Does no I/O.

The C library keeps freed memory for later use, which is right for a log that grows and is trimmed in turn. Returning it
holds up all allocations for a moment, and each page costs a fault at its next use. So it is returned only when much of
it stays unused, as after a large deletion, or when the node is near the end of its memory.
"""

from __future__ import annotations

from typing import Final

from dkv.runtime.clock import NEVER

FREED_BYTES_MIN: Final = 32 * 1024 * 1024
"""Less than this is within the error of the parts' estimates."""

UNUSED_S: Final = 10.0
"""A busy node with few keys has used its freed memory again within this time."""

SHORT_SHARE: Final = 0.75
"""Beyond this share of its memory a node does not wait, since Python cannot put small objects into freed blocks."""

LONG_PAUSE_BYTES: Final = 768 * 1024 * 1024
"""A process of this size may pause for 0.2 s, a third of the election timeout; one of 3 GB took up to 0.8 s. Unless
memory is short, a leader postpones such a pause for as long as it leads.
"""

STAGGER_S: Final = 5.0
"""Followers make long pauses this far apart. They free memory at the same time, and the leader needs a majority."""


class FreedMemory:
    """Follows the *excess*: the resident memory that no part accounts for. Its growth is taken for freed memory."""

    def __init__(self, memory_bytes: int) -> None:
        self._short_bytes = SHORT_SHARE * memory_bytes
        self._least_excess_bytes: int | None = None
        self._due = NEVER

    def should_return(
        self, now: float, resident_bytes: int, used_bytes: int, keys_bytes: int, rank: int | None = 0
    ) -> bool:
        """Note a measurement, unless ``resident_bytes`` is 0 for unknown. After True, ``returned`` must follow.

        ``rank`` is the node's place among the voters, or None at a leader.
        """
        if not resident_bytes:
            return False
        excess_bytes = resident_bytes - used_bytes
        if self._least_excess_bytes is None or excess_bytes < self._least_excess_bytes:
            self._least_excess_bytes = excess_bytes
        freed_bytes = excess_bytes - self._least_excess_bytes
        is_short = resident_bytes > self._short_bytes
        if freed_bytes < max(FREED_BYTES_MIN, 0 if is_short else keys_bytes):
            self._due = NEVER
            return False
        self._due = min(self._due, now + UNUSED_S)
        if is_short:
            return True
        if resident_bytes < LONG_PAUSE_BYTES:
            return now >= self._due
        if rank is None:
            self._due = NEVER  # Nor does it pause during the election of its successor.
            return False
        return now >= self._due + rank * STAGGER_S

    def returned(self, resident_bytes: int, used_bytes: int) -> None:
        """Note the excess that could not be returned, and is not tried again."""
        self._least_excess_bytes = resident_bytes - used_bytes
        self._due = NEVER
