"""The quota on the memory that the history of kept keys takes (``dkv.kv.versions``).

Versions may take a share of the memory that the keys leave free. So when they reach their limit, other keys still have
room. Deletions and renewals are never refused, so they can take the versions beyond their limit. Such an excess must
not fill the store for other keys either (``excess_bytes``).

As with ``quota``, every node computes it, and only a leader enforces it.
"""

import shlex
from typing import Final

from dkv.errors import Busy, DkvError, NoSpace
from dkv.kv.commands import Command, Op, note_of
from dkv.kv.properties import GROWING
from dkv.kv.sharded.entries import prepared_by
from dkv.kv.state_machine import KeyValue
from dkv.kv.transactions import commands_in
from dkv.kv.versions.notes import retention_ms
from dkv.notation import quoted
from dkv.runtime.memory import format_size

SHARE: Final = 1 / 3
"""The part of the memory that keys and locks leave free which versions may take."""

WARNING_SHARE: Final = 0.7
"""The part of their limit from which versions are reported as a health problem, so that an operator can act in time."""

RESUME_SHARE: Final = 0.95
"""Kept keys can be set again once the versions fall below this part of their limit, so that the state does not flap."""

VERSION_OVERHEAD_BYTES: Final = 450
"""Python's overhead for a version, besides its encoded row. It includes the item in the index of expiries."""

RETRY_AFTER_S: Final = 0.2
"""A node clears away about 10,000 purged versions in this time."""


def estimate_versions_bytes(machine: KeyValue) -> int:
    return machine.versions_bytes + VERSION_OVERHEAD_BYTES * machine.versions_count


def estimate_purged_bytes(machine: KeyValue) -> int:
    """The part of the versions' memory that is purged, but not cleared away yet. It assumes versions of equal size."""
    count = machine.purged_count
    return estimate_versions_bytes(machine) * count // machine.versions_count if count else 0


def sets_kept_key(command: Command, machine: KeyValue) -> bool:
    """Whether the command may set or increment a kept key, and is not a retry of one that has run."""
    if command.op is Op.SHARD:
        return any(sets_kept_key(each, machine) for each in prepared_by(command))
    note = note_of(command)
    if note is None or machine.has_answered(command):
        return False
    parts = commands_in(command) if command.op is Op.TXN else (command,)
    return any(each.op in GROWING and retention_ms(note, each.key) for each in parts)


class VersionsQuota:
    """Tracks the versions' memory against their limit, as of the last update."""

    __slots__ = ("is_full", "largest", "limit_bytes", "purged_bytes", "used_bytes")

    def __init__(self) -> None:
        self.used_bytes = 0
        self.purged_bytes = 0
        """The memory of purged versions that are being cleared away. It is no part of ``used_bytes``."""
        self.limit_bytes = 0
        self.is_full = False
        self.largest = ""
        """The prefix with the most versions, whether it is still kept or not.

        It is up to date only while ``is_nearly_full``.
        """

    def follow(self, used_bytes: int, free_bytes: int, purged_bytes: int = 0) -> None:
        """Update the versions' memory. ``free_bytes`` is what the store would have left without any versions."""
        self.used_bytes = used_bytes
        self.purged_bytes = purged_bytes
        self.limit_bytes = max(0, int(SHARE * free_bytes))
        self.is_full = used_bytes > self.limit_bytes * (RESUME_SHARE if self.is_full else 1.0)

    def excess_bytes(self, store_limit_bytes: int) -> int:
        """The versions' memory that does not count against the store's limit: purged, or beyond their share."""
        return self.purged_bytes + max(0, self.used_bytes - int(SHARE * store_limit_bytes))

    @property
    def is_nearly_full(self) -> bool:
        return self.used_bytes > self.limit_bytes * WARNING_SHARE

    def describe(self) -> str:
        """A clause on the memory in use, and on the prefix with the most versions."""
        use = f"{format_size(self.used_bytes)} of the {format_size(self.limit_bytes)} that it may use"
        return f"it takes {use}, and {quoted(self.largest)} has the most versions"

    def refusal(self) -> DkvError:
        if self.purged_bytes:
            text = "The history of kept keys is full until a purge has ended. Nothing was changed; try again shortly."
            return Busy(text, retry_after_s=RETRY_AFTER_S)
        return NoSpace(
            f"The history of kept keys is full: {self.describe()}. Nothing was changed. To remove those versions, an "
            f"admin runs: dkv history purge {shlex.quote(self.largest)} --prefix",
            retryable=False,
        )
