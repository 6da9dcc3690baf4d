"""Runs a *flood* (heavy background load) beside a run's clients and faults, and checks that it made progress."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import asdict, dataclass

from dkv_harness.cluster.cluster import Cluster
from dkv_harness.history.records import Check, Validity, declare_check
from dkv_harness.workloads.side_client import RunContext, SideClient

NAME = declare_check("the flood was served", "some of the flood's requests succeeded")


@dataclass(frozen=True)
class Flooding(SideClient):
    """Runs one *flood* (heavy background load) on a cluster. ``text`` specifies it, as in ``batches 256``."""

    cluster: Cluster
    text: str

    async def prepare(self, context: RunContext) -> None:
        await context.during_load.enter_async_context(self.running())

    async def finish(self, context: RunContext) -> list[Check]:
        return [self.check()]

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Flood the cluster during the block. Raises Refused if the flood does not start."""
        try:
            await asyncio.to_thread(self.cluster.flood, self.text)
            yield
        finally:
            await asyncio.to_thread(self.cluster.operator.end_floods)

    def check(self) -> Check:
        """Return the check of the background load.

        The result is unknown if the load's process died or completed nothing, since the run has then not tested what
        was asked for.
        """
        flood = self.cluster.operator.floods[-1]
        tally = flood.tally()
        trouble = flood.trouble()
        validity = Validity.UNKNOWN if trouble else Validity.VALID
        return Check(name=NAME, validity=validity, sentence=trouble or str(tally), detail=asdict(tally))
