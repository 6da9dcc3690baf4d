"""Divides the memory that a node's keys leave among its other parts, for all groups together. Does no I/O.

A node is taken to have three times its *quota*, ``state_bytes_max``. Its state counts twice: a follower needs the
second copy to load a snapshot, and a leader uses that room for the log that it keeps for such a follower. The rest is
*spare*, and each part gets a *share* of it, in bytes. A share only lowers a part's own limit.

A node of 1 GiB has a quota of 341 MiB. Without ids and unsent replies, it divides its memory so, in MiB::

                empty   full
    keys            0    341
    spare         896    213    1,024, less 128 for the process, less twice the keys
    history       112     32    an eighth of the spare, and at least 32
    scans         112     32    the same
    bodies         32     32    always what a full node can afford
    log            64    117    the rest of the spare, up to the keys' size and 64
    catch_up      576    228    what the log leaves, and two thirds of the second copy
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

LOG_FRACTION_MIN: Final = LOG_SHARE / 2
"""The log may always grow to this fraction of the state, so checkpoints come at most twice as often as usual."""

CATCH_UP_FRACTION: Final = 2 / 3
"""The fraction of the second copy that is for the catch-up. The rest holds what is written during a checkpoint."""

BORROWED_FRACTION: Final = 0.9
"""The fraction of the catch-up's share that the log may borrow. Such a log can still be kept whole for a follower."""

AMPLE_FACTOR: Final = 2.5
"""Memory is ample if the spare is this many times the state. During a checkpoint at the usual pace, the log and the
replaced values take up to 1.75 times the state, and the other parts need the rest.
"""

WAITING_QUOTA_BYTES: Final = 1536 * MIB
"""From this quota on, a node can afford the 460 MB of buffers in full queues of uploads (``api.admission.bulk``)."""

WAITING_FRACTION_MIN: Final = 0.25
"""The smallest node still lets 128 uploads wait unread, which is what one client sends to 16 groups."""


class Budget(msgspec.Struct, frozen=True):
    """The shares of the parts that can shrink."""

    log_bytes: int
    catch_up_bytes: int
    history_bytes: int
    scans_bytes: int
    bodies_bytes: int

    def log_fraction(self, state_bytes: int, overhead: float = 1.0, *, may_borrow: bool = False) -> float:
        """Return the size of the log at which a checkpoint is due, as a fraction of the state's size.

        ``overhead`` is the memory that one byte of the log takes. The log ``may_borrow`` the share of the catch-up
        while no follower needs it.
        """
        room_bytes = self.log_bytes
        if may_borrow:
            room_bytes = max(room_bytes, int(BORROWED_FRACTION * self.catch_up_bytes))
        longest_log_bytes = room_bytes / overhead
        due_bytes = longest_log_bytes / (1 + CHECKPOINT_LAG_MAX)  # Some nodes begin their checkpoints that much later.
        fraction = due_bytes / max(1, state_bytes)
        return max(LOG_FRACTION_MIN, min(LOG_SHARE, fraction))


def divide(quota_bytes: int, keys_bytes: int, ids_bytes: int, replies_bytes: int = 0) -> Budget:
    """Return the shares at a node with this quota. Keys, idempotency ids and unsent replies cannot be trimmed."""
    spare_bytes = _spare_bytes(quota_bytes, keys_bytes + ids_bytes) - replies_bytes
    history_bytes = max(PART_BYTES_MIN, spare_bytes // 8)
    scans_bytes = max(PART_BYTES_MIN, spare_bytes // 8)
    bodies_bytes = bodies_bytes_max(quota_bytes)
    rest_bytes = max(PART_BYTES_MIN, spare_bytes - history_bytes - scans_bytes - bodies_bytes)
    log_bytes = min(rest_bytes, keys_bytes + USUAL_LOG_BYTES)
    unused_bytes = rest_bytes - log_bytes
    of_second_copy_bytes = int(CATCH_UP_FRACTION * keys_bytes)
    catch_up_bytes = max(USUAL_LOG_BYTES, unused_bytes + of_second_copy_bytes)
    return Budget(log_bytes, catch_up_bytes, history_bytes, scans_bytes, bodies_bytes)


def is_short(quota_bytes: int, state_bytes: int) -> bool:
    """Whether checkpoints must hurry, because memory is not ample. ``state_bytes`` is keys and ids together."""
    return _spare_bytes(quota_bytes, state_bytes) < AMPLE_FACTOR * state_bytes


def bodies_bytes_max(quota_bytes: int) -> int:
    """The share of requests' bodies. It is that of a full store, since an admitted body cannot be taken back."""
    fitting_bytes = _spare_bytes(quota_bytes, quota_bytes) // 8
    return max(PART_BYTES_MIN, min(Limits().in_flight_body_bytes_max, fitting_bytes))


def waiting_fraction(quota_bytes: int) -> float:
    """The fraction of the usual number of uploads that may wait. Requests without a large body are not concerned."""
    return max(WAITING_FRACTION_MIN, min(1.0, quota_bytes / WAITING_QUOTA_BYTES))


def memory_bytes(quota_bytes: int) -> int:
    """The memory that a node with this quota is taken to have."""
    return round(quota_bytes / STATE_SHARE)


def _spare_bytes(quota_bytes: int, state_bytes: int) -> int:
    return memory_bytes(quota_bytes) - 2 * state_bytes - PROCESS_BYTES


def history_bytes_max(sizes_bytes: Sequence[int], share_bytes: int) -> int:
    """The size to which the longest histories are trimmed, so that all fit. Busy groups get what idle ones leave.

    With sizes of 2, 20 and 64 MiB and a share of 32, the first stays whole, and the others get 15 each.
    """
    left_bytes = share_bytes
    for place, size_bytes in enumerate(sorted(sizes_bytes)):
        even_bytes = left_bytes // (len(sizes_bytes) - place)
        if size_bytes > even_bytes:
            return max(HISTORY_BYTES_MIN, even_bytes)
        left_bytes -= size_bytes
    return share_bytes
