"""``IdlePhase`` checks that keys expire in a cluster to which nobody writes.

Keys expire by dkv's replicated clock, which advances with every write and otherwise by a timer. So under load, a
stopped timer goes unnoticed. Such timers tend to stop when a node's Raft role changes. To test that, the phase may also
depose the leader while a key is about to expire, and then make the same node the leader again. It may also
restart all nodes, which must not stop that timer, cost a key any of its TTL, or start its TTL again.
"""

import asyncio
import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

from dkv.client import AsyncClient, DkvError, Set
from dkv.client.waits import is_outage
from dkv_harness.errors import HarnessError
from dkv_harness.experiment import assumptions, checks
from dkv_harness.experiment.experiment import Experiment
from dkv_harness.experiment.nemesis import Nemesis
from dkv_harness.faults.fault import Fault
from dkv_harness.faults.kinds.membership import retry_refused
from dkv_harness.faults.kinds.process import KillAll
from dkv_harness.faults.plan.plan import IDLE_FAULTS
from dkv_harness.history.records import Check, Phase, Validity, declare_check
from dkv_harness.runtime.awake_clock import steady_s
from dkv_harness.systems.supervised.dkv import DkvSystem
from dkv_harness.workloads.key_log import KeyLog
from dkv_harness.workloads.owners.model.lifetime import NEW_LEADER_S, ROUNDING_S, Lifetime
from dkv_harness.workloads.side_client import Exercised, RunContext, SideClient
from dkv_harness.workloads.unexpected import Errors

NAME = declare_check("expiry while idle", "a key expires within about 10 s although nobody writes")
TTL_S = 0.6
STAGGERED_TTLS_S = (0.3, 0.6, 0.9, 1.2, 1.5)
"""The times to live of the keys that are written before the leader is isolated.

They are staggered so that one key expires while the isolated node still leads, even if the fault is injected late.
"""
FAULT_S = 2.0
"""How long the leader is isolated, which is long enough for it to step down."""
GRACE_S = 4.0
"""The extra time by which a key may expire late, in addition to what ``Lifetime`` allows.

A key expires only when the cluster commits a log entry. The check sees only that reads succeed, and reads can succeed
while commits are still stalled.
"""
WAIT_S_MAX = 20.0
"""The maximum wait for a key to expire. After this time, the check gives up on that key without a verdict.

The limit is reached only if reads are slow or fail.
"""
POLL_S = 0.1
LASTING_KEY = "idle/lasting"
LASTING_TTL_S = 120.0
"""The TTL of a key that outlasts a restart of all nodes, even on a slow machine."""
AGE_S = 3.0
"""That key's age at the restart. If its TTL began again, it would gain more than two changes of leader explain."""
RESTART_S_MAX = 60.0
"""The longest wait for restarted nodes. If they are still unhealthy then, the run's later checks say so."""
LEADERLESS_S = 0.6
"""How long a TTL keeps running without a leader, according to the manual."""


@dataclass(frozen=True)
class Reading:
    """The TTL that a strong read found the lasting key to have left. It is 0 if the key is gone.

    ``answered_s`` is of ``steady_s``, which unlike the run's clock goes on while the testbed is suspended, as TTLs do.
    """

    left_s: float
    answered_s: float


def allowed_left_s(set_s: float, before: Reading, after: Reading, down_s: float, terms: int) -> tuple[float, float]:
    """Return the least and the most TTL that the manual allows ``after`` all nodes were down for ``down_s``.

    The key's write was sent at ``set_s``, and its TTL must have paused while the nodes were down. It may have paused
    for all the time since ``before``, since a slow machine can leave the cluster without a leader. So it can only have
    grown by what the changes of leader add, of which there was at most one in each of the new ``terms``.
    """
    paused_s = max(down_s - LEADERLESS_S, 0.0)
    least_s = LASTING_TTL_S - (after.answered_s - set_s) + paused_s
    most_s = min(before.left_s, LASTING_TTL_S) + terms * NEW_LEADER_S
    return least_s - ROUNDING_S, most_s + ROUNDING_S


class IdlePhase(SideClient):
    """Checks that keys expire in a cluster that gets no writes.

    It runs after the run's final reads. In the list of side clients, it must come after all those that still write at
    that stage.
    """

    def __init__(self, system: DkvSystem, experiment: Experiment) -> None:
        self._system = system
        self._experiment = experiment
        self._expired = 0
        self._restarts = 0
        self._log = KeyLog(NAME, experiment.clock)
        self._errors = Errors("idle phase", self._report)
        self._violation: Check | None = None

    async def after_reads(self, context: RunContext) -> None:
        context.announce("checking expiry in the idle cluster")
        experiment = self._experiment
        leader = experiment.world.survey.claimant
        first_number = max((fault.number for fault in experiment.plan.faults), default=0) + 1
        async with self._system.session(self._system.nodes) as client:
            for number, kind in enumerate(experiment.plan.mix[IDLE_FAULTS], first_number):
                if kind == KillAll.name:
                    await self._restart_all(client, number)
                    continue
                with self._trying():
                    ttls_s = {f"idle/{ttl_s}": ttl_s for ttl_s in STAGGERED_TTLS_S}
                    with self._log.sending({key: _setting(ttl_s) for key, ttl_s in ttls_s.items()}):
                        await client.batch([Set(key, "", ttl=ttl_s) for key, ttl_s in ttls_s.items()])
                    await self._inject(number, kind, leader)
                    await self._await_expiry(client, f"idle/{TTL_S}")
                try:
                    await retry_refused(experiment.world, partial(self._system.transfer, leader))
                except HarnessError:
                    self._errors.count("no transfer")
            with self._trying():
                await self._set(client, "idle/last", TTL_S)
                await self._await_expiry(client, "idle/last")

    async def finish(self, context: RunContext) -> list[Check]:
        if self._violation is not None:
            return [self._violation]
        if not self._expired:
            return [checks.not_applicable(NAME, "requests to the idle cluster were too slow, or failed")]
        return [Check(name=NAME, validity=Validity.VALID, detail={"keys": self._expired, "restarts": self._restarts})]

    def exercised(self) -> Exercised:
        return Exercised(inconclusive=self._errors.counts)

    @contextmanager
    def _trying(self) -> Iterator[None]:
        """Go on after an error in the block. An outage is counted too, since it costs the run a check."""
        try:
            yield
        except DkvError as error:
            if is_outage(error):
                self._errors.count("outage")
            self._errors.judge(error)

    async def _set(self, client: AsyncClient, key: str, ttl_s: float) -> None:
        with self._log.sending({key: _setting(ttl_s)}):
            await client.set(key, "", ttl=ttl_s)

    async def _restart_all(self, client: AsyncClient, number: int) -> None:
        """Check that a TTL pauses while all nodes are down, and that it goes on from there afterwards."""
        set_s = steady_s()
        with self._trying():
            await self._set(client, LASTING_KEY, LASTING_TTL_S)
            await asyncio.sleep(AGE_S)
            first_term = await self._term()
            before = await self._read_lasting(client)
            await self._set(client, "idle/brief", TTL_S)
            await self._inject(number, KillAll.name, "all")
            await self._wait_healthy()
            await self._await_expiry(client, "idle/brief")
            after = await self._read_lasting(client)
            self._judge_restart(set_s, before, after, self._down_s(number), await self._term() - first_term)
        give_up_s = self._experiment.clock() + WAIT_S_MAX
        while self._experiment.clock() < give_up_s:  # A key with a TTL would keep the Raft log growing.
            with self._errors.judging(), self._log.sending({LASTING_KEY: "delete"}):
                await client.delete(LASTING_KEY)
                return
            await asyncio.sleep(POLL_S)

    async def _wait_healthy(self) -> None:
        experiment = self._experiment
        give_up_s = experiment.clock() + RESTART_S_MAX
        while experiment.clock() < give_up_s:
            await experiment.world.poll()
            if assumptions.healthy(NAME, experiment.world.survey).held:
                return
            await asyncio.sleep(POLL_S)

    def _down_s(self, number: int) -> float:
        """Return how long the fault of this number has certainly kept all nodes down."""
        records = {record.phase: record for record in self._experiment.faults if record.fault == number}
        killed = records.get(Phase.INJECT)
        healed = records.get(Phase.HEAL)
        if killed is None or healed is None or set(killed.nodes) != set(self._system.nodes):
            return 0.0
        return healed.began_s - killed.ended_s

    async def _term(self) -> int:
        """Return the highest term of any node, or 0 if none answers. Each change of leader raises it."""
        await self._experiment.world.poll()
        return self._experiment.world.survey.term

    async def _read_lasting(self, client: AsyncClient) -> Reading:
        with self._log.sending({LASTING_KEY: "get"}) as outcomes:
            row = await client.get_row(LASTING_KEY, "strong", meta=True)
            left_s = 0.0 if row is None else math.inf if row.ttl is None else row.ttl
            outcomes[LASTING_KEY] = "absent" if row is None else f"{left_s:.1f} s left"
        return Reading(left_s, steady_s())

    def _judge_restart(self, set_s: float, before: Reading, after: Reading, down_s: float, terms: int) -> None:
        if down_s <= LEADERLESS_S or terms < 1:  # The fault has failed, or no node has told its new term.
            self._errors.count("no restart seen")
            return
        self._restarts += 1
        least_s, most_s = allowed_left_s(set_s, before, after, down_s, terms)
        if not least_s <= after.left_s <= most_s:
            self._report(
                f"key {LASTING_KEY!r} got a TTL of {LASTING_TTL_S:g} s {after.answered_s - set_s:.1f} s ago, and had "
                f"{before.left_s:.1f} s left before all nodes were down for {down_s:.1f} s and the term rose by "
                f"{terms}; it must have {least_s:.1f} to {most_s:.1f} s left, but has {after.left_s:.1f} s",
                LASTING_KEY,
            )

    async def _inject(self, number: int, kind: str, node: str) -> None:
        experiment = self._experiment
        fault = Fault(number=number, kind=kind, start_s=experiment.clock(), duration_s=FAULT_S, targets=(node,))
        await Nemesis(experiment.world, experiment.plan.seed, experiment.clock, experiment.record_fault).run([fault])

    async def _await_expiry(self, client: AsyncClient, key: str) -> None:
        if self._violation is not None:
            return
        clock = self._experiment.clock
        began_s = clock()
        lifetime = Lifetime(TTL_S + GRACE_S, began_s, clocks_right_until_s=math.inf)
        while (sent_s := clock()) < began_s + WAIT_S_MAX:
            with self._log.sending({key: "get"}) as outcomes:
                is_gone = await client.get(key) is None
                outcomes[key] = "absent" if is_gone else "exists"
            if is_gone:
                self._expired += 1
                return
            if lifetime.note_alive(sent_s, clock()) and lifetime.most_left_s < 0:
                await self._report_overdue(key, began_s)
                return
            await asyncio.sleep(POLL_S)
        self._errors.count("too slow")

    async def _report_overdue(self, key: str, began_s: float) -> None:
        waited_s = self._experiment.clock() - began_s
        world = self._experiment.world
        await world.poll()
        sentence = (
            f"key {key!r} has a TTL of {TTL_S:g} s, but still exists after {waited_s:.1f} s without writes; "
            f"the leader is {world.survey.claimant or 'unknown'}"
        )
        self._report(sentence, key, began_s)

    def _report(self, sentence: str, key: str | None = None, time_s: float | None = None) -> None:
        self._violation = self._violation or self._log.violation(sentence, key, time_s)


def _setting(ttl_s: float) -> str:
    return f"set with a TTL of {ttl_s:g} s"
