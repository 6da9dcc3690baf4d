"""This module makes a contender of a system's name, for ``commands``, and tells which peers are not installed."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from dkv_harness.bench.contenders import METRICS_S, ONE_EACH, Contender, counted_at
from dkv_harness.bench.dialects import NONE, Dialect, EtcdDialect, ExampleDialect
from dkv_harness.bench.http_contender import HttpContender, ask
from dkv_harness.bench.systems.adapted_nodes import AdaptedNodes
from dkv_harness.bench.systems.dkv_nodes import DkvNodes
from dkv_harness.bench.systems.zookeeper_nodes import ZooKeeperNodes
from dkv_harness.bench.wires.grpc import EtcdGrpcDialect, GrpcWire
from dkv_harness.bench.wires.nats import NatsDialect, NatsWire
from dkv_harness.cluster.builds import Build, this_build
from dkv_harness.errors import Refused
from dkv_harness.measures.wording import ETCD_GRPC, ETCD_JSON, OURS
from dkv_harness.systems import nats, registry
from dkv_harness.systems.adapted_client import answer_of
from dkv_harness.systems.adapter import Adapter
from dkv_harness.systems.etcd import Etcd

QUOTA_BYTES = 8 << 30
"""etcd keeps every revision until it is told to forget; its default of 2 GiB would end a run with large values."""


class EtcdGrpcNodes(AdaptedNodes):
    """etcd, loaded by gRPC, as its own clients do it."""

    batch_max: ClassVar[int] = 100
    dialect: Dialect = EtcdGrpcDialect()
    wire = GrpcWire
    connection_counts: ClassVar[Sequence[int]] = (1, 4, 16)

    def holds(self, address: str, key: str) -> bool:
        """A key that is absent is a 200 without any."""
        reply = ask(address, EtcdDialect().get(key, NONE))
        return reply is not None and reply.status == 200 and bool(reply.body.get("kvs"))

    async def served(self, addresses: Sequence[str]) -> int | None:
        labels = ['grpc_code="OK"', 'grpc_service="etcdserverpb.KV"']
        return await counted_at(addresses, "grpc_server_handled_total", labels)


class EtcdNodes(HttpContender, EtcdGrpcNodes):
    """etcd, loaded over its JSON gateway, which makes a gRPC call of each request, one at a time on a connection."""

    dialect = EtcdDialect()
    connection_counts = (64, ONE_EACH)
    holds = EtcdGrpcNodes.holds


class NatsNodes(AdaptedNodes):
    """NATS JetStream, loaded with sets."""

    dialect = NatsDialect(nats.STREAM)
    wire = NatsWire
    connection_counts = (1, 4, 16)

    async def served(self, addresses: Sequence[str]) -> int:
        """The stream's last sequence number, by the replica that is furthest."""
        streams = await asyncio.gather(*(answer_of(nats.stream_at(node), METRICS_S) for node in self.system.layout))
        return max((int(stream["state"]["last_seq"]) for stream in streams if stream), default=0)


class PySyncObjNodes(HttpContender, AdaptedNodes):
    """The library that dkv is built on, loaded over HTTP: what dkv adds and costs is seen beside it."""

    dialect = ExampleDialect()


@dataclass(frozen=True, slots=True)
class Programs:
    """The user's choice of programs; None means the one found on this machine. ``builds`` are other builds of dkv."""

    node_command: str | None = None
    etcd: str | None = None
    port_offset: int = 0
    builds: tuple[Build, ...] = ()


TUNED: Mapping[str, type[AdaptedNodes]] = {
    ETCD_GRPC: EtcdGrpcNodes,
    ETCD_JSON: EtcdNodes,
    "nats": NatsNodes,
    "zookeeper": ZooKeeperNodes,
    "pysyncobj": PySyncObjNodes,
}
"""Systems that have a faster load generator than their adapter's connections."""
ROWS: Mapping[str, Sequence[str]] = {
    "etcd": (ETCD_GRPC, ETCD_JSON),
    "etcd-grpc": (ETCD_GRPC,),
    "etcd-json": (ETCD_JSON,),
}
"""A word of ``--against`` → the systems of a run that it stands for."""


def adapter_of(system: str, programs: Programs) -> Adapter:
    """The adapter with its default timeouts. Raises Refused if the system is missing, or cannot flush each write."""
    if system in ROWS["etcd"]:
        adapter: Adapter = Etcd([programs.etcd] if programs.etcd else (), {"quota_backend_bytes": QUOTA_BYTES})
    else:
        adapter = registry.find(system)()
    try:
        adapter.require()
    except Refused as refusal:
        raise Refused(f"{refusal}; or --etcd PATH" if system in ROWS["etcd"] else str(refusal)) from None
    if isinstance(adapter, nats.Nats) and not adapter.can_sync:
        raise Refused(f"{adapter.version()} cannot flush a write before its answer: put 2.10 or later first on PATH")
    return adapter


def make(system: str, path: Path, count: int, programs: Programs) -> Contender:
    """The contender of this name, not yet started. Raises Refused."""
    for build in programs.builds:
        if build.name == system:
            return DkvNodes(path, count, build, programs.port_offset)
    if system == OURS:
        return DkvNodes(path, count, this_build(programs.node_command), programs.port_offset)
    return TUNED.get(system, AdaptedNodes)(system, adapter_of(system, programs), path, count, programs.port_offset)


def chosen(against: str, builds: Iterable[Build] = ()) -> tuple[str, ...]:
    """The systems of a run: dkv, its other builds, and the peers of ``--against``. Raises UsageError for an unknown
    name."""
    words = [word.strip() for word in against.split(",") if word.strip() and word.strip() != "none"]
    for word in words:
        if word != OURS and word not in ROWS:
            registry.find(word)
    peers = [system for word in words for system in ROWS.get(word, (word,))]
    return tuple(dict.fromkeys([OURS, *(build.name for build in builds), *peers]))


def present(systems: tuple[str, ...], programs: Programs) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """The systems that this machine has, and a sentence about each of the others."""
    here, missing = [], []
    for system in systems:
        try:
            if system not in (OURS, *(build.name for build in programs.builds)):
                adapter_of(system, programs)
            here.append(system)
        except Refused as refusal:
            missing.append(f"{system} is left out: {refusal}")
    return tuple(here), tuple(missing)
