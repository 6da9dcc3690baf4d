"""The adapter for plain PySyncObj, without the safety rules that dkv adds to it.

It is the example of an adapter for a library: ``pysyncobj_node`` is a small server that runs PySyncObj as a process.
"""

from collections.abc import Sequence
from importlib.metadata import version
from typing import Any

from pysyncobj import SyncObjConf

from dkv.runtime.linux import restore_inet_ntop
from dkv_harness.cluster.processes.process import module_command
from dkv_harness.interfaces import Mismatch, NotApplied, Unknown, Version
from dkv_harness.systems.adapter import Adapter, Node, Role, Status
from dkv_harness.systems.connections import HttpConnection

restore_inet_ntop()


class PySyncObjConnection(HttpConnection):
    """A connection to ``pysyncobj_node``. Reads go through the Raft log, because PySyncObj's local reads may
    be stale.
    """

    async def read(self, key: str) -> Version:
        return Version(await self._commit(cmd="read", key=key))

    async def write(self, key: str, value: str) -> Version:
        await self._commit(cmd="set", key=key, val=value)
        return Version(value)

    async def cas(self, key: str, expected: Version, value: str) -> Version:
        if not await self._commit(cmd="cas", key=key, old=expected.value, val=value):
            raise Mismatch
        return Version(value)

    async def delete(self, key: str) -> bool:
        return await self._commit(cmd="delete", key=key) is not None

    async def _commit(self, **command: str | None) -> Any:
        status, reply = await self.json("POST", "/", command)
        if status != 200:
            raise (NotApplied if status == 503 else Unknown)(reply["error"])
        return reply["val"]


class PySyncObj(Adapter):
    """The adapter for PySyncObj. Settings are arguments of ``SyncObjConf``, with JSON values: 10, 0.5, false."""

    program = module_command("dkv_harness.systems.pysyncobj_node")
    clocks = ("monotonic",)  # With Debian 12's libfaketime, time.sleep fails if only the wall clock is faked.
    elects_by_majority = True
    operations = ("read", "write", "cas", "delete")
    recovery_s = 40.0  # It waits 5 s between attempts to connect, and each of the final reads takes 0.2 s.
    durability = "none against power loss: its journal is a memory map that it never flushes; it survives kill -9"

    def command(self, node: Node, nodes: Sequence[Node]) -> list[str]:
        return [
            *self.program,
            *("--rest", node.address, "--raft", node.peer_address, "--data-dir", node.data_dir),
            *(f"--peer={other.peer_address}" for other in nodes if other != node),
            *(f"--setting={name}={value}" for name, value in self.settings.items()),
        ]

    async def connect(self, node: Node, nodes: Sequence[Node]) -> PySyncObjConnection:
        return await PySyncObjConnection.open(node.host, node.port)

    async def status(self, node: Node, nodes: Sequence[Node]) -> Status:
        body = await self._get(node, "/status")
        role = Role.LEADER if body["leads"] else Role.FOLLOWER if body["leader"] else Role.CANDIDATE
        return Status(role, body["term"], body["commit"], body["applied"])

    async def digest(self, node: Node) -> str:
        body = await self._get(node, "/digest")
        return f"index {body['applied']} with hash {body['hash']}"

    def setting_names(self) -> list[str]:
        return list(vars(SyncObjConf()))

    def version(self) -> str:
        return f"PySyncObj {version('pysyncobj')}"

    async def _get(self, node: Node, path: str) -> Any:
        with await self.connect(node, ()) as connection:
            return (await connection.json("GET", path))[1]
