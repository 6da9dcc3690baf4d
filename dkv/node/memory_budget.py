"""Divides the memory that a node's keys do not use among its other components, for all Raft groups together.

This module does no I/O. A node is assumed to have three times as much memory as its *quota*, ``state_bytes_max``. The
state is counted twice. A follower needs the *second copy* to load a snapshot. A leader uses that memory for the
*catch-up*: the log that it keeps for such a follower. The remaining memory is *spare*, and each component gets a
*share* of it, in bytes. A share can only lower a component's own limit.

A node of 1 GiB has a quota of 341 MiB. Ignoring idempotency ids and unsent replies, it divides its memory as follows.
Each line gives the MiB for an empty store, and then for a full one.

- ``keys``: 0 and 341.
- ``spare``: 896 and 213. This is 1,024, minus 128 for the process, minus twice the keys.
- ``history``: 112 and 32. This is an eighth of the spare memory, and at least 32.
- ``scans``: 112 and 32, by the same rule.
- ``bodies`` of requests: 32 and 32. This is always what a full node can afford.
- ``log``: 64 and 117. This is the rest of the spare memory, up to the size of the keys plus 64.
- ``catch_up``: 576 and 228. This is the spare memory that the log leaves, plus two thirds of the second copy.
"""

from collections.abc import Sequence
from typing import Final

import msgspec

from dkv.api.admission.limits import Limits
from dkv.config import STATE_SHARE
from dkv.raft.options import CHECKPOINT_LAG_MAX, LOG_SHARE

MIB: Final = 1024 * 1024

PROCESS_BYTES: Final = 128 * MIB
"""The memory set aside for the interpreter, the libraries, the peer links' buffers and the cache of scanned rows."""

PART_BYTES_MIN: Final = 32 * MIB
"""The minimum memory budget of each component of a node.

It holds two request bodies of the maximum size, or the change history of 16 log entries of the maximum size.
"""

USUAL_LOG_BYTES: Final = 64 * MIB
"""The memory that the Raft log may take when the state is small and the settings are the defaults.

It is also the minimum budget for the log entries that a leader keeps for a follower that is catching up. With a smaller
budget, the leader could keep no log for that follower.
"""

HISTORY_BYTES_MIN: Final = 4 * MIB
"""The size below which a group's change history is never trimmed, however many groups there are.

It holds one full history segment that ends with a log entry of the maximum size.
"""

LOG_FRACTION_MIN: Final = LOG_SHARE / 2
"""The minimum size that the Raft log may reach before a checkpoint is due, as a fraction of the state's size.

It is half the usual fraction, so even when memory is low, checkpoints are at most twice as frequent as usual.
"""

CATCH_UP_FRACTION: Final = 2 / 3
"""The memory for the log entries that a leader keeps for a lagging follower, as a fraction of the state's size.

Each node reserves memory for a second copy of the state, which it needs only to load a snapshot as a follower. A leader
uses this part of that reserve for the log entries. The rest holds the data written during a checkpoint.
"""

BORROWED_FRACTION: Final = 0.9
"""How much of the memory reserved for lagging followers the ordinary Raft log may borrow while no follower lags.

The fraction is below 1, so that the whole log still fits into the reserve if a follower then needs it.
"""

AMPLE_FACTOR: Final = 2.5
"""Memory counts as plentiful if the spare memory is at least this many times the size of the state.

During a checkpoint at normal speed, the log and the replaced values take up to 1.75 times the state's size. The node's
other components need the rest.
"""

WAITING_QUOTA_BYTES: Final = 1536 * MIB
"""The memory quota at or above which a node allows the maximum number of queued uploads (``api.admission.bulk``).

That many queued uploads need 460 MB of buffers. A node with a smaller quota allows proportionally fewer.
"""

WAITING_FRACTION_MIN: Final = 0.25
"""The lower bound on how many uploads a node with little memory lets wait, as a fraction of the normal limit.

At this bound, 128 uploads can still wait with their bodies unread. That is as many as one client sends to 16 Raft
groups.
"""


class Budget(msgspec.Struct, frozen=True):
    """The memory budgets, in bytes, of those components of a node whose memory use can be reduced."""

    log_bytes: int
    catch_up_bytes: int
    history_bytes: int
    scans_bytes: int
    bodies_bytes: int

    def log_fraction(self, state_bytes: int, overhead: float = 1.0, *, may_borrow: bool = False) -> float:
        """Return the size of the log at which a checkpoint is due, as a fraction of the state's size.

        ``overhead`` is the memory that one byte of the log takes. With ``may_borrow``, the log may also use memory
        reserved for followers that are catching up. Pass it only while no follower needs that memory.
        """
        room_bytes = self.log_bytes
        if may_borrow:
            room_bytes = max(room_bytes, int(BORROWED_FRACTION * self.catch_up_bytes))
        longest_log_bytes = room_bytes / overhead
        due_bytes = longest_log_bytes / (1 + CHECKPOINT_LAG_MAX)  # Some nodes begin their checkpoints that much later.
        fraction = due_bytes / max(1, state_bytes)
        return max(LOG_FRACTION_MIN, min(LOG_SHARE, fraction))


def divide(quota_bytes: int, keys_bytes: int, ids_bytes: int, replies_bytes: int = 0) -> Budget:
    """Divide a node's memory among its components, given its quota.

    The other arguments give the memory that cannot be reduced: keys, idempotency ids and unsent replies.
    """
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
    """Return whether memory is so tight that checkpoints must be written faster than usual.

    ``state_bytes`` is the size of the keys plus that of the idempotency ids.
    """
    return _spare_bytes(quota_bytes, state_bytes) < AMPLE_FACTOR * state_bytes


def bodies_bytes_max(quota_bytes: int) -> int:
    """Return the memory budget for the bodies of requests in progress.

    It is always computed as if the store were full, because the memory of an admitted body cannot be reclaimed.
    """
    fitting_bytes = _spare_bytes(quota_bytes, quota_bytes) // 8
    return max(PART_BYTES_MIN, min(Limits().in_flight_body_bytes_max, fitting_bytes))


def waiting_fraction(quota_bytes: int) -> float:
    """Return the factor by which the limit on waiting uploads is scaled down for a node with this memory quota.

    An upload is a request with a large body. The limit does not apply to other requests.
    """
    return max(WAITING_FRACTION_MIN, min(1.0, quota_bytes / WAITING_QUOTA_BYTES))


def memory_bytes(quota_bytes: int) -> int:
    """Return the total memory that a node is assumed to have, given its quota for the state's size."""
    return round(quota_bytes / STATE_SHARE)


def _spare_bytes(quota_bytes: int, state_bytes: int) -> int:
    return memory_bytes(quota_bytes) - 2 * state_bytes - PROCESS_BYTES


def history_bytes_max(sizes_bytes: Sequence[int], share_bytes: int) -> int:
    """Return the size to which the groups' change histories are trimmed, so that together they fit into
    ``share_bytes``.

    Memory that the short histories do not use goes to the long ones. For example, with sizes of 2, 20 and 64 MiB and a
    budget of 32 MiB, the first is not trimmed, and the other two get 15 MiB each.
    """
    left_bytes = share_bytes
    for place, size_bytes in enumerate(sorted(sizes_bytes)):
        even_bytes = left_bytes // (len(sizes_bytes) - place)
        if size_bytes > even_bytes:
            return max(HISTORY_BYTES_MIN, even_bytes)
        left_bytes -= size_bytes
    return share_bytes
