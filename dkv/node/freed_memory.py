"""Decides when a node returns its freed memory to the operating system. Does no I/O.

The C library keeps freed memory for reuse, which suits a log that repeatedly grows and is trimmed. Returning the memory
blocks all allocations for a moment, and each returned page costs a page fault at its next use. So memory is returned
only if much of it stays unused, as after a large deletion, or if the node is close to running out of memory.
"""

from typing import Final

from dkv.runtime.clock import NEVER

FREED_BYTES_MIN: Final = 32 * 1024 * 1024
"""The minimum amount of freed memory that is worth returning to the operating system.

A smaller amount is within the error of the node's estimates of its memory use.
"""

UNUSED_S: Final = 10.0
"""How long freed memory must stay unused before it is returned to the operating system.

A busy node with few keys reuses its freed memory within this time.
"""

SHORT_SHARE: Final = 0.75
"""The memory use, as a fraction of the node's memory, above which freed memory is released without delay.

Normally a node waits before it returns freed memory to the operating system, in case it needs that memory again. When
memory is low it cannot rely on such reuse, because Python cannot put small objects into the freed blocks.
"""

LONG_PAUSE_BYTES: Final = 768 * 1024 * 1024
"""The process size above which returning freed memory to the operating system stalls the process noticeably.

At this size the stall may last 0.2 s, which is a third of the election timeout. At 3 GB it may last 0.8 s. So a leader
of this size returns no memory while it leads, unless memory is low.
"""

STAGGER_S: Final = 5.0
"""The time offset between large followers when they return freed memory to the operating system.

Returning memory stalls a large process, and all followers free memory at the same moment. They take turns so that a
majority stays responsive to the leader.
"""


class FreedMemory:
    """Decides when to return freed memory to the operating system.

    It tracks the *excess*: resident memory minus the memory that the node's components are known to use. Any growth of
    the excess is assumed to be freed memory.
    """

    def __init__(self, memory_bytes: int) -> None:
        self._short_bytes = SHORT_SHARE * memory_bytes
        self._least_excess_bytes: int | None = None
        self._due = NEVER

    def should_return(
        self, now: float, resident_bytes: int, used_bytes: int, keys_bytes: int, rank: int | None = 0
    ) -> bool:
        """Record a memory measurement, and return whether freed memory should be returned to the operating system now.

        A ``resident_bytes`` of 0 means unknown, and is ignored. ``rank`` is the node's position among the sorted
        voters, which staggers their pauses. It is None for a leader. After a result of True, the caller must call
        ``returned``.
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
        """Record the memory use after freed memory was returned to the operating system.

        The resident memory that is still unaccounted for becomes the new baseline, so it causes no further attempt.
        """
        self._least_excess_bytes = resident_bytes - used_bytes
        self._due = NEVER
