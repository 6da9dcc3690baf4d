"""In an unsharded cluster, moves the leadership away from a node that has a broken link to a running peer.

In a sharded cluster the balancer does this, and this module applies the same rule. The balancer itself cannot be used,
because it needs a placement table, and writing one would shard the cluster.

The leader asks its peers for reports only while some link is suspected to be broken.
"""

import asyncio
import logging

from dkv.directory import name_in
from dkv.errors import DkvError
from dkv.leadership.link_monitor import LinkMonitor
from dkv.placement.replicas import urgent_transfer
from dkv.placement.table import unsharded
from dkv.runtime.clock import NEVER
from dkv.sharding import balancer, reconciler
from dkv.sharding.wiring import Sharding
from dkv.slots import HOME

log = logging.getLogger(__name__)


async def avoid_cut_links(sharding: Sharding, links: LinkMonitor) -> None:
    """Keep moving the leadership away from broken links between nodes. Returns once the cluster is sharded."""
    routing = sharding.routing
    retry_at = -NEVER
    while not routing.table.version:
        if routing.home.replica.leadership.can_serve_reads and (links.has_doubts or sharding.balancer.unstable):
            try:
                report = await sharding.balancer.cluster_report()
                shift = urgent_transfer(unsharded(report.members, routing.me), report)
                now = routing.clock.now()
                if shift is not None and now >= retry_at:
                    log.warning("moving the leadership to %s, because %s", name_in(shift.target or ""), shift.reason)
                    retry_at = now + balancer.TRANSFER_PAUSE_S  # This stays if the transfer fails.
                    await sharding.host.transfer(HOME, shift.target, now + reconciler.STEP_S)
                    retry_at = now
            except DkvError as error:
                log.info("could not transfer leadership to work around a broken link between nodes: %s", error)
        await asyncio.sleep(balancer.POLL_INTERVAL_S)
