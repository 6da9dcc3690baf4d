"""Divides the memory that a node's keys leave among its other parts, for all groups together. Does no I/O.

A node is taken to have three times its own ``state_bytes_max``, which is true of the default. The keys count twice.
Their second share holds a snapshot while a follower loads it, and at a leader the log that is kept for that follower.

A share only lowers a part's own limit, so a node with much memory to spare keeps the usual amounts.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from dkv.api.admission.limits import Limits
from dkv.config import STATE_SHARE
from dkv.raft.options import CHECKPOINT_LAG_MAX, LOG_SHARE

MIB: Final = 1024 * 1024

PROCESS_BYTES: Final = 128 * MIB
"""Set aside for the interpreter, the libraries and the buffers of links."""

PART_BYTES_MIN: Final = 32 * MIB
"""The floor of each share. It fits two bodies of the largest size, and the changes of 16 of the largest entries."""

HISTORY_BYTES_MIN: Final = 4 * MIB
"""No history is trimmed below this, however many there are. It fits a full segment that ends with the largest entry."""

LOG_SHARE_MIN: Final = LOG_SHARE / 2
"""The budget makes checkpoints at most twice as frequent, since each of them writes the whole state."""


@dataclass(frozen=True, slots=True)
class Budget:
    """The shares of the parts that can shrink."""

    log_bytes: int
    history_bytes: int
    scans_bytes: int
    bodies_bytes: int

    def log_share(self, state_bytes: int) -> float:
        """The share of a state's size to which its log may grow, even at the node whose checkpoints come last."""
        fitting = self.log_bytes / (1 + CHECKPOINT_LAG_MAX) / max(1, state_bytes)
        return max(LOG_SHARE_MIN, min(LOG_SHARE, fitting))


def divide(quota_bytes: int, keys_bytes: int, ids_bytes: int) -> Budget:
    """Return the shares at a node with this quota, of which the log gets up to three quarters.

    Idempotency ids are replicated and promised, so they are counted and never trimmed.
    """
    spare_bytes = _spare_bytes(quota_bytes, keys_bytes) - ids_bytes
    history_bytes = max(PART_BYTES_MIN, spare_bytes // 8)
    scans_bytes = max(PART_BYTES_MIN, spare_bytes // 8)
    bodies_bytes = bodies_bytes_max(quota_bytes)
    log_bytes = max(PART_BYTES_MIN, spare_bytes - history_bytes - scans_bytes - bodies_bytes)
    return Budget(log_bytes, history_bytes, scans_bytes, bodies_bytes)


def bodies_bytes_max(quota_bytes: int) -> int:
    """The share of requests' bodies. It is that of a full store, since an admitted body cannot be taken back."""
    fitting_bytes = _spare_bytes(quota_bytes, quota_bytes) // 8
    return max(PART_BYTES_MIN, min(Limits().in_flight_body_bytes_max, fitting_bytes))


def _spare_bytes(quota_bytes: int, keys_bytes: int) -> int:
    return round(quota_bytes / STATE_SHARE) - 2 * keys_bytes - PROCESS_BYTES


def history_bytes_max(sizes_bytes: Sequence[int], share_bytes: int) -> int:
    """The size to which the longest histories are trimmed, so that all fit. Busy groups get what idle ones leave."""
    left_bytes = share_bytes
    for place, size_bytes in enumerate(sorted(sizes_bytes)):
        even_bytes = left_bytes // (len(sizes_bytes) - place)
        if size_bytes > even_bytes:
            return max(HISTORY_BYTES_MIN, even_bytes)
        left_bytes -= size_bytes
    return share_bytes
