"""``Monitor`` polls a running cluster for ``top`` and ``ui``, as cheaply as it can.

It requests ``/status`` at every poll and the other routes every second or two, on connections that it keeps open. It
never waits long for a node: a node's last reply is reused for a short time, and a paused node is not queried at all.
That is why it does not use ``observe.survey_nodes``, which waits for the slowest node and caches nothing.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Protocol

from dkv.protocol.top import TopSample
from dkv_harness.cluster.access import applications, security
from dkv_harness.cluster.access.exchange import ANONYMOUS
from dkv_harness.cluster.access.observe import process_of
from dkv_harness.cluster.configuration.roster import NODES_MAX
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.supervision.control import ask
from dkv_harness.cluster.verbs.partitions import faults_in
from dkv_harness.errors import HarnessError
from dkv_harness.live.clients import ClientSampler
from dkv_harness.live.dashboard import Dashboard
from dkv_harness.live.poller import STATUS_AGE_MAX_S, Poller
from dkv_harness.live.polls import Poll
from dkv_harness.live.services import ServiceSampler
from dkv_harness.live.timeline import Timeline
from dkv_harness.survey.status import NodeStatus
from dkv_harness.survey.survey import Survey, survey_of

POLL_S = 0.5
ELECTION_POLL_S = 0.05
ELECTION_POLLING_MAX_S = 5.0
"""How long the monitor keeps polling at a higher frequency while the cluster has no leader.

It polls every ELECTION_POLL_S, to measure the time without a leader precisely. After this limit it returns to the usual
interval, POLL_S.
"""
WAIT_S = 0.3
"""How long a poll waits for the slowest node. The first poll waits for all of them."""
REAP_S = 0.01
"""The delay between the exit of a node's process and the next poll.

It gives the supervisor time to collect the exit code, so that the poll can report it.
"""
SHOW_S = 1.0
"""The interval at which the live views are refreshed while nothing changes in the cluster."""


class OtherSystem(Protocol):
    """The interface that ``Monitor`` needs from a cluster of a system other than dkv."""

    @property
    def elects_by_majority(self) -> bool | None: ...

    def status(self, name: str) -> NodeStatus | None: ...


Adapted = Callable[[RunDir], OtherSystem | None]
"""A function that takes a run directory, and returns an interface to its cluster if that is not a dkv cluster.

For a dkv cluster it returns None.
"""


class Monitor:
    """Polls the cluster of a run directory. Call ``close`` at the end.

    With ``lists_clients``, the nodes are also asked for samples of their clients' requests.
    """

    def __init__(self, run_dir: RunDir, adapter: Adapted = lambda _: None, *, lists_clients: bool = False) -> None:
        self._sampler = ClientSampler() if lists_clients else None
        self._services = ServiceSampler()
        self._run_dir = run_dir
        self._adapter = adapter
        self._other: OtherSystem | None = None
        self._credentials = ANONYMOUS
        self._pollers: dict[str, Poller] = {}
        self._process_ended = asyncio.Event()
        self._ends: dict[str, float] = {}
        self._pool = ThreadPoolExecutor(NODES_MAX)
        self._timeout_s: float | None = None  # The first poll has no older answers to fall back on, so it waits.
        # Added to monotonic times, so that a step of the wall clock does no harm.
        self._epoch_s = time.time() - time.monotonic()

    async def poll(self) -> Poll:
        """Poll the cluster. If no cluster runs, the result has no members.

        A poll in which this process hung is repeated, because its replies are so old that every node would look silent.
        """
        began_s = self._now_s()
        poll = await self._poll_once()
        return poll if poll.at_s - began_s < STATUS_AGE_MAX_S else await self._poll_once()

    async def _poll_once(self) -> Poll:
        loop = asyncio.get_running_loop()
        try:
            facts = await loop.run_in_executor(self._pool, ask, self._run_dir, "state")
        except HarnessError:
            self._keep_pollers(())
            return Poll(self._now_s(), Survey(()))
        nodes = facts["nodes"]
        self._keep_pollers(nodes)
        processes = Survey(tuple(map(process_of, nodes)))
        pollers = [self._pollers[name] for name in processes.running]
        now_s = self._now_s()  # One time for all nodes, so that they read their counters in the same poll.
        if answers := [answer for poller in pollers if (answer := poller.ask(self._pool, now_s)) is not None]:
            await asyncio.wait(answers, timeout=self._timeout_s)
            self._timeout_s = WAIT_S
        return self._composed(facts, processes)

    async def rest(self, pause_s: float) -> None:
        """Wait until the next poll is due, or until a node's process ends, so that a failover is seen at once."""
        with suppress(TimeoutError):
            await asyncio.wait_for(self._process_ended.wait(), pause_s)
            await asyncio.sleep(REAP_S)
        self._process_ended.clear()

    def close(self) -> None:
        """Close the connections. A thread that still waits for a node ends at its timeout."""
        self._keep_pollers(())
        self._pool.shutdown(wait=False, cancel_futures=True)

    def _now_s(self) -> float:
        return self._epoch_s + time.monotonic()

    def _on_process_end(self, name: str) -> None:
        self._ends[name] = self._now_s()
        self._process_ended.set()

    def _keep_pollers(self, nodes: Iterable[dict[str, Any]]) -> None:
        """Create and close pollers so that there is exactly one for each of ``nodes``.

        A poller caches one node's replies. A restarted node gets a new poller, because the cached replies of its old
        process are no longer valid.
        """
        kept = {}
        for node in nodes:
            poller = self._pollers.pop(node["name"], None)
            if poller is None or poller.pid != node["pid"]:
                if poller is not None:
                    poller.close()
                self._credentials = security.credentials(self._run_dir)
                self._other = self._adapter(self._run_dir)
                ask_status = self._other.status if self._other else None
                poller = Poller(node, partial(self._on_process_end, node["name"]), self._credentials, ask_status)
            kept[node["name"]] = poller
        for poller in self._pollers.values():
            poller.close()
        self._pollers = kept

    def _composed(self, facts: dict[str, Any], processes: Survey) -> Poll:
        now_s = self._now_s()
        pollers = {name: self._pollers[name] for name in processes.running}
        answers = {name: poller.answers(now_s) for name, poller in pollers.items()}
        states = {name: poller.faults for name, poller in pollers.items() if poller.faults}
        broken = faults_in(self._run_dir, facts["nodes"], states, applications.faults_in(facts))
        is_adapted = self._other is not None
        by_majority = self._other is not None and self._other.elects_by_majority
        survey = survey_of(
            processes.members, answers, broken.cuts, is_adapted=is_adapted, declares_majority=by_majority
        )
        return Poll(
            now_s,
            replace(survey, conditions=facts.get("conditions", ""), services=self._services.services(facts, now_s)),
            facts["pid"],
            meters={name: poller.meters for name, poller in pollers.items() if poller.meters is not None},
            broken=broken,
            ends=dict(self._ends),
            can_cut=bool(facts["nodes"]) and all(node["fault"] for node in facts["nodes"]),
            clients=self._clients(facts["nodes"], survey, now_s),
        )

    def _clients(self, nodes: Iterable[dict[str, Any]], survey: Survey, now_s: float) -> TopSample | None:
        if self._sampler is None or survey.is_adapted:
            return None
        addresses = [node["rest"] for node in nodes if node["name"] in survey.statuses]
        return self._sampler.latest(addresses, self._credentials, now_s)


async def dashboards(
    run_dir: RunDir, adapter: Adapted = lambda _: None, *, lists_clients: bool = False
) -> AsyncGenerator[Dashboard]:
    """Yield a dashboard every SHOW_S, and at once when something has happened. This never ends."""
    monitor = Monitor(run_dir, adapter, lists_clients=lists_clients)
    timeline = Timeline()
    shown: Dashboard | None = None
    try:
        while True:
            dashboard = timeline.see(await monitor.poll())
            if shown is None or _has_news(shown, dashboard) or dashboard.at_s - shown.at_s > SHOW_S - ELECTION_POLL_S:
                shown = dashboard
                yield dashboard
            await monitor.rest(ELECTION_POLL_S if _is_electing(dashboard) else POLL_S)
    finally:
        monitor.close()


def _is_electing(dashboard: Dashboard) -> bool:
    """Whether the cluster currently has no leader, and lost it less than ``ELECTION_POLLING_MAX_S`` ago."""
    return any(gap.open and gap.until_s - gap.since_s < ELECTION_POLLING_MAX_S for gap in dashboard.gaps[-1:])


def _has_news(shown: Dashboard, dashboard: Dashboard) -> bool:
    return shown.happenings[-1:] != dashboard.happenings[-1:] or shown.health != dashboard.health
