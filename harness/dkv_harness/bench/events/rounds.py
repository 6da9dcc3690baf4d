"""Runs a list of events, such as ``kill leader``, on each system in turn, and records each event's effect.

Each system gets a new cluster for each round, with its default timeouts. Faults are injected in the same way for all
systems: link faults in the kernel's network, and disk faults through FUSE. If any event in the list needs one of these
mechanisms, it is set up from the start. So its overhead is also part of the baseline, which is measured before the
first event (the *quiet window*).
"""

import shutil
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path

from dkv.notation import counted
from dkv_harness.bench.events import steady_load
from dkv_harness.bench.events.steady_load import Job, Via
from dkv_harness.bench.run import WITH_JIT
from dkv_harness.bench.runner import Runner, in_turn
from dkv_harness.bench.systems import lineup
from dkv_harness.bench.systems.dkv_nodes import DkvNodes
from dkv_harness.bench.systems.lineup import Programs
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.cluster.processes.builds import Build, this_build
from dkv_harness.errors import HarnessError, UsageError
from dkv_harness.experiment import event_driver, event_list
from dkv_harness.experiment.event_driver import EventDriver
from dkv_harness.experiment.event_list import Event
from dkv_harness.experiment.event_targets import cluster_of, uses_fuse
from dkv_harness.experiment.target import Target, adapted_target, dkv_target
from dkv_harness.faults.injectors.network_kernel import KernelNetwork
from dkv_harness.results import event_costs, event_table, late_failures, wording
from dkv_harness.results.event_result import EventResult
from dkv_harness.results.kept_events import kept_rows
from dkv_harness.results.measurements import EventList
from dkv_harness.results.wording import OURS
from dkv_harness.systems import registry
from dkv_harness.systems.adapter import Node
from dkv_harness.systems.supervised.adapted import AdaptedSystem
from dkv_harness.systems.supervised.dkv import DkvSystem

QUESTION = "What does each event cost the programs that use dkv and its peers?"
NODES = 3
ROUNDS = 3
WINDOW_S = 8
"""How long an event's effect is measured. It is several times the default election timeouts of dkv and etcd."""
HEALED_S = 4.0
"""The maximum measuring time after the events ``heal`` and ``resume``, which only need to show a node's return."""
WARM_S = 1.0
"""The duration of the warm-up load, which precedes the baseline measurement before the first event."""
JIT_WARM_S = 30.0
"""The warm-up time for a system on a JVM.

After only 10 s on a busy machine, a tenth of ZooKeeper's requests were still slow.
"""
START_S = 8.0
"""The estimated time to start a cluster, preload its keys, warm it up and stop it."""
SYSTEM_OF: Mapping[Via, str] = {
    Via.COMMON: OURS,
    Via.ASYNC_CLIENT: wording.ASYNC_CLIENT,
    Via.CLIENT: wording.CLIENT,
}
"""The system name under which this build of dkv is recorded, for each choice of client."""
CONNECTIONS_OF = {"zookeeper": "dkv_harness.systems.zookeeper:SyncReads"}
"""The adapters that send the load for certain systems, in place of those systems' usual adapters.

ZooKeeper's usual adapter sends a write before each read. The adapter here sends a sync instead, as real programs and
the other benchmarks do.
"""


def parse(text: str) -> tuple[Event, ...]:
    """Parse ``--events``. Raises UsageError."""
    try:
        events = event_list.parse_events(text)
        event_list.check_names(events, [f"n{number}" for number in range(1, NODES + 1)])
    except ValueError as error:
        raise UsageError(f"--events: {error}") from error
    return events


def chosen(clients: str, systems: Sequence[str]) -> tuple[str, ...]:
    """Return the systems to measure: dkv once for each client in ``--clients``, then the others. Raises UsageError.

    etcd appears only once, because its adapter speaks only JSON.
    """
    words = [word.strip() for word in clients.split(",") if word.strip() not in ("", "none")]
    if unknown := [word for word in words if word not in SYSTEM_OF]:
        raise UsageError(f"--clients: there is no {unknown[0]!r}: choose from {', '.join(Via)} and none")
    others = [wording.ETCD_JSON if system == wording.ETCD_GRPC else system for system in systems if system != OURS]
    if not words and not others:
        raise UsageError("nothing to measure: choose dkv's clients with --clients, or other systems with --against")
    return tuple(dict.fromkeys([*(SYSTEM_OF[Via(word)] for word in words), *others]))


def minutes(events: Sequence[Event], window_s: float, systems: int, rounds: int) -> float:
    """Estimate a run's duration in minutes, assuming that no event is skipped."""
    lengths_s = (
        min(window_s, HEALED_S) if event.is_instant_repair else window_s + event_driver.LEAD_S for event in events
    )
    windows_s = window_s + sum(lengths_s) + max(event.at_s or 0 for event in events)
    return systems * rounds * (START_S + windows_s) / 60


@dataclass(frozen=True)
class EventRounds:
    """Runs one list of events on several systems. ``title`` is the list as it was typed."""

    title: str
    events: Sequence[Event]
    window_s: float
    programs: Programs
    has_kernel: bool

    async def measure(self, runner: Runner, systems: Sequence[str], rounds: int) -> None:
        """Measure the rounds that the run does not have yet. If one system fails, the others still get their rounds."""
        has_fuse = uses_fuse(self.events)
        commands = tuple(map(str, self.events))
        listed = EventList(self.title, commands, self.window_s, self.has_kernel, has_fuse)
        planned = [(system, number) for number in range(1, rounds + 1) for system in in_turn(systems, number - 1)]
        left = [each for each in planned if (listed, *each) not in runner.files.taken_events]
        if len(left) < len(planned):
            runner.progress.say(
                f"skipping {len(planned) - len(left)} of {len(planned)} rounds, which this run has already measured"
            )
        with ExitStack() as stack:
            kernel = self.programs.hosts.kernel
            if kernel is None and self.has_kernel:
                kernel = KernelNetwork()
                stack.callback(kernel.close)
            for place, (system, number) in enumerate(left):
                what = f"{system}: events, round {number}"
                runner.progress.begin(what, 60 * minutes(self.events, self.window_s, len(left) - place, 1))
                async with runner.part(what):
                    costs = await self._round(runner, system, kernel, has_fuse)
                    runner.files.events(kept_rows(listed, system, number, costs, costs[0].window.from_s))
                    runner.progress.say("\n".join([what, *event_table.lines(costs, costs[0].window.from_s)]))
                    if missed := [cost.error for cost in costs if cost.error]:
                        raise HarnessError(f"{counted(len(missed), 'event')} did not happen: {missed[0]}")

    async def _round(
        self, runner: Runner, name: str, kernel: KernelNetwork | None, has_fuse: bool
    ) -> list[EventResult]:
        """Start a cluster, run the events under load, and stop it. Its directory is kept if something went wrong."""
        runner.files.nodes.mkdir(exist_ok=True)
        folder = Path(tempfile.mkdtemp(prefix=f"{name.replace(' ', '-')}-", dir=runner.files.nodes))
        target, configuration = self._target(name, RunDir(folder), kernel, has_fuse)
        runner.files.describe(f"{name}, {NODES} nodes", configuration)
        try:
            await target.system.start()
            async with steady_load.running(_job(name, target), lambda: _members(target)) as requests:
                driver = await self._drive(target, lambda line: runner.progress.say(f"{name}: {line}"))
        finally:
            if kernel is not None:
                await kernel.heal()
            await target.system.stop()
            RunDir(folder).mask_commands()
        if crashes := target.system.crashes():
            runner.remark(f"{name}: {'; '.join(crashes)}. Its logs are in {folder}")
        elif not any(window.error for window in driver.windows):
            shutil.rmtree(folder, ignore_errors=True)
        failures = Counter(request for request in requests if request.code)
        return late_failures.moved(event_costs.costs(requests, driver.windows), failures)

    def _target(
        self, name: str, run_dir: RunDir, kernel: KernelNetwork | None, has_fuse: bool
    ) -> tuple[Target, dict[str, str]]:
        """Create the cluster without starting it. Return it, and its version and durability for the manifest."""
        spec = ClusterSpec(
            nodes=NODES, fuse=has_fuse, port_offset=self.programs.port_offset, entry=self.programs.hosts.entry
        )
        if (build := self._build(name)) is None:
            adapter = lineup.adapter_of(name, self.programs)
            target = adapted_target(AdaptedSystem(adapter, run_dir, replace(spec, system=name), kernel=kernel), kernel)
            return target, {"version": adapter.version(), "durability": adapter.durability}
        system = DkvSystem(run_dir, replace(spec, node_command=build.command), kernel=kernel)
        system.operator.links = kernel or system.operator.ports  # The kernel delays dkv's packets as it does others'.
        return dkv_target(system), {"version": build.version, "durability": DkvNodes.durability}

    def _build(self, name: str) -> Build | None:
        if name in SYSTEM_OF.values():
            return this_build(self.programs.node_command)
        return next((build for build in self.programs.builds if build.name == name), None)

    async def _drive(self, target: Target, say: Callable[[str], None]) -> EventDriver:
        driver: EventDriver = EventDriver(
            self.events,
            cluster_of(target),
            lambda number: say(event_table.progress(driver.windows, number, driver.windows[0].from_s)),
            began_s=time.time(),
            window_s=self.window_s,
            healed_s=min(self.window_s, HEALED_S),
        )
        await driver.run()
        return driver


def _job(name: str, target: Target) -> Job:
    nodes = _members(target)
    warm_s = JIT_WARM_S if name in WITH_JIT else WARM_S
    if isinstance(target.system, AdaptedSystem):
        return Job(CONNECTIONS_OF.get(name, name), nodes, Via.COMMON, warm_s)
    return Job(registry.DKV, nodes, next((via for via in Via if SYSTEM_OF[via] == name), Via.COMMON), warm_s)


def _members(target: Target) -> Sequence[Node]:
    system = target.system
    if isinstance(system, AdaptedSystem):
        return system.layout
    assert isinstance(system, DkvSystem), "the system is neither dkv nor one with an adapter"
    addresses = {int(node.name.removeprefix("n")): node.rest.rpartition(":") for node in system.roster.nodes}
    return [Node(number, host, int(port)) for number, (host, _, port) in addresses.items()]
