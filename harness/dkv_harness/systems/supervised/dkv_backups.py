"""Takes dkv backups from one node, and reads them by restoring each into a new cluster."""

import asyncio
import shutil
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path

from dkv_harness.cluster.access.exchange import Credentials, Unanswered, exchange
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.cluster.processes.dkv_command import run_dkv
from dkv_harness.errors import NodeDied, Refused
from dkv_harness.interfaces import NotApplied, Unrestorable
from dkv_harness.systems.clients.dkv_client import DkvClient
from dkv_harness.systems.supervised.dkv import DkvSystem

SILENCE_S = 3.0
"""The timeout for a node to send more of its backup.

A run's data is saved within a fraction of a second, so a node that is silent for longer is paused or cut off.
"""
BACKUP_BYTES_MAX = 512 << 20
"""The size limit of a backup, which is held in memory until it is complete.

The backup of the longest run has some tens of megabytes.
"""


class DkvBackups:
    """The ``interfaces.Backups`` of a dkv cluster."""

    def __init__(self, system: DkvSystem) -> None:
        self._system = system

    def client(self, timeout_s: float) -> DkvClient:
        return self._system.client(timeout_s, DkvClient)

    async def take(self, node: str, file: Path) -> None:
        """Save a node's backup to ``file``.

        The backup is fetched directly over HTTP, not with the ``dkv backup`` command. That command takes time to start,
        in which a lagging node could catch up. The test would then miss a node that serves slightly stale backups.
        """
        roster = self._system.roster
        credentials = self._system.cluster.credentials
        if node not in roster.names:
            raise NotApplied("the node is no longer a member", node)
        body = await asyncio.to_thread(_fetch, roster.node(node).rest, credentials)
        await asyncio.to_thread(file.write_bytes, body)

    async def restored(
        self, file: Path, examine: Callable[[DkvSystem], Awaitable[None]] | None = None
    ) -> Mapping[str, str]:
        """Restore a backup into a cluster of one node, and return its keys and values.

        The cluster's directory is next to the file, and is kept if the cluster does not serve.
        """
        run_dir = RunDir(file.with_suffix(".restored"))
        await restore(file, run_dir, "n1")
        original = self._system.spec
        system = DkvSystem(run_dir, ClusterSpec(nodes=1, port_offset=original.port_offset, tokens=original.tokens))
        try:
            await system.start()
            values = await system.contents("n1")
            if examine is not None:
                await examine(system)
        except NodeDied as death:
            raise Unrestorable(f"the restored node exited: {' '.join(death.log_lines[-1:])}") from death
        finally:
            await system.stop()
        await asyncio.to_thread(shutil.rmtree, run_dir.path)
        return values


def _fetch(address: str, credentials: Credentials) -> bytes:
    try:
        reply = exchange(
            address, "GET", "/v1/backup", timeout_s=SILENCE_S, credentials=credentials, bytes_max=BACKUP_BYTES_MAX
        )
    except Unanswered as error:
        raise NotApplied(str(error)) from error
    if reply.status != 200:
        raise NotApplied(f"status {reply.status}")
    return reply.raw


async def restore(file: Path, run_dir: RunDir, name: str) -> None:
    """Create a node's data directory from a backup. Raises Unrestorable."""
    run_dir.data(name).parent.mkdir(parents=True, exist_ok=True)
    try:
        await asyncio.to_thread(run_dkv, "restore", file, "--data-dir", run_dir.data(name), "--id", name)
    except Refused as refusal:
        raise Unrestorable(str(refusal)) from refusal
