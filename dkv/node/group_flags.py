"""Applies ``--groups`` and ``--replicas``, by sharding the cluster or adding Raft groups to it.

Only the leader of Raft group 1 (the *home* group) applies the flags. That group stores the placement *table*, which
holds these settings and maps keys to groups.
"""

import asyncio
import logging
from typing import Final

from dkv.config import Config
from dkv.errors import DkvError
from dkv.placement.orders import SettingsOrder
from dkv.placement.table import PER_NODE, Groups, Table
from dkv.runtime.logs import Reminders
from dkv.sharding.wiring import Sharding

POLL_INTERVAL_S: Final = 0.1
WRITE_S: Final = 5.0

log = logging.getLogger(__name__)


def order_of(groups: Groups | None, replicas: int | None, table: Table) -> SettingsOrder | None:
    """Return the change of the sharding settings that ``--groups`` and ``--replicas`` require, or None.

    The flags never undo a change that an operator made later. Otherwise each new leader might change the cluster back.
    """
    if groups is None or groups == 1:
        return None
    if not table.version:
        return SettingsOrder(groups, replicas)
    if groups == PER_NODE or table.settings.groups == PER_NODE:
        return None
    return SettingsOrder(groups) if groups > max(len(table.groups), table.settings.groups) else None


async def apply_flags(config: Config, sharding: Sharding) -> None:
    """Apply ``--groups`` and ``--replicas`` to the cluster, whenever this node is the leader of Raft group 1.

    Returns once the cluster's sharding settings satisfy the flags, even if another node made the change.
    """
    routing = sharding.routing
    reminders = Reminders()
    while order_of(config.groups, config.replicas, routing.table) is not None:
        try:
            if routing.home.replica.leadership.can_serve_reads:
                await routing.confirm(routing.clock.now() + WRITE_S)
                if (order := order_of(config.groups, config.replicas, routing.table)) is not None:
                    await sharding.balancer.configure(order, routing.clock.now() + WRITE_S)
        except DkvError as error:
            if reminders.is_due(error.message, routing.clock.now()):
                log.warning("--groups cannot be applied yet, and will be retried: %s", error)
        await asyncio.sleep(POLL_INTERVAL_S)
