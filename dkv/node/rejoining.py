"""Prepares a node to move its data out of the way and join a cluster as a new member.

This is needed if the data is damaged, or if the node has created a cluster of its own although an older cluster lists
it as a member. This module only records the plan on disk. The process then starts a new ``Node``, which carries the
plan out (``dkv.cluster.set_aside``).
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from datetime import UTC, datetime

from dkv.cluster import set_aside
from dkv.cluster.precedence import Ours
from dkv.cluster.set_aside import SetAside
from dkv.config import Config
from dkv.directory import recall_targets
from dkv.errors import StartupError
from dkv.node.founding import OlderClusterFinder
from dkv.node.join import RETRY_S
from dkv.node.mending import Permit
from dkv.node.status import Components
from dkv.protocol.addresses import Address, parse_address
from dkv.raft.contracts import Damaged
from dkv.runtime.clock import Clock
from dkv.runtime.files import Files
from dkv.store.store import Store

DRAIN_S = 1.0
"""How long to wait for accepted writes to commit before the node abandons its own cluster for an older one. Most writes
take milliseconds.
"""

DISK_RETRY_S = 5.0
"""The pause between two attempts to record on disk that this node is to set its data aside and rejoin."""

log = logging.getLogger(__name__)


class Rejoining:
    """Records in a node's data directory which cluster the node is to join, and what becomes of its data."""

    def __init__(self, config: Config, files: Files, clock: Clock, wall_ms: Callable[[], int]) -> None:
        self._config = config
        self._files = files
        self._clock = clock
        self._wall_ms = wall_ms

    def targets(self, given: Iterable[str]) -> tuple[Address, ...]:
        """Return the gossip addresses through which to rejoin, and save them in the data directory.

        These are the addresses in ``given``. If ``given`` is empty, the addresses saved by an earlier call are
        returned.
        """
        targets = recall_targets(self._config.data_dir / "join.json", list(given), self._files)
        return tuple(map(parse_address, targets))

    async def give_way(
        self, finder: OlderClusterFinder, components: Components, store: Store, *, new: bool
    ) -> str | None:
        """Wait until an older cluster is found that lists this node as a member, and prepare to join it.

        This closes ``store``, records the plan on disk, and returns the older cluster's id. It returns None instead
        once a second node has joined this node's own cluster.
        """
        me = components.directory.me
        membership = components.membership
        older = await finder.watch(lambda: Ours(me, components.cluster, membership.is_alone, new))
        if older is None:
            return None
        while not membership.give_way():  # A joiner is being admitted.
            if not membership.is_alone:
                return None
            await asyncio.sleep(RETRY_S)
        store.close("This node is a member of an older cluster, and joins it now.")
        await self._drain(components)
        plan = SetAside(
            node=me.name,
            cluster=components.cluster,
            elder=older.cluster,
            keys=sum(local.replica.machine.count for local in components.sharding.groups()),
            at=self._wall_text(),
        )
        await self._plan(plan, older.gossip)
        return older.cluster

    async def after_damage(self, permit: Permit, found: Damaged) -> None:
        """Record on disk that this damaged node must set its data aside and rejoin the same cluster with no data."""
        plan = SetAside(
            node=self._config.id,
            cluster=permit.cluster,
            elder=permit.cluster,
            keys=None,
            at=self._wall_text(),
            identity=permit.identity,
            damage=found.what,
        )
        await self._plan(plan, permit.gossip)

    async def _plan(self, plan: SetAside, targets: Iterable[str]) -> None:
        """Record that the next ``Node`` is to set the data aside and join ``targets``. Retries until it is written."""
        while True:
            try:
                self.targets(targets)
                set_aside.begin(self._config.data_dir, plan, self._files)
                return
            except (StartupError, OSError) as error:
                why = set_aside.with_room_advice(str(error), self._config.data_dir)
                log.warning("this node cannot join cluster %s yet, and takes no writes: %s", plan.elder, why)
                await asyncio.sleep(DISK_RETRY_S)

    async def _drain(self, components: Components) -> None:
        give_up = self._clock.now() + DRAIN_S
        stores = [local.store for local in components.sharding.groups()]
        while any(store.pending for store in stores) and self._clock.now() < give_up:  # noqa: ASYNC110 - once
            await asyncio.sleep(0.005)

    def _wall_text(self) -> str:
        return datetime.fromtimestamp(self._wall_ms() / 1000, UTC).isoformat(timespec="seconds")
