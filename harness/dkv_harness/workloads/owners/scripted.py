"""``Scripted`` is the base of the workloads that check promises in sessions: ``Owners`` and ``Services``."""

import asyncio
import itertools
import math
import random
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import replace

from dkv.client import AsyncClient, Client
from dkv_harness.cluster.applications.links import Destination, Links, destinations
from dkv_harness.faults.catalog import KINDS
from dkv_harness.faults.fault import Family
from dkv_harness.faults.plan.plan import Plan
from dkv_harness.history.records import Check, Validity
from dkv_harness.interfaces import Ability
from dkv_harness.runtime.awake_clock import steady_s
from dkv_harness.systems.supervised.dkv import DkvSystem
from dkv_harness.workloads.owners.caller import Caller
from dkv_harness.workloads.owners.model.promises import Broken, Tally
from dkv_harness.workloads.owners.pace import Pace
from dkv_harness.workloads.owners.scripts.either_client import CLIENT_TIMEOUT_S, EitherClient
from dkv_harness.workloads.owners.scripts.script import PROXIED, Cast, Inconclusive
from dkv_harness.workloads.owners.session import Session, Shared
from dkv_harness.workloads.side_client import SideClient


class Scripted(SideClient):
    """Makes sessions with keys under ``prefix``, and keeps their first violation for the check ``name``.

    ``clock`` is the run's clock. ``clocks_right_until_s`` is the earliest time at which a fault may change a node's
    monotonic clock.
    """

    name: str
    prefix: str

    def __init__(
        self,
        system: DkvSystem,
        plan: Plan,
        clock: Callable[[], float],
        *,
        is_sharded: bool,
        clocks_right_until_s: float,
    ) -> None:
        self._system = system
        self._plan = plan
        self._run_clock = clock
        self._origin_s = steady_s()
        self._shared = Shared(
            caller=self._caller(system),
            clock=lambda: steady_s() - self._origin_s,
            tally=Tally(),
            report=self._report,
            pace=Pace(plan.rate),
            is_sharded=is_sharded,
            clocks_right_until_s=clocks_right_until_s,
            links_quick_until_s=_first_delay_s(plan),
        )
        self._violation: Check | None = None
        self._ended = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    @property
    def promises(self) -> dict[str, int]:
        """How often each of the workload's guarantees of dkv's manual was checked."""
        raise NotImplementedError

    def check(self) -> Check:
        raise NotImplementedError

    def online_checks(self) -> list[Check]:
        return [self.check()]

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)  # Their group raises what they have raised.
        self._shared.caller.close()

    def _start_clock(self) -> None:
        self._origin_s = steady_s() - self._run_clock()

    def _passed(self) -> Check:
        promises = self.promises
        unchecked = [promise for promise, count in promises.items() if not count]
        sentence = f"{len(promises) - len(unchecked)} of {len(promises)} promises were checked{self._inconclusive()}"
        if unchecked:
            sentence += f", but not: {'; '.join(unchecked)}"
        return Check(name=self.name, validity=Validity.VALID, sentence=sentence, detail=promises)

    def _inconclusive(self) -> str:
        """Return the end of a message that counts the inconclusive scripts by their reason, or "" if there are none."""
        counts = ", ".join(f"{reason} {count}" for reason, count in self.exercised().inconclusive.items())
        return counts and f" (inconclusive: {counts})"

    def _sessions(self, name: str) -> Iterator[Session]:
        """Yield sessions, each with a new key prefix, until the load ends or a violation is found."""
        for number in itertools.count(1):
            if self._ended.is_set() or self._violation is not None:
                return
            yield self._session(f"{name}-{number}")

    def _session(self, name: str) -> Session:
        return Session(self._shared, f"{self.prefix}{name}/", self._rng(name))

    def _caller(self, system: DkvSystem) -> Caller:
        return Caller(self._rng("caller"), system.addresses, replace(system.user, token=self._system.user.token))

    def _rng(self, name: str) -> random.Random:
        return random.Random(f"dkv-owners {self._plan.seed} {name}")

    def _report(self, broken: Broken, key: str, last_operations: list[str]) -> None:
        """Record a violation, unless one is already recorded.

        It gets the time of the faulty answer and not the current time. A check may run seconds later, because it waits
        for any write in progress.
        """
        if self._violation is None:
            age_s = self._shared.clock() - broken.evidence[-1].ended_s if broken.evidence else 0.0
            self._violation = Check(
                name=self.name,
                validity=Validity.INVALID,
                sentence=str(broken),
                key=key,
                time_s=self._run_clock() - age_s,
                last_operations=tuple(last_operations),
                detail={"promise": str(broken.promise)},
            )


@asynccontextmanager
async def cast_for(system: DkvSystem) -> AsyncIterator[Cast]:
    """Open the clients that one list of test scripts shares, and yield them as a ``Cast``."""
    addresses = [*system.addresses().values()]
    user = system.user

    def bearer_of(token: str) -> AsyncClient:
        return AsyncClient(addresses, CLIENT_TIMEOUT_S, token=token, ca=user.ca)

    def present_nodes() -> list[Destination]:
        roster = system.roster
        return destinations(roster, running=roster.names)  # A link finds out by itself that its node is down.

    @asynccontextmanager
    async def proxied(kind: type[Client | AsyncClient], node: str) -> AsyncIterator[tuple[EitherClient, Links]]:
        links = Links(PROXIED, system.run_dir, present_nodes)  # They carry too little to need the proxy's process.
        with closing(links):
            links.follow_nodes(present_nodes())
            if node not in links.addresses:  # It has just left.
                raise Inconclusive
            through = [links.addresses[name] for name in sorted(links.addresses, key=lambda name: name != node)]
            client = EitherClient(kind(through, CLIENT_TIMEOUT_S, token=user.token, ca=user.ca))
            try:
                yield client, links
            finally:
                await client.close()

    async with AsyncExitStack() as stack:
        admin = await stack.enter_async_context(system.session(system.nodes, CLIENT_TIMEOUT_S, as_admin=True))
        both = []
        for kind in (Client, AsyncClient):
            api = kind(addresses, CLIENT_TIMEOUT_S, session=True, spread_reads=True, token=user.token, ca=user.ca)
            both.append(EitherClient(api))
            stack.push_async_callback(both[-1].close)
        yield Cast(admin, both, bearer_of, proxied)


def _first_delay_s(plan: Plan) -> float:
    """Return the start time of the first planned fault that can delay messages, or infinity if there is none.

    Under such a fault, a node may keep receiving messages that are old. It then cannot tell that its data is stale,
    because it sees no gap in the messages.
    """
    starts_s = [math.inf]
    for fault in plan.faults:
        kind = KINDS[fault.kind]
        if Ability.SHAPE in kind.needs or kind.family in (Family.LINKS, Family.MESSAGES, Family.SLOW):
            starts_s.append(fault.start_s)
    return min(starts_s)
