"""Creates the benchmarked cluster (``Contender``) for a system's name, and finds out which systems are installed."""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from dkv_harness.bench.contenders import METRICS_S, ONE_EACH, Contender, counted_at
from dkv_harness.bench.hosts import LOOPBACK, Hosts
from dkv_harness.bench.http_contender import HttpContender, ask
from dkv_harness.bench.systems.adapted_nodes import AdaptedNodes
from dkv_harness.bench.systems.dkv_nodes import DkvNodes
from dkv_harness.bench.systems.tls_etcd import SHARED_PORT_COST, TlsEtcd, has_http_port
from dkv_harness.bench.systems.zookeeper_nodes import ZooKeeperNodes
from dkv_harness.bench.wires.grpc import EtcdGrpcDialect, GrpcWire
from dkv_harness.bench.wires.nats import NatsDialect, NatsWire
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.processes.builds import Build, this_build
from dkv_harness.errors import Refused
from dkv_harness.generators.dialects import NONE, Dialect, EtcdDialect, ExampleDialect
from dkv_harness.results.wording import ETCD_GRPC, ETCD_JSON, OURS
from dkv_harness.systems import nats, registry
from dkv_harness.systems.adapter import Adapter
from dkv_harness.systems.clients.adapted_client import answer_of
from dkv_harness.systems.etcd import Etcd

QUOTA_BYTES = 8 << 30
"""etcd's storage quota.

etcd keeps all revisions until they are compacted, so large values would fill its default of 2 GiB.
"""


class EtcdGrpcNodes(AdaptedNodes):
    """etcd, put under load over gRPC, the protocol of its own clients."""

    batch_max: ClassVar[int] = 100
    dialect: Dialect = EtcdGrpcDialect()
    wire = GrpcWire
    connection_counts: ClassVar[Sequence[int]] = (1, 4, 16)

    def holds(self, address: str, key: str) -> bool:
        """Return whether a stale read finds the key. For a missing key, etcd answers 200 without ``kvs``."""
        reply = ask(self._http_address(address), EtcdDialect().get(key, NONE), credentials=self.credentials)
        return reply is not None and reply.status == 200 and bool(reply.body.get("kvs"))

    async def served(self, addresses: Sequence[str]) -> int | None:
        labels = ['grpc_code="OK"', 'grpc_service="etcdserverpb.KV"']
        http_addresses = [self._http_address(address) for address in addresses]
        return await counted_at(http_addresses, "grpc_server_handled_total", labels, credentials=self.credentials)

    def _http_address(self, address: str) -> str:
        """Return where the node that serves gRPC at ``address`` has its JSON gateway and its metrics."""
        if isinstance(self._adapter, TlsEtcd):
            return self._adapter.http_address(self._node_at(address))
        return address


class EtcdNodes(HttpContender, EtcdGrpcNodes):
    """etcd, put under load over its JSON gateway, which turns a connection's requests into gRPC calls one by one."""

    dialect = EtcdDialect()
    connection_counts = (64, ONE_EACH)
    holds = EtcdGrpcNodes.holds


class NatsNodes(AdaptedNodes):
    """NATS JetStream, which is measured with sets only."""

    dialect = NatsDialect(nats.STREAM)
    wire = NatsWire
    connection_counts = (1, 4, 16)

    async def served(self, addresses: Sequence[str]) -> int:
        """Return the number of stored sets: the stream's last sequence number on the most advanced replica."""
        streams = await asyncio.gather(*(answer_of(nats.stream_at(node), METRICS_S) for node in self.system.layout))
        return max((int(stream["state"]["last_seq"]) for stream in streams if stream), default=0)


class PySyncObjNodes(HttpContender, AdaptedNodes):
    """The example store of PySyncObj, the Raft library that dkv is built on.

    Comparing dkv with it shows how much dkv's own code gains or loses.
    """

    dialect = ExampleDialect()


@dataclass(frozen=True, slots=True)
class Programs:
    """The executables that the user chose for the systems under test.

    If a field is None, the executable that is installed on this machine is used. ``builds`` are other builds of dkv.
    """

    node_command: str | None = None
    etcd: str | None = None
    port_offset: int = 0
    builds: tuple[Build, ...] = ()
    hosts: Hosts = LOOPBACK
    tls: bool = False
    """Whether clients and nodes use TLS. Only the builds of dkv and ``etcd-grpc`` support it."""


TUNED: Mapping[str, type[AdaptedNodes]] = {
    ETCD_GRPC: EtcdGrpcNodes,
    ETCD_JSON: EtcdNodes,
    "nats": NatsNodes,
    "zookeeper": ZooKeeperNodes,
    "pysyncobj": PySyncObjNodes,
}
"""The cluster classes of the systems that have a dedicated load generator, which is faster than their adapter."""
ROWS: Mapping[str, Sequence[str]] = {
    "etcd": (ETCD_GRPC, ETCD_JSON),
    "etcd-grpc": (ETCD_GRPC,),
    "etcd-json": (ETCD_JSON,),
}
"""Maps a name in ``--against`` to the systems that it stands for."""


def adapter_of(system: str, programs: Programs) -> Adapter:
    """Create a system's adapter, with default timeouts.

    Raises Refused if the system is not installed, or if the installed version cannot flush each write to disk.
    """
    if system in ROWS["etcd"]:
        adapter: Adapter = Etcd([programs.etcd] if programs.etcd else (), {"quota_backend_bytes": QUOTA_BYTES})
    else:
        adapter = registry.find(system)()
    try:
        adapter.require()
    except Refused as refusal:
        raise Refused(f"{refusal}; or --etcd PATH" if system in ROWS["etcd"] else str(refusal)) from None
    if isinstance(adapter, nats.Nats) and not adapter.can_sync:
        raise Refused(
            f"{adapter.version()} cannot fsync a write before it acknowledges it: put nats-server 2.10 or later first "
            "on PATH"
        )
    return adapter


def make(system: str, path: Path, count: int, programs: Programs) -> Contender:
    """Create a cluster of ``system`` with ``count`` nodes, without starting it. Raises Refused."""
    for build in programs.builds:
        if build.name == system:
            return DkvNodes(path, count, build, programs.port_offset, hosts=programs.hosts, tls=programs.tls)
    if system == OURS:
        build = this_build(programs.node_command)
        return DkvNodes(path, count, build, programs.port_offset, hosts=programs.hosts, tls=programs.tls)
    adapter = adapter_of(system, programs)
    if programs.tls:
        assert system == ETCD_GRPC, f"{system} cannot be measured with TLS"
        secured = TlsEtcd(adapter, RunDir(path))
        return EtcdGrpcNodes(system, secured, path, count, programs.port_offset, programs.hosts, tls=True)
    kind = TUNED.get(system, AdaptedNodes)
    return kind(system, adapter, path, count, programs.port_offset, programs.hosts)


def handicaps(systems: Sequence[str], programs: Programs) -> list[str]:
    """Return a warning for each of the installed ``systems`` that cannot be run at its full speed."""
    if programs.tls and ETCD_GRPC in systems and not has_http_port(adapter_of(ETCD_GRPC, programs)):
        return [SHARED_PORT_COST]
    return []


def chosen(against: str, builds: Iterable[Build] = ()) -> tuple[str, ...]:
    """Return a run's systems: dkv, its other builds, and those of ``--against``. Raises UsageError for unknown ones."""
    words = [word.strip() for word in against.split(",") if word.strip() and word.strip() != "none"]
    for word in words:
        if word != OURS and word not in ROWS:
            registry.find(word)
    peers = [system for word in words for system in ROWS.get(word, (word,))]
    return tuple(dict.fromkeys([OURS, *(build.name for build in builds), *peers]))


def present(systems: tuple[str, ...], programs: Programs) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return those of ``systems`` that can run on this machine, and a message for each of the others."""
    here = []
    missing = []
    for system in systems:
        try:
            if system not in (OURS, *(build.name for build in programs.builds)):
                adapter_of(system, programs)
            here.append(system)
        except Refused as refusal:
            missing.append(f"{system} is left out: {refusal}")
    return tuple(here), tuple(missing)
