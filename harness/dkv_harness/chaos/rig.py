"""What a run is done with: a system, its network, its seams, its members, and clients of one node."""

from __future__ import annotations

import random
import shlex
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from dkv_harness.cluster.rundir import RunDir
from dkv_harness.cluster.startup import NODE_COMMAND, words_of
from dkv_harness.errors import UsageError
from dkv_harness.faults.links import Links
from dkv_harness.faults.world import Seams, World
from dkv_harness.system import Backups, Certificates, Client, Gossip, Members, Network, System
from dkv_harness.systems.dkv import DkvClient, DkvSystem, MakeClient
from dkv_harness.systems.dkv_backups import DkvBackups
from dkv_harness.systems.dkv_lock import LockClient, Shelf
from dkv_harness.systems.dkv_txn import TxnClient
from dkv_harness.systems.etcd import EtcdClient, EtcdSystem
from dkv_harness.systems.network_kernel import KernelNetwork
from dkv_harness.workloads.listeners import Watch

SYSTEMS = ("dkv", "etcd")
DKV_ONLY = ("txn", "store", "lock", "watch")
"""Workloads that need more than a register of the system."""
CONFIGURATION = "dkv.toml"


@dataclass(frozen=True)
class Rig:
    """``client_at``: (node, time-out) → a client that talks to this node alone.

    ``exact_terms``: whether a node's role and term are of one moment. etcd tells the term of the last entry that it
    applied: with it two leaders seem to share one. ``watch``: of a system that tells of changes.
    """

    system: System
    client_at: Callable[[str, float], Client]
    network: Network | None = None
    seams: Seams | None = None
    members: Members | None = None
    gossip: Gossip | None = None
    exact_terms: bool = True
    watch: Watch | None = None
    backups: Backups | None = None
    certificates: Certificates | None = None

    def world(self, clock: Callable[[], float]) -> World:
        """What faults act upon."""
        return World(self.system, Links(self.network), self.seams, self.members, clock=clock)


def build(
    system: str,
    path: Path,
    nodes: int,
    *,
    kernel: KernelNetwork | None,
    port_offset: int = 0,
    node_command: str | None = None,
    settings: Mapping[str, int] | None = None,
    workload: str = "register",
    tls: bool = False,
    tokens: bool = False,
) -> Rig:
    """A real one under ``path``, not started. ``kernel``: the network to live in, if any. Raises HarnessError.

    ``settings``: of dkv's nodes (``[raft_options]``), with names as theirs. ``workload``: what its clients are for.
    """
    run_dir = RunDir(path)
    if system == "dkv":
        command = _configured(path, shlex.join(NODE_COMMAND) if node_command is None else node_command, settings or {})
        dkv = DkvSystem(
            run_dir, nodes, kernel=kernel, node_command=command, port_offset=port_offset, tls=tls, tokens=tokens
        )
        dkv.make_client = _maker(workload)
        return dkv_rig(dkv)
    if workload in DKV_ONLY:
        raise UsageError(f"the workload {workload} is for dkv; {system} has the others")
    if system == "etcd":
        return _etcd(EtcdSystem(run_dir, nodes, kernel=kernel, program=node_command, port_offset=port_offset))
    raise UsageError(f"no system is called {system!r}: there are {', '.join(SYSTEMS)}")


def _maker(workload: str) -> MakeClient:
    if workload == "lock":
        return partial(LockClient, Shelf())
    return TxnClient if workload in ("txn", "store") else DkvClient


def _configured(path: Path, command: str, settings: Mapping[str, int]) -> str:
    """The command, with a configuration file of these settings if there are any."""
    if not settings:
        return command
    path.mkdir(parents=True, exist_ok=True)
    file = (path / CONFIGURATION).resolve()
    lines = ["[raft_options]", *(f"{name} = {value}" for name, value in settings.items())]
    file.write_text("\n".join(lines) + "\n")
    return shlex.join([*words_of(command), "--config", str(file)])


def dkv_rig(system: DkvSystem) -> Rig:
    """The rig of a dkv cluster."""

    def client_at(node: str, timeout_s: float) -> Client:
        return system.make_client([_rest(system.run_dir, node)], timeout_s, lambda _: node, system.user)

    return Rig(
        system,
        client_at,
        system.network,
        system.ports,
        system,
        system,
        watch=system.watch,
        backups=DkvBackups(system),
        certificates=system if system.tls else None,
    )


def _etcd(system: EtcdSystem) -> Rig:
    def client_at(node: str, timeout_s: float) -> Client:
        return EtcdClient([(node, _rest(system.run_dir, node))], timeout_s, random.Random(0))

    return Rig(system, client_at, system.network, exact_terms=False)


def _rest(run_dir: RunDir, node: str) -> str:
    roster = run_dir.load()
    assert roster is not None, "the system was started"
    return roster.node(node).rest
