"""``Supervised`` is the base class for systems whose nodes are real processes, started and signalled by a supervisor.

The functions of ``dkv_harness.cluster`` block, so all calls that wait run in threads.

Invariant: the thread that calls ``_launch`` must outlive the system. When that thread ends, the kernel kills the
supervisor, and with it every node.
"""

import asyncio
import math
import random
import signal
import subprocess
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from typing import Any

from dkv_harness.cluster import crashes, startup
from dkv_harness.cluster.access.fault_ports import Unreached
from dkv_harness.cluster.access.links import Broken
from dkv_harness.cluster.access.observe import process_of
from dkv_harness.cluster.configuration.ports import Held
from dkv_harness.cluster.configuration.roster import Place, Roster
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.cluster.crashes import Armed, Exits, Life, Sign
from dkv_harness.cluster.operator import Operator
from dkv_harness.cluster.supervision.control import ANSWER_S, ask
from dkv_harness.errors import HarnessError, Refused
from dkv_harness.faults.disk.mounts import LOG, Mount
from dkv_harness.faults.disk.operations import Loss
from dkv_harness.interfaces import Link, Shape
from dkv_harness.runtime.masking import masked
from dkv_harness.survey.survey import Member, State, Survey

END_GRACE_S = 2.0
"""How long a node may take to stop at the end of a run. It is short, because the node is no longer needed."""
LOG_BYTES_MAX = 256 << 20
"""How much of a node's log is searched for crashes. A run of an hour writes some megabytes."""


class OperatedNetwork:
    """An ``interfaces.Network`` that applies its changes, such as cut links, through the cluster's operator object."""

    def __init__(self, operator: Operator) -> None:
        self._operator = operator
        self._thread: ThreadPoolExecutor | None = None

    @property
    def name(self) -> str:
        return self._operator.links.name

    async def set_links(
        self, verb: str, names: Sequence[str], cuts: frozenset[Link], shapes: Mapping[Link, Shape]
    ) -> None:
        change = partial(self._operator.set_links, verb, names) if verb else self._operator.links.set_links
        if self._thread is None:
            self._thread = ThreadPoolExecutor(1, "links")  # One, so that no change overtakes one that was cancelled.
        with suppress(Unreached):  # Other faults have stopped all nodes, which are told again when they start.
            await asyncio.wrap_future(self._thread.submit(change, Broken(cuts, shapes)))

    async def end_thread(self) -> None:
        """Shut down the thread that applies network changes. The next change starts a new thread.

        If the thread stayed alive, a later test that imports Locust would hang in gevent.
        """
        thread, self._thread = self._thread, None
        if thread is not None:
            await asyncio.to_thread(thread.shutdown)

    async def passes(self, links: Sequence[Link]) -> Mapping[Link, bool | None]:
        return await asyncio.to_thread(self._operator.links.passes, links)


class Supervised:
    """Controls the processes of a cluster in ``run_dir``, which must be new, and finds their crashes.

    ``sign`` recognizes log lines that show a crash, and ``exits`` says which exits are not crashes. If ``spec`` has
    ``fuse``, each node's data directory is on the testbed's file system, which simulates faults.
    """

    disk_exits: Mapping[str, str] = dict.fromkeys(("io_error", "full"), crashes.DISK_ERRORS)
    """The disk faults that may legitimately make a node exit.

    Each fault maps to the reason that is passed to ``arm``, so that such an exit is not reported as a crash.
    """

    def __init__(self, run_dir: RunDir, spec: ClusterSpec, sign: Sign, exits: Exits = crashes.DKV_EXITS) -> None:
        self.run_dir = run_dir
        self.spec = spec
        self.operator = Operator(run_dir)
        self.network = OperatedNetwork(self.operator)
        self.writeback_s = spec.writeback_s or math.inf
        self._mounts: dict[str, Mount] = {}
        self.operator.disks = self._mounts
        self._sign = sign
        self._exits = exits
        self._supervisor: subprocess.Popen[bytes] | None = None
        self._facts: dict[str, dict[str, Any]] = {}
        self._armed: list[Armed] = []
        self._written_off: set[str] = set()
        self._on_files = asyncio.Lock()
        """Held while a data directory is changed or nodes are started, so that no process starts during a change."""

    @property
    def nodes(self) -> tuple[str, ...]:
        """The names of the current members, running or not."""
        return tuple(self._facts)

    def facts(self, name: str) -> dict[str, Any]:
        """Return the node's addresses, process id and exit code, as the supervisor last reported them."""
        return self._facts[name]

    async def stop(self) -> None:
        """End every process that was started. It is not an error if a process is already gone."""
        supervisor, self._supervisor = self._supervisor, None
        if supervisor is not None or self._mounts:
            await asyncio.to_thread(self._end, supervisor)
        await self.network.end_thread()

    async def kill(self, names: Sequence[str]) -> None:
        """Send SIGKILL to all these nodes at once, and return when they have exited."""
        await asyncio.to_thread(self.operator.signal, names, signal.SIGKILL)

    async def terminate(self, names: Sequence[str]) -> None:
        """Stop these nodes with SIGTERM, as an operator would, and with SIGKILL after a grace period."""
        await asyncio.to_thread(self.operator.stop, names)

    async def launch(self, names: Sequence[str]) -> None:
        """Restart the stopped nodes among ``names``, with their existing data.

        It waits for any old process that is still exiting, but not for the new processes to serve.
        """
        async with self._on_files:
            await self._start(names)

    async def pause(self, names: Sequence[str]) -> None:
        """Send SIGSTOP, and wait until the nodes are paused. A node in the middle of an fsync takes a little longer."""
        await asyncio.to_thread(self.operator.pause, names)

    async def resume(self, names: Sequence[str]) -> None:
        """Send SIGCONT to these nodes."""
        await asyncio.to_thread(self.operator.signal, names, signal.SIGCONT)

    async def throttle(self, names: Sequence[str], share: float) -> None:
        """Let these nodes run for only the fraction ``share`` of the time. A share of 1 ends the throttling."""
        await asyncio.to_thread(self.operator.throttle, names, share)

    async def throttled_s(self) -> Mapping[str, float]:
        return {node["name"]: node["throttled_s"] for node in await self.refresh() if node["slow_cpu_share"] < 1}

    async def set_disk(self, name: str, faults: Mapping[str, Any], *, by_hook: bool = False) -> None:
        """Set a node's disk faults to exactly ``faults``.

        ``arm`` is called first, so that an exit which these faults cause does not count as a crash.
        """
        for key, by in self.disk_exits.items():
            if faults.get(key):
                self.arm(name, by)
        await asyncio.to_thread(self.operator.set_disks, [name], faults, by_hook=by_hook)

    async def write_off(self, names: Sequence[str]) -> None:
        """Treat these nodes as lost for good: they no longer count as members, even if they are started again."""
        self._written_off.update(names)
        await self.refresh()

    def arm(self, name: str, by: str) -> None:
        """Mark the node ``name`` as allowed to exit from now on because of the fault ``by``. Such an exit is not
        reported as a crash.

        ``crashes.Armed`` lists the possible values of ``by``.
        """
        log = self.run_dir.log(name)
        self._armed.append(Armed(name, log.stat().st_size if log.exists() else 0, by))

    def crashes(self) -> Sequence[str]:
        """Return a message for every node that exited by itself, or logged a failed assertion, a panic or a traceback.

        Raises Refused if one of the testbed's own FUSE disks has failed. The node on that disk would otherwise be
        blamed for the testbed's failure.
        """
        for name, mount in [*self._mounts.items()]:
            if failure := mount.failure:
                raise Refused(
                    f"the testbed's file system under {name} has failed, so there is no verdict on the nodes: "
                    f"{failure} (see {self.run_dir.data(name).with_name(LOG)})"
                )
        return [masked(sentence) for _, sentence in self._crashed()]

    def crash_offsets(self) -> dict[str, int]:
        """Return the size of each node's log at its first crash, by names such as ``n1/stderr.log``."""
        lives = [life for life, _ in reversed(self._crashed()) if life.asked != "kill"]
        return {f"{life.node}/{self.run_dir.log(life.node).name}": life.end for life in lives if life.end is not None}

    def _crashed(self) -> list[tuple[Life, str]]:
        log = self.run_dir.supervisor_log
        over = crashes.lives(log.read_text(errors="replace")) if log.exists() else []
        names = {*self.nodes, *self._written_off, *(life.node for life in over)}
        logs = {name: self._log(name) for name in names}
        return [
            (life, sentence)
            for life in crashes.with_the_living(over, sorted(names))
            for sentence in crashes.sentences(life, logs[life.node], self._armed, self._sign, self._exits)
        ]

    # ---- faults.world.Disks

    async def disk_effects(self, name: str) -> int:
        return await asyncio.to_thread(self._mounts[name].effects)

    async def cut_power(self, names: Sequence[str], tearing: random.Random | None) -> Mapping[str, Loss]:
        seeds = {name: tearing.getrandbits(64) if tearing else None for name in names}
        async with self._on_files:
            return await asyncio.to_thread(self.operator.cut_power, seeds, self.writeback_s)

    async def flush_disks(self) -> None:
        for name in [*self._mounts]:
            await self._flush_disk(name)

    async def heal_disks(self) -> None:
        await asyncio.to_thread(self.operator.set_disks, [*self._mounts], {})

    def _on_disk(self, number: int, place: Place) -> Place:
        """Return ``place`` with the command prefixes of ``spec`` and of the node's FUSE disk appended. Raises
        Refused.
        """
        place = Place(place.host, (*place.entry, *self.spec.entry))
        if not self.spec.fuse:
            return place
        if (name := f"n{number}") not in self._mounts:
            self._mounts[name] = Mount(self.run_dir.data(name))
        return Place(place.host, (*place.entry, *self._mounts[name].entry))

    async def _start(self, names: Sequence[str]) -> None:
        await asyncio.to_thread(self.operator.start, names)

    async def _require_stopped(self, name: str) -> None:
        """Prepare for changing a node's files from outside: raise Refused unless it is stopped, and flush its disk."""
        await self.refresh()
        if name not in self._facts or self._facts[name]["running"]:
            raise Refused("the node's files cannot be changed, because it is running again, or is no longer a member")
        await self._flush_disk(name)

    async def _flush_disk(self, name: str) -> None:
        """Flush the node's FUSE disk before its files are changed directly.

        The disk keeps a record of unflushed changes, which would no longer match the files afterwards.
        """
        if name in self._mounts:
            await asyncio.to_thread(self._mounts[name].flush_all)

    async def _exited_on_damage(self, name: str) -> bool:
        """Whether the node has exited by itself after a start on damaged files."""
        await self.refresh()
        if (facts := self._facts.get(name)) is None or facts["running"] or facts["asked"] != "start":
            return False
        return crashes.is_damaged(Life(name, facts["log_start"]), self._armed)

    def _log(self, name: str) -> bytes:
        try:
            with self.run_dir.log(name).open("rb") as file:
                return file.read(LOG_BYTES_MAX)
        except FileNotFoundError:
            return b""

    def _fresh(self) -> None:
        if self.run_dir.load() is not None:
            raise Refused(f"{self.run_dir.path} holds a cluster already, and a run needs an empty directory")

    def _launch(self, roster: Roster, held: Held) -> None:
        """Save the roster and start its supervisor, which dies with this thread. It inherits the ports in ``held``."""
        with closing(held):
            self.run_dir.save(roster)
            self._supervisor = startup.launch(self.run_dir, held, attached=True)

    async def _serving(self, wait: Callable[[subprocess.Popen[bytes]], None]) -> None:
        """Run ``wait``, which blocks until the cluster serves. Stop all processes on a HarnessError or cancellation."""
        assert self._supervisor is not None, "the supervisor was awaited before it was launched"
        try:
            await asyncio.to_thread(wait, self._supervisor)
            await self.refresh()
        except HarnessError, asyncio.CancelledError:
            await self.stop()
            raise

    async def refresh(self) -> list[dict[str, Any]]:
        """Fetch and return the supervisor's facts about each node. Raises Refused if the supervisor is gone."""
        facts = [node for node in (await self._ask("state"))["nodes"] if node["name"] not in self._written_off]
        self._facts = {node["name"]: node for node in facts}
        return facts

    async def _processes(self) -> Survey:
        """Return the cluster's status with only the state of each process, without querying the nodes.

        If the supervisor does not answer, all nodes are reported as dead.
        """
        try:
            return Survey(tuple(map(process_of, await self.refresh())))
        except HarnessError:
            return Survey(tuple(Member(name, node["rest"], State.DEAD) for name, node in self._facts.items()))

    async def _ask(self, verb: str, timeout_s: float = ANSWER_S, **arguments: Any) -> dict[str, Any]:
        return await asyncio.to_thread(ask, self.run_dir, verb, timeout_s, **arguments)

    def _end(self, supervisor: subprocess.Popen[bytes] | None) -> None:
        mounts = [*self._mounts.values()]
        self._mounts.clear()
        for mount in mounts:
            with suppress(HarnessError):
                mount.set_faults({})
        if supervisor is not None:
            with suppress(HarnessError):  # The supervisor is gone or stuck; ``give_up`` handles both.
                ask(self.run_dir, "down", END_GRACE_S + ANSWER_S, grace_s=END_GRACE_S)
            startup.give_up(supervisor, END_GRACE_S)
        for mount in mounts:
            mount.close()
