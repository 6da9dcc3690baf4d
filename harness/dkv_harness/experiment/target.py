"""A ``Target`` bundles the system under test with the interfaces that an ``Experiment`` uses to act on it.

``build`` creates one from the system's name.
"""

import difflib
import shlex
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, cast

from dkv_harness.checker.leases import Leases
from dkv_harness.checker.promises.ladder import ISOLATIONS, Promise
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.configuration.spec import DKV, ClusterSpec, words_of
from dkv_harness.cluster.startup import NODE_COMMAND
from dkv_harness.errors import UsageError
from dkv_harness.experiment.files import RunFiles, new_manifest
from dkv_harness.experiment.means import clocks_of
from dkv_harness.experiment.node_settings import configured, settings_of
from dkv_harness.faults.catalog import needs_disks
from dkv_harness.faults.damaged import Damaged
from dkv_harness.faults.disk import mounts
from dkv_harness.faults.injectors.network_kernel import KernelNetwork
from dkv_harness.faults.injectors.split_network import SplitNetwork
from dkv_harness.faults.links import Links
from dkv_harness.faults.plan.plan import Pair
from dkv_harness.faults.plan.workloads import LIST_APPEND, TXN, WORKLOADS, Calls, Workload
from dkv_harness.faults.world import Clocks, DataFiles, Disks, FaultHooks, Kernel, World
from dkv_harness.interfaces import CLIENTS, Backups, Certificates, Client, Gossip, Link, Members, Network, System
from dkv_harness.systems import registry
from dkv_harness.systems.adapter import Adapter
from dkv_harness.systems.clients.adapted_lock import LockedRegisters
from dkv_harness.systems.clients.adapted_txn import TxnRegisters
from dkv_harness.systems.clients.adapted_watch import AdaptedWatches
from dkv_harness.systems.clients.dkv_client import MakeClient
from dkv_harness.systems.clients.dkv_default_clients import DefaultClients
from dkv_harness.systems.clients.dkv_incr import IncrClient
from dkv_harness.systems.clients.dkv_lock import FencedRegisters, LockClient
from dkv_harness.systems.clients.dkv_rough import RoughClient, RoughIncrClient, RoughLockClient, RoughTxnClient
from dkv_harness.systems.clients.dkv_txn import TxnClient
from dkv_harness.systems.maelstrom import Maelstrom
from dkv_harness.systems.maelstrom_links import CarriedLinks
from dkv_harness.systems.supervised.adapted import AdaptedSystem
from dkv_harness.systems.supervised.dkv import DkvSystem
from dkv_harness.systems.supervised.dkv_backups import DkvBackups
from dkv_harness.workloads.pipelines import MakePipeliner
from dkv_harness.workloads.watchers import Watches

ADVICE_CHARS_MAX = 400


@dataclass(frozen=True)
class Target:
    """The system under test, with the interfaces through which an ``Experiment`` acts on it.

    An interface that the system lacks is None. The fields from ``log_indexes`` on mean the same as in ``Adapter``.
    """

    system: System
    client_at: Callable[[str, float], Client]
    """Makes a client that talks only to the given node, with the given timeout in seconds."""
    network: Network | None = None
    hooks: FaultHooks | None = None
    members: Members | None = None
    gossip: Gossip | None = None
    exact_terms: bool = True
    """Whether the role and the term in a node's status always refer to the same moment.

    This is false for etcd, which reports the term of the last entry that it applied. Two etcd leaders may therefore
    appear to have the same term.
    """
    watch: Watches | None = None
    pipeliner: MakePipeliner | None = None
    backups: Backups | None = None
    certificates: Certificates | None = None
    shards: DkvSystem | None = None
    files: DataFiles | None = None
    disks: Disks | None = None
    clocks: Clocks | None = None
    packet_effects: Callable[[Link], int] | None = None
    kernel: Kernel | None = None
    default_clients: Callable[[], DefaultClients] | None = None
    rough_client: Callable[[float, str], Client] | None = None
    """Creates a workload client that uses plain HTTP and deliberately breaks connections off.

    Its arguments are a timeout in seconds and a random seed.
    """
    leases: Leases | None = None
    own_system: AdaptedSystem | None = None
    """The same object as ``system`` if the user wrote the system's adapter, and otherwise None.

    If it is set, the verdict suggests adapter settings that may explain a violation.
    """
    for_workload: Callable[[Client], Client] = lambda client: client
    """A function that wraps a plain client of the system in whatever the workload needs.

    ``client_at`` applies it itself, so its clients must not be wrapped again.
    """
    hear_start: Callable[[Callable[[str], None]], None] = lambda _: None
    """A function that registers a progress callback for the start of the system.

    During a slow start, the callback is called periodically with a text that says what is being waited for.
    """
    settings: Mapping[str, int | str] = field(default_factory=dict)
    """The settings that the run gives its nodes."""
    promise: str = Promise.LINEARIZABLE
    """The consistency level that the history is checked against."""
    log_indexes: bool = True
    ordered_tokens: bool = True
    digests: Callable[[], Awaitable[Mapping[str, str | None]]] | None = None
    recovery_s: float | None = None
    reads_at_followers: bool = True
    cas_creates: bool = True

    def client(self, timeout_s: float) -> Client:
        """Make a client for the workload, which talks to all nodes."""
        return self.for_workload(self.system.client(timeout_s))

    def world(self, clock: Callable[[], float]) -> World:
        """Make the ``World`` that faults act on."""
        return World(
            self.system,
            Links(self.network),
            self.hooks,
            self.members,
            clock=clock,
            shards=self.shards,
            files=self.files,
            damaged=Damaged(self.files is None or self.files.checks_files),
            disks=self.disks,
            clocks=self.clocks,
            packet_effects=self.packet_effects,
            kernel=self.kernel,
        )


def set_up(
    spec: ClusterSpec, pair: Pair, out: Path, *, kernel: KernelNetwork | None = None, **manifest: Any
) -> tuple[Target, RunFiles]:
    """Prepare a run in the directory ``out``: open its files, and create its cluster without starting it.

    ``pair`` is the run's plan with its list of operations. ``manifest`` has additional fields for manifest.json. Raises
    HarnessError.
    """
    plan, operations = pair
    files = RunFiles(out, new_manifest(plan, spec, **manifest), plan, operations)
    kinds = {fault.kind for fault in plan.faults}
    try:
        settings = settings_of(plan, spec.node_command)
        target = build(spec, files.cluster, kernel=kernel, settings=settings, workload=plan.workload, kinds=kinds)
    except BaseException:
        files.close()
        raise
    return replace(target, settings=settings), files


def build(
    spec: ClusterSpec,
    path: Path,
    *,
    kernel: KernelNetwork | None = None,
    settings: Mapping[str, int | str] | None = None,
    workload: str = "register",
    kinds: Collection[str] = (),
) -> Target:
    """Make the ``Target`` of a real system under ``path``, without starting it. Raises HarnessError.

    - ``kernel``: the network that the nodes run in, if any.
    - ``settings``: the nodes' settings, under the system's own names. ``node_settings`` has those of dkv.
    - ``kinds``: the planned fault kinds. Systems other than dkv get the FUSE disks and settable clocks that these need.
    """
    if spec.system != DKV and needs_disks(kinds):
        spec = replace(spec, fuse=True)
    if spec.fuse:
        mounts.require()
    if spec.system == DKV:
        command = shlex.join(NODE_COMMAND) if spec.node_command is None else spec.node_command
        spec = replace(spec, node_command=configured(path, command, settings or {}))
        return _dkv_target_for(WORKLOADS[workload].calls, DkvSystem(RunDir(path), spec, kernel=kernel))
    spec.check_fits(registry.name_of(spec.system))
    adapter = adapter_for(spec.system, workload, spec.node_command, settings)
    adapted = AdaptedSystem(adapter, RunDir(path), spec, kernel=kernel, clock=next(iter(clocks_of(kinds)), None))
    return adapted_target(adapted, kernel, workload)


def adapter_for(
    system: str | type[Adapter],
    workload: str,
    node_command: str | None,
    settings: Mapping[str, int | str] | None = None,
) -> Adapter:
    """Make the system's adapter for this workload.

    Raises UsageError if the adapter cannot run the workload or does not know one of the ``settings``, and Refused if
    the system is not installed.
    """
    kind = registry.find(system)
    name = registry.name_of(system)
    if obstacle := _obstacle(WORKLOADS[workload], kind, name):
        raise UsageError(
            f"the workload {workload} {obstacle}; the workloads for {name} are {', '.join(workloads_of(kind))}"
        )
    adapter = kind(() if node_command is None else words_of(node_command), {**kind.fault_settings, **(settings or {})})
    adapter.require()
    if (typed := set(settings or ()) - set(kind.fault_settings)) and (names := adapter.setting_names()) is not None:
        _refuse_misspelt(name, typed, {*names, *kind.fault_settings})
    return adapter


def _obstacle(workload: Workload, adapter: type[Adapter], name: str = "") -> str:
    """Return why the system ``name`` cannot run the workload, or ""."""
    if workload.needs is None:
        return "is for dkv"
    if workload.needs not in adapter.operations:
        return f"needs a {workload.needs}, which {name} lacks"
    if workload.needs == "cas" and not adapter.cas_creates:
        return "needs a cas that creates keys"
    return ""


def workloads_of(adapter: type[Adapter] | None) -> list[str]:
    """Return the names of the workloads that the adapter's system can run. If ``adapter`` is None, return dkv's."""
    if adapter is None:
        return [*WORKLOADS]
    return [name for name, workload in WORKLOADS.items() if not _obstacle(workload, adapter)]


def lacking(adapter: type[Adapter], workload: str) -> set[str]:
    """Return the names of the operations that this adapter's system cannot run, so that a plan can leave them out.

    For the workload ``txn`` the result is always just ``delete``, because transactions through an adapter cannot delete
    keys.
    """
    return set(registry.OPERATIONS) - set(adapter.operations) if workload != TXN.name else {"delete"}


def promise_for(workload: str, adapter: Adapter | None, asked: str | None) -> Promise:
    """Return the consistency level to check: ``asked`` if the user named one, or else the adapter's default.

    Raises UsageError if the level does not suit the workload.
    """
    if not WORKLOADS[workload].has_isolation:
        if asked is not None:
            names = [name for name, each in WORKLOADS.items() if each.has_isolation]
            raise UsageError(f"--promise is for the workloads {', '.join(names)}, not for {workload}")
        return Promise.LINEARIZABLE
    name = asked or (adapter.isolation() if adapter else Promise.LINEARIZABLE)
    if name not in ISOLATIONS:
        raise UsageError(f"transactions can be checked as {', '.join(ISOLATIONS)}, not as {name!r}")
    if workload != LIST_APPEND.name and not Promise(name).reads_one_state:
        raise UsageError(
            f"{name} promises nothing that the workload {workload} could check: use the workload list-append, or name "
            "a stronger --promise to see it violated"
        )
    return Promise(name)


def _refuse_misspelt(system: str, typed: set[str], names: set[str]) -> None:
    if strange := min(typed - names, default=""):
        close = difflib.get_close_matches(strange, names)
        advice = f"did you mean {' or '.join(close)}?" if close else f"it has {', '.join(sorted(names)) or 'none'}"
        raise UsageError(f"{system} has no setting {strange}: {advice:.{ADVICE_CHARS_MAX}}")


def _dkv_target_for(calls: Calls, system: DkvSystem) -> Target:
    """Make the ``Target`` of a dkv cluster, with clients suited to the kind of ``calls`` that the workload makes."""
    rough: MakeClient = RoughClient
    leases = None
    if calls is Calls.LOCKS:
        registers = FencedRegisters()
        system.make_client, rough = partial(LockClient, registers), partial(RoughLockClient, registers)
        leases = registers.leases
    elif calls is Calls.INCR:
        system.make_client = IncrClient
        rough = RoughIncrClient
    elif calls is Calls.TRANSACTIONS:
        system.make_client = TxnClient
        rough = RoughTxnClient

    def rough_client(timeout_s: float, seed: str) -> Client:
        client = cast(RoughClient, system.client(timeout_s, rough))
        client.rng.seed(seed)
        return client

    return replace(dkv_target(system), rough_client=rough_client, leases=leases)


def dkv_target(system: DkvSystem) -> Target:
    """Make the ``Target`` of a dkv cluster."""

    def client_at(node: str, timeout_s: float) -> Client:
        return system.make_client([_rest(system.run_dir, node)], timeout_s, lambda _: node, system.user)

    return Target(
        system,
        client_at,
        system.network,
        system.ports,
        system,
        system,
        watch=system.watches,
        pipeliner=system.pipeliner,
        backups=DkvBackups(system),
        certificates=system if system.spec.tls else None,
        shards=system,
        files=system,
        disks=system if system.spec.fuse else None,
        packet_effects=system.kernel.effects if system.kernel else None,
        kernel=system.kernel,
        default_clients=system.default_clients,
    )


def adapted_target(system: AdaptedSystem, network: KernelNetwork | None, workload: str = "register") -> Target:
    """Make the ``Target`` of a system other than dkv. Only what its adapter promises is checked."""
    adapter = system.adapter
    calls = WORKLOADS[workload].calls
    registers = FencedRegisters()

    system.operator.links = network or system.operator.ports
    effects: Callable[[Link], int] | None = network.effects if network else None
    if network is not None and isinstance(adapter, Maelstrom):
        carried = CarriedLinks(lambda: system.layout)
        system.operator.links = SplitNetwork(network, lambda wanted: carried.shape(wanted.shapes))
        effects = partial(_effects, network, carried)

    def for_workload(client: Client) -> Client:
        if calls is Calls.LOCKS:
            return LockedRegisters(registers, client)
        return TxnRegisters(client) if workload == TXN.name else client

    return Target(
        system,
        lambda node, timeout_s: for_workload(system.client_at(node, timeout_s)),
        system.network if network else None,
        for_workload=for_workload,
        hear_start=partial(setattr, system, "say"),
        watch=lambda: nullcontext(AdaptedWatches(adapter, system.layout)),
        exact_terms=False,
        files=system,
        disks=system if system.spec.fuse else None,
        clocks=system.clocks,
        packet_effects=effects,
        kernel=network,
        own_system=None if system.name in registry.BUILT_IN else system,
        log_indexes=adapter.log_indexes,
        ordered_tokens=adapter.ordered_tokens and calls is Calls.PLAIN,
        digests=None if type(adapter).digest is Adapter.digest else system.digests,
        recovery_s=adapter.recovery_s,
        reads_at_followers=adapter.reads_at_followers,
        cas_creates=adapter.cas_creates,
    )


def _effects(kernel: KernelNetwork, carried: CarriedLinks, link: Link) -> int:
    return kernel.effects(link) if CLIENTS in link else carried.effects(link)


def _rest(run_dir: RunDir, node: str) -> str:
    roster = run_dir.load()
    assert roster is not None, "the system was never started"
    return roster.node(node).rest
