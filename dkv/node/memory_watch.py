"""Keeps a node's memory quota up to date.

The quota tracks the size of the node's state, and the memory limits that all members announce through gossip.
"""

import logging
from collections.abc import Collection
from typing import Final

from dkv.cluster.discovery import Gossip, sightings
from dkv.directory import Directory
from dkv.runtime.clock import Clock
from dkv.runtime.memory import format_size
from dkv.sharding.local_group import LocalGroup
from dkv.store.quota import Limit, Quota, estimate_bytes

log = logging.getLogger(__name__)

LIMITS_PERIOD_S: Final = 1.0
"""How often the members' memory limits are read from their gossip tags.

The limits change only when a node starts or leaves.
"""


class MemoryWatch:
    """Updates ``quota`` with the memory in use and the smallest limit of any member.

    ``own_bytes`` is this node's limit. The Raft host calls ``follow`` after it has applied entries, and periodically.
    """

    def __init__(
        self,
        quota: Quota,
        groups: Collection[LocalGroup],
        directory: Directory,
        gossip: Gossip,
        clock: Clock,
        own_bytes: int,
    ) -> None:
        self._quota = quota
        self._groups = groups
        self._clock = clock
        self._directory = directory
        self._gossip = gossip
        self._own = self._limit = Limit(own_bytes, directory.me.name)
        self._due = float("-inf")
        quota.follow(0, self._own)

    def follow(self) -> None:
        if (now := self._clock.now()) >= self._due:
            self._limit = self._smallest_limit()
            self._due = now + LIMITS_PERIOD_S
        quota = self._quota
        was_full = self._quota.is_full
        quota.follow(sum([estimate_bytes(local.replica.machine) for local in self._groups]), self._limit)
        if quota.is_full != was_full:
            news = "is full, so sets are refused" if quota.is_full else "has room again"
            sizes = map(format_size, (quota.used_bytes, quota.limit.size_bytes))
            log.warning(
                "the store %s: it uses %s of the %s memory quota set by node %s", news, *sizes, quota.limit.node
            )

    def _smallest_limit(self) -> Limit:
        """Return the smallest memory limit of any member.

        Members that are down are included, because the state must still fit into their memory when they return.
        """
        members = {member.identity for member in self._directory.members()}
        limits = [
            Limit(seen.state_bytes_max, seen.member.name)
            for seen in sightings(self._gossip.members())
            if seen.state_bytes_max and seen.member.identity in members
        ]
        return min([self._own, *limits])
