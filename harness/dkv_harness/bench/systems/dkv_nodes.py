"""``DkvNodes`` is the benchmark's ``Contender`` for any build of dkv. Fault injection is off, since it costs time."""

from collections.abc import Sequence
from pathlib import Path

from dkv_harness.bench.contenders import ONE_EACH, counted_at
from dkv_harness.bench.hosts import LOOPBACK, Hosts
from dkv_harness.bench.http_contender import HttpContender
from dkv_harness.cluster.access.exchange import Credentials
from dkv_harness.cluster.configuration.layout import ONE_GROUP, Layout
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.cluster.processes.builds import Build
from dkv_harness.generators.dialects import DkvDialect
from dkv_harness.systems.supervised.dkv import DkvSystem

OBSERVED = ('route="/metrics"', 'route="/status"', 'route="/v1/shards"')
"""The routes that the benchmark itself polls. Their requests are not counted as load."""


class DkvNodes(HttpContender):
    system: DkvSystem
    durability = "fsync on a majority of disks before the answer"
    batch_max = 1_000
    dialect = DkvDialect()
    connection_counts = (1, 4, 16, ONE_EACH)

    def __init__(
        self,
        path: Path,
        count: int,
        build: Build,
        port_offset: int = 0,
        layout: Layout = ONE_GROUP,
        hosts: Hosts = LOOPBACK,
        *,
        tls: bool = False,
    ) -> None:
        self.name = build.name
        self.build = build
        spec = ClusterSpec(
            nodes=count,
            node_command=build.command,
            port_offset=port_offset,
            layout=layout,
            fault_ports=False,
            entry=hosts.entry,
            tls=tls,
        )
        self.system = DkvSystem(RunDir(path), spec, kernel=hosts.kernel)
        if tls:
            self.credentials = Credentials(self.system.run_dir.authority)

    async def served(self, addresses: Sequence[str]) -> int | None:
        return await counted_at(
            addresses, "dkv_http_requests_total", ['code="200"'], OBSERVED, credentials=self.credentials
        )

    async def start(self) -> None:
        """Start the cluster, and time its first write as ``dkv-harness up`` does, with the founding node first."""
        await self.system.start()
        self.first_write_s = self.system.first_write_s

    def version(self) -> str:
        return self.build.version

    def peer_ports(self) -> frozenset[int]:
        return frozenset(int(self.system.facts(name)["raft"].rpartition(":")[2]) for name in self.system.nodes)
