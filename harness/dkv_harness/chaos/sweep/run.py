"""A ``Sweep`` is the experiment of ``dkv-harness sweep``: one crash after the other, while random clients work.

A violation ends the sweep, and the nodes' data is left as it was at that moment.
"""

import random
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from msgspec.structs import replace

from dkv_harness.chaos.sweep import findings
from dkv_harness.chaos.sweep.crash import CrashInjector
from dkv_harness.chaos.sweep.findings import Crash, Finding
from dkv_harness.errors import Refused
from dkv_harness.experiment.experiment import Experiment
from dkv_harness.history.records import FaultRecord, Phase, Validity, Verdict
from dkv_harness.workloads.random_clients import RandomClients

READ_S = 0.5
"""The timeout of one read at a node that was just restarted. A read that times out is repeated."""
SHARES = {"write": 0.55, "read": 0.3, "cas": 0.15}
PAUSE_S = 0.012
"""Each client's pause between two operations. SHARES has the fraction of each kind of operation.

With this pause the clients make a few hundred operations per second, which leaves a core for starting nodes.
"""
TIMEOUTS_S = (0.4, 1.0, 2.0)
"""The clients' timeouts. Some clients give up long before an election is over, and some wait until it ends."""


class Sweep:
    """Runs a sweep's crashes one after the other.

    ``elect(leader, target)`` asks a leader to transfer its leadership. ``tell`` is called with the outcome of each
    crash.
    """

    def __init__(
        self,
        experiment: Experiment,
        crashes: Sequence[Crash],
        elect: Callable[[str, str], Awaitable[None]],
        tell: Callable[[Finding], None],
    ) -> None:
        self._experiment = experiment
        self._crashes = crashes
        self._tell = tell
        self.findings: list[Finding] = []
        poll = partial(experiment.observer.poll, digests=False)
        self._injector = CrashInjector(experiment.world, experiment.node_reads(READ_S), poll, elect)

    async def run(self) -> Verdict:
        """Start the cluster, run all crashes and return the verdict. Raises HarnessError if it does not start."""
        experiment = self._experiment
        async with experiment.running():
            async with experiment.observing():
                await experiment.run_workload(self._crash_all())
                if (current := self._injector.current) is not None and current not in self.findings:
                    self._note(replace(current, ended_s=experiment.clock(), why="a violation ended the sweep"))
                await experiment.finish()
            return experiment.verdict(findings.checks(self.findings, len(self._crashes)))

    async def _crash_all(self) -> None:
        experiment = self._experiment
        system = self._experiment.target.system
        clients = RandomClients(experiment.recorder, experiment.known, system.client, self._key, SHARES, PAUSE_S)
        async with clients.running(TIMEOUTS_S):
            for number, crash in enumerate(self._crashes, 1):
                if not await self._injector.wait_healthy():
                    return  # The final checks find out why the cluster is unhealthy, and judge that.
                try:
                    self._note(await self._injector.inject(number, crash))
                except Refused:  # A node that was to be sent a fault is not running.
                    if not system.crashes():
                        raise
                if system.crashes() or self.findings[-1].validity is Validity.INVALID:
                    experiment.note_violation()
                    return

    def _key(self, _: int, rng: random.Random) -> str:
        current = self._injector.current
        return rng.choice(findings.keys_of(current.number if current else 0))

    def _note(self, finding: Finding) -> None:
        """Store a crash's outcome, record it so that the report draws it like a fault, and show it to the user."""
        self.findings.append(finding)
        for phase, fired in ((Phase.INJECT, None), (Phase.PROBE, finding.died_s is not None), (Phase.HEAL, None)):
            record = FaultRecord(
                fault=finding.number,
                kind=f"{finding.crash.how} at {finding.crash.point}",
                phase=phase,
                began_s=finding.began_s,
                ended_s=finding.ended_s if phase is Phase.HEAL else finding.began_s,
                nodes=(finding.node,),
                fired=fired,
                detail=finding.why,
            )
            self._experiment.record_fault(record)
        self._tell(finding)
