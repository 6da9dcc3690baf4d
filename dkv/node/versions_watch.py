"""Keeps a node's quota for the history of kept keys up to date."""

import logging
from collections.abc import Collection, Sequence
from typing import Final

from dkv.kv.commands import VERSION_PREFIX
from dkv.kv.state_machine import KeyValue
from dkv.kv.structs import Query
from dkv.kv.versions import names
from dkv.runtime.clock import Clock
from dkv.sharding.local_group import LocalGroup
from dkv.store.group import GroupStore
from dkv.store.quota import estimate_bytes
from dkv.store.versions_quota import estimate_purged_bytes, estimate_versions_bytes

log = logging.getLogger(__name__)

COUNT_PERIOD_S: Final = 1.0
"""How often the versions of each prefix are counted while memory is short. With 64 rules that takes some ms."""

FOLDERS_MAX: Final = 128
"""How many folders of a group are examined for versions without a rule. That is twice the most rules."""


class VersionsWatch:
    """Updates ``quota.versions`` of the ``home`` group's store, which all ``groups`` of the node share.

    The Raft host calls ``follow`` before ``MemoryWatch.follow``, which uses its result.
    """

    def __init__(self, home: GroupStore, groups: Collection[LocalGroup], clock: Clock) -> None:
        self._quota = home.quota
        self._kept = home.kept
        self._groups = groups
        self._clock = clock
        self._count_at = float("-inf")

    def follow(self) -> None:
        quota = self._quota
        versions = quota.versions
        was_full = versions.is_full
        was_purging = versions.purged_bytes > 0
        used_bytes = state_bytes = purged_bytes = 0
        for local in self._groups:
            machine = local.replica.machine
            used_bytes += estimate_versions_bytes(machine)
            state_bytes += estimate_bytes(machine)
            purged_bytes += estimate_purged_bytes(machine)
        versions.follow(used_bytes - purged_bytes, quota.limit.size_bytes - state_bytes + used_bytes, purged_bytes)
        has_changed = versions.is_full != was_full
        has_purged = was_purging and not purged_bytes
        if versions.is_nearly_full and (has_changed or has_purged or self._clock.now() >= self._count_at):
            self._count_at = self._clock.now() + COUNT_PERIOD_S
            machines = [local.replica.machine for local in self._groups]
            versions.largest = largest_prefix(machines, self._kept.retentions.prefixes) or versions.largest
        if has_changed and versions.is_full:
            log.warning("the history is full, so sets of kept keys are refused: %s", versions.describe())
        elif has_changed:
            log.warning("the history has room again")


def largest_prefix(machines: Sequence[KeyValue], kept: Sequence[str]) -> str:
    """Return the prefix with the most versions: one of ``kept``, or a folder whose rule has ended."""

    def count(prefix: str) -> int:
        return sum([machine.count_versions(prefix) for machine in machines])

    counts = {prefix: count(prefix) for prefix in kept}
    if count("") - sum(counts.values()) > max(counts.values(), default=0):
        for machine in machines:
            counts |= {folder: count(folder) for folder in _folders(machine, kept) if folder not in counts}
    return max(counts, key=counts.__getitem__, default="")


def _folders(machine: KeyValue, kept: Sequence[str]) -> list[str]:
    """Return prefixes that have versions, and do not overlap. Each is found by one step over the one before."""
    folders: list[str] = []
    after = ""
    for _ in range(FOLDERS_MAX):
        page = machine.page(Query(VERSION_PREFIX, after, 1, True, of_versions=True))
        if not page.rows:
            break
        key = names.key_in(page.rows[0][0])
        folder = _folder_of(key, kept)
        if folder:
            folders.append(folder)
        after = f"{names.under(folder) if folder else names.stem_of(key)}~"  # No name has a later character there.
    return folders


def _folder_of(key: str, kept: Sequence[str]) -> str:
    """Return the key's kept prefix, or else its shortest prefix whose purge would spare all kept ones, or "".

    An ended rule is not remembered. It was probably for a folder, so a prefix that ends in a separator is preferred.
    """
    start = 1
    for prefix in kept:
        if key.startswith(prefix):
            return prefix
        while start <= len(key) and prefix.startswith(key[:start]):
            start += 1
    if start > len(key):
        return ""
    ends = [place + 1 for place in (key.find("/", start - 1), key.find(":", start - 1)) if place >= 0]
    return key[: min(ends, default=start)]
