"""Divides the memory that a node's keys leave among its other parts, for all groups together. Does no I/O.

A node is taken to have three times its own ``state_bytes_max``, which is true of the default. The state counts twice.
At a follower, its second share holds a snapshot while that is loaded. At a leader, it holds the log that is kept for
that follower, and what is written during a checkpoint.

A share only lowers a part's own limit, so a node with much memory to spare keeps the usual amounts.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from dkv.api.admission.limits import Limits
from dkv.config import STATE_SHARE
from dkv.raft.options import CHECKPOINT_LAG_MAX, LOG_SHARE

MIB: Final = 1024 * 1024

PROCESS_BYTES: Final = 128 * MIB
"""Set aside for the interpreter, the libraries, the buffers of links and the cache of scanned rows."""

PART_BYTES_MIN: Final = 32 * MIB
"""The floor of each share. It fits two bodies of the largest size, and the changes of 16 of the largest entries."""

USUAL_LOG_BYTES: Final = 64 * MIB
"""The longest log of a small state at the default settings. The catch-up gets no less, or it could keep nothing."""

HISTORY_BYTES_MIN: Final = 4 * MIB
"""No history is trimmed below this, however many there are. It fits a full segment that ends with the largest entry."""

LOG_SHARE_MIN: Final = LOG_SHARE / 2
"""The budget makes checkpoints at most twice as frequent, since each of them writes the whole state."""

CATCH_UP_SHARE: Final = 2 / 3
"""The part of the keys' second share that is for the catch-up. The log grows by a quarter of the state while a snapshot
is sent (``catch_up.LEAD_FACTOR``), which leaves time to load it.
"""

BORROWED_SHARE: Final = 0.9
"""The log may take this much of the catch-up's share in place of its own. It can then still be kept for a follower."""

AMPLE_FACTOR: Final = 2.5
"""At the end of an unhurried checkpoint, the log and the replaced values take up to 1.75 times the state. That fits
into the log's share if this many times the state are spare.
"""

WAITING_QUOTA_BYTES: Final = 1536 * MIB
WAITING_SHARE_MIN: Final = 0.25
"""The buffers of large requests that wait take up to 460 MB (``dkv.api.admission.bulk``). Below this quota, fewer may
wait, in proportion, down to a quarter of them.
"""


class Budget(msgspec.Struct, frozen=True):
    """The shares of the parts that can shrink."""

    log_bytes: int
    catch_up_bytes: int
    history_bytes: int
    scans_bytes: int
    bodies_bytes: int

    def log_share(self, state_bytes: int, overhead: float = 1.0, *, may_borrow: bool = False) -> float:
        """The share of a state's size to which its log may grow, even at the node whose checkpoints come last.

        ``overhead`` is the memory of a byte of the log. The log ``may_borrow`` while nothing is kept for peers.
        """
        log_bytes = max(self.log_bytes, BORROWED_SHARE * self.catch_up_bytes if may_borrow else 0)
        fitting = log_bytes / overhead / (1 + CHECKPOINT_LAG_MAX) / max(1, state_bytes)
        return max(LOG_SHARE_MIN, min(LOG_SHARE, fitting))


def divide(quota_bytes: int, keys_bytes: int, ids_bytes: int) -> Budget:
    """Return the shares at a node with this quota. The catch-up also gets what the log has no use for.

    Idempotency ids are replicated and promised, so they are counted and never trimmed.
    """
    spare_bytes = _spare_bytes(quota_bytes, keys_bytes + ids_bytes)
    history_bytes = max(PART_BYTES_MIN, spare_bytes // 8)
    scans_bytes = max(PART_BYTES_MIN, spare_bytes // 8)
    bodies_bytes = bodies_bytes_max(quota_bytes)
    left_bytes = max(PART_BYTES_MIN, spare_bytes - history_bytes - scans_bytes - bodies_bytes)
    log_bytes = min(left_bytes, keys_bytes + USUAL_LOG_BYTES)
    catch_up_bytes = max(USUAL_LOG_BYTES, int(CATCH_UP_SHARE * keys_bytes) + left_bytes - log_bytes)
    return Budget(log_bytes, catch_up_bytes, history_bytes, scans_bytes, bodies_bytes)


def is_short(quota_bytes: int, state_bytes: int) -> bool:
    """Whether the longest log might not fit beside two states of this size, keys and ids together."""
    return _spare_bytes(quota_bytes, state_bytes) < AMPLE_FACTOR * state_bytes


def bodies_bytes_max(quota_bytes: int) -> int:
    """The share of requests' bodies. It is that of a full store, since an admitted body cannot be taken back."""
    fitting_bytes = _spare_bytes(quota_bytes, quota_bytes) // 8
    return max(PART_BYTES_MIN, min(Limits().in_flight_body_bytes_max, fitting_bytes))


def waiting_share(quota_bytes: int) -> float:
    """The share of the usual number of large requests that may wait."""
    return max(WAITING_SHARE_MIN, min(1.0, quota_bytes / WAITING_QUOTA_BYTES))


def memory_bytes(quota_bytes: int) -> int:
    """The memory that a node with this quota is taken to have."""
    return round(quota_bytes / STATE_SHARE)


def _spare_bytes(quota_bytes: int, state_bytes: int) -> int:
    return memory_bytes(quota_bytes) - 2 * state_bytes - PROCESS_BYTES


def history_bytes_max(sizes_bytes: Sequence[int], share_bytes: int) -> int:
    """The size to which the longest histories are trimmed, so that all fit. Busy groups get what idle ones leave."""
    left_bytes = share_bytes
    for place, size_bytes in enumerate(sorted(sizes_bytes)):
        even_bytes = left_bytes // (len(sizes_bytes) - place)
        if size_bytes > even_bytes:
            return max(HISTORY_BYTES_MIN, even_bytes)
        left_bytes -= size_bytes
    return share_bytes
