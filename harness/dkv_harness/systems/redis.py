"""The adapter for Redis or Valkey with asynchronous replicas, and a Sentinel beside each server for failover.

Every write is flushed to disk before its answer, so any lost write was lost by replication. This adapter is the example
for configuration files, sidecars, and clients that are redirected to another node.
"""

import hashlib
import re
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

from dkv_harness.interfaces import Mismatch, NotApplied, Unknown, Version
from dkv_harness.systems.adapter import Adapter, Node, Role, Status
from dkv_harness.systems.connections import TcpConnection

GROUP = "store"
"""The name under which the Sentinels watch the primary."""
REFUSALS = ("READONLY", "LOADING", "MASTERDOWN", "NOREPLICAS", "MISCONF", "OOM")
"""The errors that the server returns before it executes a command."""
SENTINEL_SETTINGS = ("down_after_milliseconds", "failover_timeout")
CAS = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('SET', KEYS[1], ARGV[2]) end"


class RedisConnection(TcpConnection):
    """A connection that speaks RESP2. Redis has no revisions, so a cas compares values."""

    async def read(self, key: str) -> Version:
        return Version(await self.call("GET", key))

    async def write(self, key: str, value: str) -> Version:
        await self.call("SET", key, value)
        return Version(value)

    async def cas(self, key: str, expected: Version, value: str) -> Version:
        old = expected.value
        words = ("SET", key, value, "NX") if old is None else ("EVAL", CAS, "1", key, old, value)
        if await self.call(*words) is None:
            raise Mismatch
        return Version(value)

    async def delete(self, key: str) -> bool:
        return bool(await self.call("DEL", key))

    async def call(self, *words: str) -> Any:
        """Send one command and return its reply."""
        parts = [b"$%d\r\n%b\r\n" % (len(word), word) for word in map(str.encode, words)]
        self.send(b"*%d\r\n%b" % (len(parts), b"".join(parts)))
        return await self._reply()

    async def _reply(self) -> Any:
        line = (await self.reader.readuntil(b"\r\n")).decode()
        match line[0], line[1:-2]:
            case "-", error:
                code = error.partition(" ")[0]
                raise NotApplied(code) if code in REFUSALS else Unknown(error)
            case "$" | "*", "-1":
                return None
            case "$", size:
                return (await self.reader.readexactly(int(size) + 2))[:-2].decode()
            case "*", count:
                return [await self._reply() for _ in range(int(count))]
            case ":", number:
                return int(number)
            case "+", text:
                return text
        raise ConnectionError(f"the reply is not RESP: {line!r}")


class Redis(Adapter):
    """The adapter for Redis with Sentinel. n1 is the first primary. A node's Sentinel listens on its peer port."""

    program = ("redis-server",)
    install_hint = "Debian and conda-forge have it in redis-server"
    clocks = ()  # Redis hangs at its start under libfaketime.
    elects_by_majority = True
    operations = ("read", "write", "cas", "delete")
    fault_settings: ClassVar[Mapping[str, int]] = {"down_after_milliseconds": 500, "failover_timeout": 2000}
    # A Sentinel that was paused does nothing for 30 s (TILT), and demotes a former primary after 8 s.
    recovery_s = 75.0
    durability = "fsync on the primary's disk alone before the answer; a failover can lose it"
    linearizable_reads = False

    def command(self, node: Node, nodes: Sequence[Node]) -> list[str]:
        return [*self.program, str(node.file("redis.conf"))]

    def sidecars(self, node: Node, nodes: Sequence[Node]) -> list[list[str]]:
        return [[*self.program, str(node.file("sentinel.conf")), "--sentinel"]]

    def files(self, node: Node, nodes: Sequence[Node]) -> dict[str, str]:
        first = f"{nodes[0].host} {nodes[0].port}"
        both = [f"bind {node.host}", "protected-mode no", f'dir "{node.data_dir}"', "set-proc-title no"]
        server = [*both, f"port {node.port}", "appendonly yes", "appendfsync always", "repl-diskless-sync-delay 0"]
        if node != nodes[0]:
            server.append(f"replicaof {first}")
        sentinel = [*both, f"port {node.peer_port}", f"sentinel myid {node.number:040}"]
        sentinel.append(f"sentinel monitor {GROUP} {first} {len(nodes) // 2 + 1}")
        # Left to themselves, Sentinels take ten seconds to discover the replicas and each other.
        sentinel += [f"sentinel known-replica {GROUP} {other.host} {other.port}" for other in nodes[1:]]
        sentinel += [
            f"sentinel known-sentinel {GROUP} {other.host} {other.peer_port} {other.number:040}"
            for other in nodes
            if other != node
        ]
        for name, value in self.settings.items():
            if name in SENTINEL_SETTINGS:
                sentinel.append(f"sentinel {name.replace('_', '-')} {GROUP} {value}")
            else:
                server.append(f"{name.replace('_', '-')} {value}")
        return {"redis.conf": "\n".join(server) + "\n", "sentinel.conf": "\n".join(sentinel) + "\n"}

    async def connect(self, node: Node, nodes: Sequence[Node]) -> RedisConnection:
        """Connect to the primary as every Sentinel client must: ask a Sentinel for it, then verify its role."""
        watched = await _watched(node)
        primary = next((other for other in nodes if other.address == f"{watched['ip']}:{watched['port']}"), None)
        if primary is None:
            raise NotApplied("PRIMARY_NOT_AMONG_THE_NODES")
        connection = await RedisConnection.open(primary.host, primary.port)
        try:
            if (await connection.call("ROLE"))[0] != "master":
                raise NotApplied("NOT_PRIMARY")
        except BaseException:
            connection.close()
            raise
        connection.answering = primary
        return connection

    async def status(self, node: Node, nodes: Sequence[Node]) -> Status:
        watched = await _watched(node)
        with await RedisConnection.open(node.host, node.port) as connection:
            role = await connection.call("ROLE")
        epoch = int(watched["config-epoch"])
        if role[0] != "master":
            return Status(Role.FOLLOWER if role[3] == "connected" else Role.CANDIDATE, epoch)
        # A former primary keeps its role for some seconds after its Sentinel has learnt of the next epoch. Report it in
        # the previous epoch, so that one epoch never seems to have two leaders.
        is_current = node.address == f"{watched['ip']}:{watched['port']}"
        return Status(Role.LEADER, epoch if is_current else max(0, epoch - 1))

    async def digest(self, node: Node) -> str:
        with await RedisConnection.open(node.host, node.port) as connection:
            keys = sorted(await connection.call("KEYS", "*"))
            values = await connection.call("MGET", *keys) if keys else []
        return f"{len(keys)} keys with hash {hashlib.sha256(repr((keys, values)).encode()).hexdigest()[:12]}"

    def crash(self, line: str) -> str | None:
        return line.strip() if "ASSERTION FAILED" in line or "crashed by signal" in line else None

    def version(self) -> str:
        found = re.match(r"(\w+) .*?v=(\S+)", self.output_of("--version"))
        return " ".join(found.groups()) if found else "Redis"


async def _watched(node: Node) -> dict[str, str]:
    """Return the fields that the node's Sentinel reports about the primary."""
    with await RedisConnection.open(node.host, node.peer_port) as sentinel:
        words = await sentinel.call("SENTINEL", "MASTER", GROUP)
    return dict(zip(words[::2], words[1::2], strict=True))
