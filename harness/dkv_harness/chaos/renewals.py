"""Renews the nodes' certificates during a run, and checks that the nodes have loaded the new ones."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from dkv_harness.faults.plan.plan import Plan
from dkv_harness.history.records import Check, Validity, declare_check
from dkv_harness.interfaces import Certificates
from dkv_harness.workloads.side_client import RunContext, SideClient

NAME = declare_check("certificates renewed", "within 30 s every node serves its newest certificate")
EVERY_S = 10.0
BOUND_S = 30.0
"""The time allowed for all nodes to load their new files, which they poll every few seconds."""
POLL_S = 0.2


@dataclass
class Renewals(SideClient):
    """Renews all certificates about every ``EVERY_S`` of a run, and at least twice. ``clock`` is the run's clock."""

    certificates: Certificates
    plan: Plan
    clock: Callable[[], float]
    count: int = 0

    async def run(self, context: RunContext) -> None:
        """Renew the certificates at even intervals.

        The last renewal comes after all faults. Otherwise a restart could load the new certificate, and hide that the
        running node failed to reload it.
        """
        times = max(2, round(self.plan.duration_s / EVERY_S))
        for number in range(1, times + 1):
            await asyncio.sleep(self.plan.duration_s * number / times - self.clock())
            await self.certificates.renew_certificates()
            self.count += 1

    async def finish(self, context: RunContext) -> list[Check]:
        return [await self.check()]

    async def check(self) -> Check:
        """Check that every node presents its newest certificate within ``BOUND_S``."""
        give_up = self.clock() + BOUND_S
        while behind := await self.certificates.with_old_certificates():
            if self.clock() > give_up:
                sentence = f"{', '.join(behind)} did not show the new certificate within {BOUND_S:g} s"
                return Check(name=NAME, validity=Validity.INVALID, sentence=sentence)
            await asyncio.sleep(POLL_S)
        return Check(name=NAME, validity=Validity.VALID, detail={"renewals": self.count})
