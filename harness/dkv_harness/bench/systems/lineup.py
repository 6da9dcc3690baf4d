"""This module makes a contender of a system's name, for ``commands``, and tells which peers are not installed."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from dkv_harness.bench.contenders import Contender
from dkv_harness.bench.dialects import NONE, EtcdDialect, ExampleDialect
from dkv_harness.bench.http_contender import HttpContender, ask
from dkv_harness.bench.systems.adapted_nodes import AdaptedNodes
from dkv_harness.bench.systems.dkv_nodes import DkvNodes
from dkv_harness.bench.systems.zookeeper_nodes import ZooKeeperNodes
from dkv_harness.bench.wording import OURS
from dkv_harness.cluster.builds import Build, this_build
from dkv_harness.errors import Refused
from dkv_harness.systems import registry
from dkv_harness.systems.adapter import Adapter

QUOTA_BYTES = 8 << 30
"""etcd keeps every revision until it is told to forget; its default of 2 GiB would end a run with large values."""


class EtcdNodes(HttpContender, AdaptedNodes):
    """etcd, loaded by wrk over its JSON gateway."""

    batch_max: ClassVar[int] = 100
    dialect = EtcdDialect()

    def holds(self, address: str, key: str) -> bool:
        """A key that is absent is a 200 without any."""
        reply = ask(address, self.dialect.get(key, NONE))
        return reply is not None and reply.status == 200 and bool(reply.body.get("kvs"))


class PySyncObjNodes(HttpContender, AdaptedNodes):
    """The library that dkv is built on, loaded by wrk: what dkv adds and costs is seen beside it."""

    dialect = ExampleDialect()


@dataclass(frozen=True, slots=True)
class Programs:
    """What a person may say about them; None: as found on this machine. ``builds``: others of dkv, as peers."""

    node_command: str | None = None
    etcd: str | None = None
    port_offset: int = 0
    builds: tuple[Build, ...] = ()


TUNED: Mapping[str, type[AdaptedNodes]] = {"etcd": EtcdNodes, "zookeeper": ZooKeeperNodes, "pysyncobj": PySyncObjNodes}
"""Systems that have a faster load generator than their adapter's connections."""


def _adapter(system: str, programs: Programs) -> Adapter:
    """Raises Refused if the system is not installed."""
    kind = registry.find(system)
    is_etcd = system == "etcd"
    adapter = (
        kind([programs.etcd] if programs.etcd else (), {"quota_backend_bytes": QUOTA_BYTES}) if is_etcd else kind()
    )
    try:
        adapter.require()
    except Refused as refusal:
        raise Refused(f"{refusal}; or --etcd PATH" if is_etcd else str(refusal)) from None
    return adapter


def make(system: str, path: Path, count: int, programs: Programs) -> Contender:
    """Not started yet. Raises Refused."""
    for build in programs.builds:
        if build.name == system:
            return DkvNodes(path, count, build, programs.port_offset)
    if system == OURS:
        return DkvNodes(path, count, this_build(programs.node_command), programs.port_offset)
    return TUNED.get(system, AdaptedNodes)(system, _adapter(system, programs), path, count, programs.port_offset)


def chosen(against: str, builds: Iterable[Build] = ()) -> tuple[str, ...]:
    """dkv, other builds of it, and its peers, as given. UsageError for a name that nobody has; "none": no peer."""
    words = [word.strip() for word in against.split(",") if word.strip() and word.strip() != "none"]
    for word in words:
        if word != OURS:
            registry.find(word)
    return tuple(dict.fromkeys([OURS, *(build.name for build in builds), *words]))


def present(systems: tuple[str, ...], programs: Programs) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Those that this machine has, and a sentence about each of the others."""
    here, missing = [], []
    for system in systems:
        try:
            if system not in (OURS, *(build.name for build in programs.builds)):
                _adapter(system, programs)
            here.append(system)
        except Refused as refusal:
            missing.append(f"{system} is left out: {refusal}")
    return tuple(here), tuple(missing)
