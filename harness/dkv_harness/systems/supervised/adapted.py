"""``AdaptedSystem`` runs a cluster of real processes as an ``Adapter`` describes it."""

import asyncio
import math
import random
import shutil
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from dkv_harness.cluster import crashes, startup
from dkv_harness.cluster.access import security
from dkv_harness.cluster.configuration import ports, roster
from dkv_harness.cluster.configuration.roster import HERE, Place, Places, Roster
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.cluster.file_damage import data_files
from dkv_harness.cluster.file_damage.damage import Aim
from dkv_harness.errors import NodeDied, Refused, Undecided, in_words
from dkv_harness.faults.injectors.faketime import MONOTONIC, WALL, FakeClocks
from dkv_harness.faults.injectors.network_kernel import KernelNetwork
from dkv_harness.interfaces import Ability, NotApplied, Unknown
from dkv_harness.runtime.awake_clock import AwakeDeadline
from dkv_harness.survey.survey import Survey
from dkv_harness.systems import registry
from dkv_harness.systems.adapter import Adapter, Node, Role, Unsupported
from dkv_harness.systems.clients.adapted_client import (
    FAILURES,
    AdaptedClient,
    answer_of,
    plain,
    survey_adapted,
    why_silent,
)
from dkv_harness.systems.supervised.base import Supervised

SERVE_S = 90.0
"""The timeout for a new cluster to start serving requests. On a busy machine, five JVM nodes need about a
third of it.
"""
WRITE_S = 2.0
SETUP_S = 1.0
"""The timeout of one call of ``Adapter.setup``. A request sent before the first election may never be answered."""
DIGEST_S = 10.0
"""The timeout of ``Adapter.digest``, which may read all of a node's data."""
POLL_S = 0.1
SAY_EVERY_S = 5.0
"""The interval between progress messages during a start. Most systems serve before the first message is due."""
LOG_LINES = 20
PROBE_KEY = "dkv-harness-up"
"""The key of the first write. It has no slash, so that it can be part of a URL or a file's name."""
UNDER_FAKETIME = (
    "the nodes ran under libfaketime, which some programs cannot run with: try without `clock` in --faults, and name "
    "the clocks that work in the adapter's `clocks`"
)
USUAL_EXIT = "if that is usual for it, give the adapter `usual_exit_codes = (0,)`"
USUAL_STOP = "if that is usual for it, add the code to the adapter's `stop_exit_codes`"
CLOCKS = {WALL: Ability.WALL_CLOCK, MONOTONIC: Ability.CLOCK}


def lay_out(
    adapter: Adapter, run_dir: RunDir, spec: ClusterSpec, places: Places = lambda _: HERE
) -> tuple[tuple[Node, ...], Roster, ports.Held]:
    """Reserve ports and write the nodes' configuration files, and with ``spec.tls`` their certificates.

    Return the nodes as the adapter sees them, the roster from which a supervisor starts them, and the reserved ports.
    """
    name = registry.name_of(spec.system)
    count = spec.count
    registry.check_count(name, type(adapter), count)
    held = ports.take(range(1, count + 1), spec.port_offset)
    try:
        bare = roster.new_roster(count, held.offset, (name,), system=name, places=places, tls=spec.tls)
        nodes = []
        members = []
        for number, member in enumerate(bare.nodes, 1):
            its = ports.ports_of(number, held.offset)
            home = run_dir.data(member.name).absolute()
            nodes.append(Node(number, places(number).host, its.rest, its.raft, its.fault, str(home)))
        run_dir.save(bare)
        if spec.tls:
            security.prepare(run_dir, bare)
        for node, member in zip(nodes, bare.nodes, strict=True):
            Path(node.data_dir).mkdir(mode=0o700, parents=True, exist_ok=True)
            for file, text in adapter.files(node, nodes).items():
                node.file(file).write_text(text, "utf-8")
            lines = (adapter.command(node, nodes), *adapter.sidecars(node, nodes))
            members.append(replace(member, commands=tuple(tuple(map(str, line)) for line in lines)))
    except BaseException:
        held.close()
        raise
    return tuple(nodes), replace(bare, nodes=tuple(members), founded=True), held


def abilities_of(adapter: type[Adapter], *, has_kernel: bool) -> frozenset[Ability]:
    """Return the classes of faults that the adapter declares.

    CUT is left out unless each node has its own kernel network namespace (``has_kernel``), since nothing else can cut
    the links of such a system.
    """
    return adapter.abilities if has_kernel else adapter.abilities - {Ability.CUT}


def on_request_of(adapter: type[Adapter]) -> frozenset[Ability]:
    """Return the extra classes of faults that are injected into this system only if the user asks for them.

    They need no support from the system, but each needs a tool to be installed on this machine. Disk faults can make
    nodes exit, so they are included only if the adapter allows its nodes to be killed.
    """
    disks = {Ability.DISK} if Ability.PROCESS in adapter.abilities else set()
    links = {Ability.SHAPE, Ability.CLIENTS, Ability.RESET} if Ability.CUT in adapter.abilities else set()
    clocks = {ability for which, ability in CLOCKS.items() if adapter.clocks is None or which in adapter.clocks}
    return frozenset(disks | links | clocks)


def exits_of(adapter: Adapter) -> crashes.Exits:
    """Return which exits of the adapter's nodes are not crashes."""
    stopped = crashes.STOPPED.union(adapter.stop_exit_codes)
    usual = frozenset(adapter.usual_exit_codes)
    return crashes.Exits(stopped, usual, advice=USUAL_EXIT, stop_advice=USUAL_STOP)


class AdaptedSystem(Supervised):
    """An ``interfaces.System`` made from an adapter. Raises Refused if the system is not installed.

    ``clock`` names the clock that faults will set, "wall" or "monotonic".
    """

    checks_files = False

    def __init__(
        self,
        adapter: Adapter,
        run_dir: RunDir,
        spec: ClusterSpec,
        *,
        kernel: KernelNetwork | None = None,
        clock: str | None = None,
    ) -> None:
        adapter.require()
        super().__init__(run_dir, spec, adapter.crash, exits_of(adapter))
        self.name = registry.name_of(spec.system)
        self.adapter = adapter
        self.writeback_s = spec.writeback_s or adapter.writeback_s or math.inf
        self.abilities = abilities_of(type(adapter), has_kernel=kernel is not None)
        means = {Ability.DISK: spec.fuse, Ability.SHAPE: kernel is not None}
        self.abilities |= {ability for ability in on_request_of(type(adapter)) if means.get(ability)}
        self.clocks = FakeClocks(clock) if clock else None
        self.layout: tuple[Node, ...] = ()
        self.say: Callable[[str], None] = lambda _: None
        """Called every SAY_EVERY_S during a start, with a message about what the start still waits for."""
        self._awaited = ""
        self._kernel = kernel
        self._rng = random.Random()
        self._copies: dict[str, Path] = {}
        """Maps each node whose files were deliberately damaged to a backup of its data directory from before the
        damage.

        The backup is dropped once the node answers again.
        """

    async def start(self, stopwatch: Callable[[float], Awaitable[None]] | None = None) -> None:
        """Start the cluster, and return when every node has a role and a write was acknowledged. Raises HarnessError.

        ``stopwatch`` lets a caller time the start. It is awaited right after the adapter's setup, with the
        ``time.monotonic()`` at which the nodes were launched.
        """
        self._fresh()
        self.layout, members, held = lay_out(self.adapter, self.run_dir, self.spec, self._place)
        launched_s = time.monotonic()
        self._launch(members, held)
        deadline = AwakeDeadline(SERVE_S)
        await self._serving(lambda supervisor: startup.wait_supervisor(self.run_dir, supervisor, deadline))
        try:
            await self._wait_complete(self._lacking_setup, deadline)
            if stopwatch is not None:
                await stopwatch(launched_s)
            await self._wait_complete(self._lacking, deadline)
        except BaseException as error:
            await self.stop()
            if self.clocks is not None and isinstance(error, Undecided | NodeDied):
                raise Refused(f"{error}\n{UNDER_FAKETIME}") from error
            raise

    def crashes(self) -> Sequence[str]:
        is_untried = self.clocks is not None and self.adapter.clocks is None
        return [f"{sentence} ({UNDER_FAKETIME})" if is_untried else sentence for sentence in super().crashes()]

    async def stop(self) -> None:
        await super().stop()
        if self.clocks is not None:
            self.clocks.close()

    def _place(self, number: int) -> Place:
        place = self._on_disk(number, self._kernel.place(number) if self._kernel else HERE)
        name = f"n{number}"
        clock = self.clocks.entry(name, self.run_dir.data(name).with_name("clock")) if self.clocks else ()
        return Place(place.host, (*place.entry, *clock))

    async def wait_serving(self, deadline: AwakeDeadline, *, is_new: bool) -> None:
        """Wait until the nodes in ``layout`` serve requests, as ``start`` does.

        Use it instead of ``start`` if the nodes were launched by a supervisor that this object does not control.
        """
        if is_new:
            await self._wait_complete(self._lacking_setup, deadline)
        await self._wait_complete(self._lacking, deadline)

    def client(self, timeout_s: float) -> AdaptedClient:
        """Return a client that talks to all nodes, in a random order."""
        return AdaptedClient(self.adapter, self.layout, self._rng.sample(self.layout, len(self.layout)), timeout_s)

    def client_at(self, name: str, timeout_s: float) -> AdaptedClient:
        """Return a client that talks only to this node."""
        return AdaptedClient(self.adapter, self.layout, [node for node in self.layout if node.name == name], timeout_s)

    async def survey(self, *, digests: bool = False) -> Survey:
        """Ask every running node for its status.

        ``digests`` is ignored. An adapter's digests have no log index, so they can be compared only when the load has
        stopped (see the method ``digests``).
        """
        copies = dict(self._copies)
        processes = await self._processes()
        survey = await survey_adapted(self.adapter, self.layout, processes.members)
        for name in survey.statuses.keys() & copies.keys():
            self._copies.pop(name, None)  # The node serves again, and may have acknowledged writes that the copy lacks.
        return survey

    async def digests(self) -> Mapping[str, str | None]:
        """Return a digest of each node's own copy of the data, or None for a node that gives none."""
        nodes = [node for node in self.layout if node.name in self.nodes]
        answers = await asyncio.gather(*(answer_of(self.adapter.digest(node), DIGEST_S) for node in nodes))
        return {node.name: plain(answer) for node, answer in zip(nodes, answers, strict=True)}

    def has_files(self) -> bool:
        """Whether any node's data directory holds a file other than the adapter's configuration files."""
        for node in self.layout:
            given = {node.file(name) for name in self.adapter.files(node, self.layout)}
            if any(path.is_file() and path not in given for path in Path(node.data_dir).rglob("*")):
                return True
        return False

    # ---- faults.world.DataFiles

    async def corrupt(self, name: str, aim: Aim, rng: random.Random) -> str:
        """Damage a stopped node's data files, but not the configuration files that the adapter wrote."""
        (node,) = (node for node in self.layout if node.name == name)
        data = self.run_dir.data(name)
        async with self._on_files:
            await self._require_stopped(name)
            if name not in self._copies:
                self._copies[name] = _copied(data, data.with_name("data.before"))
            damage = data_files.corrupt(data, aim, rng, [*self.adapter.files(node, self.layout)])
            self.arm(name, crashes.DAMAGE)
            return damage.sentence

    async def replace_if_refusing(self, name: str) -> bool:
        """If the node ``name`` has exited because its files were damaged, deal with that. Return whether it had exited.

        An adapter cannot replace a node with a new one. So if the node has not answered since the damage, its old files
        are restored and it is restarted. If it has answered, it may have acknowledged writes that the old files lack.
        It is then abandoned, and no longer counts as a member.
        """
        async with self._on_files:
            if not await self._exited_on_damage(name):
                return False
            if (copy := self._copies.pop(name, None)) is None:
                await self.write_off([name])
            else:
                await self._flush_disk(name)
                _copied(copy, self.run_dir.data(name))
                await self._start([name])
            return True

    async def _wait_complete(self, lacking: Callable[[], Awaitable[str]], deadline: AwakeDeadline) -> None:
        """Poll ``lacking``, which says what is still missing, until it returns "".

        Raises Undecided, NodeDied or Refused.
        """
        telling = asyncio.create_task(self._tell_awaited(deadline))
        try:
            while what := await lacking():
                self._awaited = what
                for facts in await self.refresh():
                    if (code := facts["exit_code"]) is not None:
                        raise NodeDied(facts["name"], code, self.run_dir.log_tail(facts["name"], LOG_LINES))
                if deadline.is_over:
                    logs = f"the logs are in {self.run_dir.path}"
                    raise Undecided(f"{self.name} did not serve within {SERVE_S:g} s: {what}; {logs}")
                await asyncio.sleep(POLL_S)
        finally:
            telling.cancel()

    async def _tell_awaited(self, deadline: AwakeDeadline) -> None:
        """Every SAY_EVERY_S, report what the start of the cluster is still waiting for.

        This loop also polls ``deadline`` frequently. An ``AwakeDeadline`` that is not polled for several seconds
        assumes that the machine was suspended, and does not count that time.
        """
        due_s = time.monotonic() + SAY_EVERY_S
        while not deadline.is_over:
            if self._awaited and time.monotonic() >= due_s:
                self.say(f"waiting up to {SERVE_S:g} s for the cluster to serve, because {self._awaited}")
                due_s = time.monotonic() + SAY_EVERY_S
            await asyncio.sleep(POLL_S)

    async def _lacking_setup(self) -> str:
        """Run the adapter's setup once. Returns why it failed, or ""."""
        try:
            async with asyncio.timeout(SETUP_S):
                await self.adapter.setup(self.layout)
        except FAILURES as error:
            return f"its setup ended with {error!r}"
        return ""

    async def _lacking(self) -> str:
        """Return why the cluster does not serve yet, or "" if it does."""
        statuses = (await self.survey()).statuses
        for node in self.layout:
            if node.name not in statuses:
                why = await why_silent(self.adapter, node, self.layout)
                return f"{node.name} does not answer at {node.address} ({why})"
            if statuses[node.name].role == Role.CANDIDATE:
                return f"{node.name} knows no leader at {node.address}"
        if (error := await _first_write(self.client(WRITE_S))) is None:
            return ""
        if isinstance(error.__cause__, Unsupported):
            errors = await asyncio.gather(*(_first_write(self.client_at(node.name, WRITE_S)) for node in self.layout))
            if all(each is not None and isinstance(each.__cause__, Unsupported) for each in errors):
                raise Refused(
                    f"{self.name} cannot be tested, since every node says writes are unsupported: {error.code}"
                )
        return f"a write at {error.node} ended with {error.code}"


async def _first_write(client: AdaptedClient) -> NotApplied | Unknown | None:
    """Try one write to see whether the cluster serves. Return None if it was acknowledged, and otherwise the error.

    The error's ``__cause__`` is the exception that the adapter raised.
    """
    try:
        await client.write(PROBE_KEY, "serving")
    except (NotApplied, Unknown) as error:
        return error
    finally:
        await client.close()
    return None


def _copied(source: Path, target: Path) -> Path:
    """Copy a directory over ``target``, which is emptied and not removed because a disk may be mounted on it."""
    with in_words():
        for path in target.iterdir() if target.exists() else ():
            shutil.rmtree(path) if path.is_dir() and not path.is_symlink() else path.unlink()
        return shutil.copytree(source, target, symlinks=True, dirs_exist_ok=True)
