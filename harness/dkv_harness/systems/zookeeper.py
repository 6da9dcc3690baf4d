"""The adapter for ZooKeeper, over its own protocol. It is the example for a binary protocol with sessions.

The servers use the tick time and limits of ZooKeeper's sample configuration, and the heap size of ``zkServer.sh``. In
runs with faults the tick time is shorter. With the usual tick time, ZooKeeper would not notice a partition that lasts
less than ten seconds.
"""

import hashlib
import os
import re
import zipfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import ClassVar

from dkv_harness.errors import Refused
from dkv_harness.interfaces import Mismatch, NotApplied, Unknown, Version
from dkv_harness.systems import zookeeper_wire as wire
from dkv_harness.systems.adapter import Adapter, Node, Role, Status
from dkv_harness.systems.connections import TcpConnection

ARCHIVE = Path("/usr/share/java/zookeeper.jar")
"""Debian's jar, whose manifest names all its dependencies."""
LOGGING = Path("/usr/share/java/slf4j-simple.jar")
"""The jar of a logging backend. Without it ZooKeeper logs nothing, not even why it exits."""
CLASSPATH = "ZOOKEEPER_CLASSPATH"
"""The environment variable that gives the class path of another installation of ZooKeeper."""
MAIN = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
DEFAULTS = {"tickTime": 2000, "initLimit": 10, "syncLimit": 5, "maxClientCnxns": 0}
CRASHES = ("OutOfMemoryError", "Unexpected exception, exiting abnormally", "fatal error has been detected")
SESSION_MS = 30_000
RACES_MAX = 20
"""The maximum number of attempts of a compare-and-set.

If another client's write wins each time, the operation fails with NotApplied.
"""


class ZooKeeperConnection(TcpConnection):
    """One ZooKeeper session. Each key is a znode, and a version's token is the znode's ``mzxid``.

    Deleting a key only clears the znode's data. A znode that is removed and created again restarts its version numbers
    at 0. A compare-and-set with an old version number could then wrongly succeed.
    """

    barrier = wire.set_data("", None)
    """The request that is sent before each read to make that read linearizable.

    It is a write, because ZooKeeper's ``sync`` does not contact a quorum.
    """

    async def read(self, key: str) -> Version:
        return (await self._read(key))[0]

    async def write(self, key: str, value: str) -> Version:
        for request in (wire.set_data(key, value), wire.create(key, value), wire.set_data(key, value)):
            if (reply := await self.call(request)).error == wire.OK:
                return Version(value, reply.zxid)
        raise NotApplied("CONTENTION")

    async def cas(self, key: str, expected: Version, value: str) -> Version:
        for _ in range(RACES_MAX):
            found, version = await self._read(key)
            if found.value != expected.value:
                raise Mismatch
            reply = await self.call(wire.create(key, value) if version is None else wire.set_data(key, value, version))
            if reply.error == wire.OK:
                return Version(value, reply.zxid)
        raise NotApplied("CONTENTION")

    async def delete(self, key: str) -> None:
        await self.call(wire.set_data(key, None))

    async def call(self, *requests: bytes) -> wire.Reply:
        """Send the requests together, and return the reply to the last. A session's requests are executed in order."""
        self.send(b"".join(requests))
        for _ in requests:
            reply = wire.reply_of(await self.packet())
            if reply.error not in (wire.OK, wire.NO_NODE, wire.NODE_EXISTS, wire.BAD_VERSION):
                raise Unknown(f"ZooKeeper error {reply.error}")
        return reply

    async def packet(self) -> bytes:
        """Read the server's next packet, and return it without its length prefix."""
        size_bytes = int.from_bytes(await self.reader.readexactly(4))
        if size_bytes > 2 * wire.PACKET_BYTES_MAX:
            raise ConnectionError(f"invalid packet size of {size_bytes} bytes: this is not a ZooKeeper server")
        return await self.reader.readexactly(size_bytes)

    async def _read(self, key: str) -> tuple[Version, int | None]:
        """Read a key. Also returns the znode's own version number, or None if there is no znode."""
        reply = await self.call(self.barrier, wire.get_data(key))
        if reply.error == wire.NO_NODE:
            return Version(None), None
        value, mzxid, version = wire.data_of(reply.body)
        return Version(value, 0 if value is None else mzxid), version


class ZooKeeper(Adapter):
    """The adapter for ZooKeeper. Settings are lines of ``zoo.cfg``. Elections use the spare port."""

    program = ("java", "-Xmx1000m")
    install_hint = "Debian has one in default-jre-headless"
    clocks = ("wall",)  # ZooKeeper elects no leader if libfaketime fakes the monotonic clock.
    elects_by_majority = True
    operations = ("read", "write", "cas", "delete")
    ordered_tokens = True
    fault_settings: ClassVar[Mapping[str, int]] = {"tickTime": 200, "initLimit": 25, "maxSessionTimeout": SESSION_MS}
    recovery_s = 90.0  # Between the rounds of an election it backs off for up to a minute.
    # This is Linux's default writeback age. ZooKeeper never flushes its first snapshot, and cannot start without it.
    writeback_s = 30.0
    durability = "fsync on a majority of disks before the answer (forceSync, its default)"

    def command(self, node: Node, nodes: Sequence[Node]) -> list[str]:
        archives = os.environ.get(CLASSPATH) or f"{ARCHIVE}:{LOGGING}"
        quiet = "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"
        return [*self.program, quiet, "-cp", archives, MAIN, str(node.file("zoo.cfg"))]

    def files(self, node: Node, nodes: Sequence[Node]) -> dict[str, str]:
        lines = [f"{name}={value}" for name, value in (DEFAULTS | self.settings).items()]
        lines += [f"dataDir={node.data_dir}", f"clientPort={node.port}", f"clientPortAddress={node.host}"]
        lines += ["admin.enableServer=false", "standaloneEnabled=false"]
        lines += [f"server.{other.number}={other.peer_address}:{other.spare_port}" for other in nodes]
        return {"zoo.cfg": "\n".join(lines) + "\n", "myid": f"{node.number}\n"}

    async def connect(self, node: Node, nodes: Sequence[Node]) -> ZooKeeperConnection:
        connection = await ZooKeeperConnection.open(node.host, node.port)
        try:
            connection.send(wire.connect(SESSION_MS))
            await connection.packet()
        except BaseException:
            connection.close()
            raise
        return connection

    async def status(self, node: Node, nodes: Sequence[Node]) -> Status:
        with await ZooKeeperConnection.open(node.host, node.port) as connection:
            connection.send(b"srvr")
            mode = wire.mode((await connection.reader.read()).decode(errors="replace"))
        return Status(Role.CANDIDATE) if mode is None else Status(Role.LEADER if mode[0] else Role.FOLLOWER, mode[1])

    async def digest(self, node: Node) -> str:
        with await self.connect(node, ()) as connection:
            keys = sorted(wire.children_of((await connection.call(wire.get_children(""))).body))
            rows = [(key, wire.data_of((await connection.call(wire.get_data(key))).body)) for key in keys]
        return f"{len(keys)} znodes with hash {hashlib.sha256(repr(rows).encode()).hexdigest()[:12]}"

    def crash(self, line: str) -> str | None:
        return line.strip() if any(pattern in line for pattern in CRASHES) else None

    def setting_names(self) -> set[str] | None:
        """Return the setting names that ZooKeeper may accept, or None for an installation that is given by class path.

        ZooKeeper publishes no list, so the names are extracted from its jar. They are the words in the class that
        parses ``zoo.cfg``, plus every ``zookeeper.NAME`` property that any class mentions. Properties count because
        ZooKeeper turns each unknown line of ``zoo.cfg`` into such a property.
        """
        if os.environ.get(CLASSPATH):
            return None
        names = set[bytes]()
        with zipfile.ZipFile(ARCHIVE) as archive:
            for member in archive.namelist():
                pattern = rb"\w+" if member.endswith("/QuorumPeerConfig.class") else rb"zookeeper\.(\w++)(?!\.)"
                names.update(re.findall(pattern, archive.read(member)))
        return {name.decode() for name in names}

    def require(self) -> None:
        super().require()
        if not os.environ.get(CLASSPATH) and not ARCHIVE.exists():
            raise Refused(f"{ARCHIVE} not found: Debian has it in libzookeeper-java; or set {CLASSPATH}")

    def version(self) -> str:
        if archives := os.environ.get(CLASSPATH):
            return f"ZooKeeper of {archives}"
        names = (path.stem for path in ARCHIVE.parent.glob("zookeeper-[0-9]*.jar") if path.samefile(ARCHIVE))
        return f"ZooKeeper {next(names, '').removeprefix('zookeeper-')}".strip()


class SyncReads(ZooKeeper):
    """ZooKeeper with reads by sync and getData, the common recipe.

    These reads are not linearizable: a leader that was just deposed returns stale data.
    """

    async def connect(self, node: Node, nodes: Sequence[Node]) -> ZooKeeperConnection:
        connection = await super().connect(node, nodes)
        connection.barrier = wire.sync("")
        return connection
