"""Makes ``/readyz`` fail on a newly joined node until every Raft group can survive the loss of one host.

``dkv.placement.redundancy`` decides when that is the case. Invariant: this wait happens only once, so it never makes a
node unready that is already serving.
"""

import asyncio
import logging
from typing import Final

from dkv.placement.redundancy import RepairProgress, groups_at_risk
from dkv.placement.reports import NodeReport
from dkv.raft.contracts import NodeId
from dkv.sharding.reconciler import Report
from dkv.sharding.status import table_of
from dkv.sharding.tasks import outcomes, successes
from dkv.sharding.wiring import Sharding

POLL_INTERVAL_S: Final = 0.25

REPORT_TIMEOUT_S: Final = 3.0
"""The timeout for a peer's ``NodeReport``. It equals the time for which a link may be silent before it is closed.

It is this long because on a slow link a report waits behind the data that is being moved.
"""

DETECTION_S: Final = 40.0
"""The time that gossip may need to declare a dead voter failed.

After that, the cluster waits for a configured delay before it removes the dead voter. A newly joined node that waits
for the cluster to become redundant allows for both periods, before it concludes that no progress is being made.
"""

log = logging.getLogger(__name__)


class FirstReadiness:
    """Keeps a newly joined node unready until the cluster can survive the loss of one host.

    ``waiting_for`` is the reason that ``/readyz`` shows. It is empty once ``run`` has returned.
    """

    def __init__(self, sharding: Sharding, size: int, remove_surplus_after_s: float) -> None:
        self._startup = sharding.startup
        self._routing = sharding.routing
        self._clock = sharding.routing.clock
        self._size = size
        self._stall_timeout_s = remove_surplus_after_s + DETECTION_S
        self.waiting_for = "this new node has not yet checked that the cluster can lose a host"

    async def run(self) -> None:
        while self._startup.check():  # noqa: ASYNC110 - only during the start
            await asyncio.sleep(POLL_INTERVAL_S)
        progress = RepairProgress(self._clock.now())
        while True:
            reports = await self._reports()
            groups = groups_at_risk(table_of(self._routing), reports, self._size)
            if not groups:
                break
            risk = f"group{'s' * (len(groups) > 1)} {', '.join(map(str, groups))} cannot lose a host"
            progress.observe(reports, self._clock.now())
            if self._clock.now() - progress.last_at > self._stall_timeout_s:
                text = "no progress for %g s, so this node turns ready although %s. Stop no node, and run dkv status"
                log.warning(text, self._stall_timeout_s, risk)
                break
            self._publish(f"{risk} yet: this new node waits until replaced voters are removed and replicas have moved")
            await asyncio.sleep(POLL_INTERVAL_S)
        self.waiting_for = ""

    async def _reports(self) -> dict[NodeId, NodeReport]:
        ask = self._routing.rpc.ask
        voters = self._routing.home.replica.voters
        deadline = self._clock.now() + REPORT_TIMEOUT_S
        return successes(await outcomes({node: ask(node, Report(), NodeReport, deadline) for node in voters}))

    def _publish(self, waiting_for: str) -> None:
        if waiting_for != self.waiting_for:
            self.waiting_for = waiting_for
            log.info("%s", waiting_for)
