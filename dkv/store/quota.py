"""The quota on the state's memory: whether it is reached, and which commands would need more memory.

Every node holds every key, so the quota is the smallest limit of any member. Every node computes it for its status
page, but only the leader enforces it, by refusing writes before it appends them. The state machine must not enforce it,
because nodes with different limits would then end up with different states.
"""

from typing import Final, NamedTuple

from dkv.errors import NoSpace
from dkv.kv.commands import SYSTEM_PREFIX, Command, Op
from dkv.kv.locks import claimant
from dkv.kv.properties import GROWING
from dkv.kv.state_machine import KeyValue
from dkv.kv.transactions import commands_in
from dkv.runtime.memory import format_size
from dkv.store.versions_quota import VERSION_OVERHEAD_BYTES, VersionsQuota

KEY_OVERHEAD_BYTES: Final = 155
"""Python's overhead for a key, besides its encoded row. ``python -m tests.benchmarks.memory`` checks it."""

CLAIM_BYTES: Final = 500
"""The memory for each holder of a lock, and each waiter."""

RESUME_SHARE: Final = 0.95
"""A full store accepts sets again once its use falls below this fraction of the limit, so that it does not flap."""

OVERSHOOT_BYTES: Final = 4 * 1024 * 1024
"""The number of bytes by which the writes in flight may exceed the memory limit.

Without this allowance, a store just below its limit would accept only one write at a time, even if the writes only
replace values.
"""


class Limit(NamedTuple):
    """The ``--state-bytes-max`` of the member named ``node``."""

    size_bytes: int
    node: str


NO_LIMIT: Final = Limit(2**63, "")


def estimate_bytes(machine: KeyValue) -> int:
    """Estimate the memory of keys, values, locks, and the versions of kept keys.

    The log, the watches' history and the idempotency ids are left out. They have limits of their own, and deleting
    keys does not shrink them.
    """
    overhead_bytes = KEY_OVERHEAD_BYTES * machine.count + VERSION_OVERHEAD_BYTES * machine.versions_count
    return machine.size_bytes + overhead_bytes + CLAIM_BYTES * machine.locks.count


def grows(command: Command, machine: KeyValue) -> bool:
    """Whether the command may grow the state, so that a full store refuses it.

    Every set counts, because the value that it replaces may be gone by the time it is applied.
    """
    if command.key.startswith(SYSTEM_PREFIX) or (command.id and machine.has_answered(command)):
        return False
    if command.op is Op.TXN:
        return any(grows(each, machine) for each in commands_in(command))
    if command.op is Op.LOCK:  # Holders and waiters ask again to keep what they have.
        lock = machine.locks.get(command.key, machine.clock_ms)
        return lock is None or claimant(command) not in [claim.id for claim in (lock.holder, *lock.waiting)]
    return command.op in GROWING


class Quota:
    """Tracks the state's memory use against the limit, as of the last update.

    ``room_bytes`` is how much the writes in flight may still add. ``versions`` is the quota for the part of the
    memory that holds the history of kept keys.
    """

    __slots__ = ("is_full", "limit", "room_bytes", "used_bytes", "versions")

    def __init__(self) -> None:
        self.versions = VersionsQuota()
        self.limit = NO_LIMIT
        self.is_full = False
        self.follow(0, NO_LIMIT)

    def follow(self, used_bytes: int, limit: Limit) -> None:
        """Update the memory use and the limit, and decide whether the store is full.

        A full store normally accepts writes again only below ``RESUME_SHARE`` of the limit. If the limit has just been
        raised, it is enough that the use is below the limit.
        """
        share = RESUME_SHARE if self.is_full and limit.size_bytes <= self.limit.size_bytes else 1
        self.used_bytes = used_bytes
        self.limit = limit
        counted_bytes = used_bytes - self.versions.excess_bytes(limit.size_bytes)
        self.is_full = counted_bytes >= limit.size_bytes * share
        self.room_bytes = 0 if self.is_full else limit.size_bytes - counted_bytes + OVERSHOOT_BYTES

    def refusal(self) -> NoSpace:
        """Return the error for a write to a full store.

        It is not retryable, because somebody has to free space first, and the client should learn that at once.
        """
        limit_bytes, node = self.limit
        of_kept_keys = " Deleting a kept key frees nothing until dkv history purge." if self.versions.used_bytes else ""
        return NoSpace(
            f"The store is full: it takes {format_size(self.used_bytes)} of memory, and {node} allows "
            f"{format_size(limit_bytes)}. Nothing was changed. Delete keys until it is below "
            f"{format_size(int(limit_bytes * RESUME_SHARE))}, or raise --state-bytes-max.{of_kept_keys}",
            retryable=False,
        )
