"""Keeps a node's quota for the history of kept keys up to date."""

import logging
from collections.abc import Collection
from typing import Final

from dkv.runtime.clock import Clock
from dkv.sharding.local_group import LocalGroup
from dkv.store.group import GroupStore
from dkv.store.quota import estimate_bytes
from dkv.store.versions_quota import estimate_versions_bytes

log = logging.getLogger(__name__)

COUNT_PERIOD_S: Final = 1.0
"""How often the versions of each prefix are counted while memory is short. With 64 rules that takes some ms."""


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
        used_bytes = sum([estimate_versions_bytes(local.replica.machine) for local in self._groups])
        state_bytes = sum([estimate_bytes(local.replica.machine) for local in self._groups])
        versions.follow(used_bytes, quota.limit.size_bytes - state_bytes + used_bytes)
        has_changed = versions.is_full != was_full
        if versions.is_nearly_full and (has_changed or self._clock.now() >= self._count_at):
            self._count_at = self._clock.now() + COUNT_PERIOD_S
            versions.largest = self._largest()
        if has_changed and versions.is_full:
            log.warning("the history is full, so sets of kept keys are refused: %s", versions.describe())
        elif has_changed:
            log.warning("the history has room again")

    def _largest(self) -> str:
        counts = {prefix: self._count(prefix) for prefix in self._kept.retentions.prefixes}
        counts[""] = self._count("") - sum(counts.values())
        return max(counts, key=counts.__getitem__)

    def _count(self, prefix: str) -> int:
        return sum([local.replica.machine.count_versions(prefix) for local in self._groups])
