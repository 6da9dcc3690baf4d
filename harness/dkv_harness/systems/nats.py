"""The adapter for NATS JetStream as a key-value store: one replicated stream that keeps each subject's last message.

That is how NATS's own buckets work. Every write is flushed to disk before its answer (``sync_interval: always``), which
is not NATS's default. This adapter is the example for a store that must be set up before it serves.
"""

import base64
import json
import re
import secrets
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any
from urllib.parse import quote

from dkv_harness.interfaces import Mismatch, NotApplied, Unknown, Version
from dkv_harness.systems.adapter import Adapter, Node, Role, Status
from dkv_harness.systems.connections import HttpConnection, TcpConnection

Document = dict[str, Any]

STREAM = "store"
REPLICAS_MAX = 5
"""The most replicas that NATS allows for a stream."""
SYNCS_SINCE = (2, 10)
"""The first release that has ``sync_interval``. Older servers flush only every two minutes."""
DELETED = "KV-Operation: DEL\r\n"
RACES_MAX = 20
"""The maximum number of attempts of a compare-and-set on an absent key.

If a concurrent write wins each time, the operation fails with NotApplied.
"""
NO_MESSAGE = 10037
WRONG_SEQUENCE = 10071
"""JetStream's error codes for an absent message and for a failed compare-and-set.

The code 10164 (the subject is busy) is deliberately not treated as a refusal, but as an unknown outcome. A deposed
leader returns it even while the new leader applies the same write.
"""


def subject_of(key: str) -> str:
    """Return a key's subject. Dots, spaces and wildcards are escaped, so that the key is one token."""
    return f"{STREAM}.{quote(key, safe='').replace('.', '%2E')}"


def checked(reply: Document) -> Document:
    """Return a reply, or raise Mismatch or Unknown if it is an error other than NO_MESSAGE."""
    error = reply.get("error")
    if error is None or error.get("err_code") == NO_MESSAGE:
        return reply
    if error.get("err_code") == WRONG_SEQUENCE:
        raise Mismatch
    raise Unknown(str(error.get("description")))


class NatsConnection(TcpConnection):
    """A connection to one server, which routes any request to the stream's leader. Tokens are sequence numbers."""

    _inbox = ""
    _asked = 0

    async def greet(self) -> None:
        """Do the protocol's handshake and subscribe to replies. Raises OSError or EOFError."""
        await self.reader.readuntil(b"\r\n")
        self._inbox = f"_INBOX.{secrets.token_hex(8)}"
        options = json.dumps({"verbose": False, "headers": True, "no_responders": True})
        self.send(f"CONNECT {options}\r\nSUB {self._inbox}.* 1\r\n".encode())

    async def read(self, key: str) -> Version:
        """Read from the server that believes it is the leader. NATS has no read that asks a majority."""
        last = await self._last(key)
        return Version(None) if last.value is None else last

    async def write(self, key: str, value: str) -> Version:
        return Version(value, (await self.call(subject_of(key), value.encode()))["seq"])

    async def cas(self, key: str, expected: Version, value: str) -> Version:
        if expected.value is not None:
            return await self._write_after(key, expected, value)
        for _ in range(RACES_MAX):
            if (last := await self._last(key)).value is not None:
                raise Mismatch
            with suppress(Mismatch):  # The conflict may be another delete, which leaves the key absent.
                return await self._write_after(key, last, value)
        raise NotApplied("CONTENTION")

    async def delete(self, key: str) -> None:
        """Write a delete marker, as NATS's own clients do. A purge would not be ordered against a concurrent cas."""
        await self.call(subject_of(key), b"", DELETED)

    async def _last(self, key: str) -> Version:
        """Return the key's last message as a ``Version``. For a deleted key, the token is the sequence number of its
        delete marker.
        """
        found = (await self.api("MSG.GET", {"last_by_subj": subject_of(key)})).get("message")
        if found is None:
            return Version(None)
        is_deleted = DELETED.encode() in base64.b64decode(found.get("hdrs", ""))
        return Version(None if is_deleted else base64.b64decode(found.get("data", "")).decode(), found["seq"])

    async def _write_after(self, key: str, last: Version, value: str) -> Version:
        header = f"Nats-Expected-Last-Subject-Sequence: {last.token}\r\n"
        return Version(value, (await self.call(subject_of(key), value.encode(), header))["seq"])

    async def api(self, verb: str, request: Document) -> Document:
        """Send a JetStream API request about the stream."""
        return await self.call(f"$JS.API.STREAM.{verb}.{STREAM}", json.dumps(request).encode())

    async def call(self, subject: str, body: bytes, header: str = "") -> Document:
        """Send a request and return its reply.

        During a change of leader, two servers may answer the same request. So each request has its own reply subject,
        which keeps a second answer from being taken for the next request's reply.
        """
        self._asked += 1
        inbox = f"{self._inbox}.{self._asked}"
        head = f"NATS/1.0\r\n{header}\r\n".encode() if header else b""
        line = f"HPUB {subject} {inbox} {len(head)}" if head else f"PUB {subject} {inbox}"
        self.send(b"%b %d\r\n%b%b\r\n" % (line.encode(), len(head) + len(body), head, body))
        while True:
            verb, *words = (await self.reader.readuntil(b"\r\n")).decode().split()
            if verb == "PING":
                self.send(b"PONG\r\n")
            elif verb == "-ERR":
                raise Unknown(" ".join(words))
            elif verb in ("MSG", "HMSG"):
                message = await self.reader.readexactly(int(words[-1]) + 2)
                if words[0] == inbox:
                    return _reply_of(message, int(words[-2]) if verb == "HMSG" else 0)


def _reply_of(message: bytes, head_bytes: int) -> Document:
    if message.startswith(b"NATS/1.0 503"):
        raise NotApplied("NO_RESPONDERS")  # The server knew no subscriber, so it did not pass the request on.
    try:
        return checked(json.loads(message[head_bytes:]))
    except ValueError as error:
        raise Unknown(f"received a reply that is not JSON: {message[:100]!r}") from error


class Nats(Adapter):
    """The adapter for NATS. Settings go into the ``jetstream`` block. The spare port serves the monitoring pages."""

    program = ("nats-server",)
    install_hint = "Debian has it in nats-server"
    clocks = ()  # libfaketime has no effect: Go gets the time from the kernel, and not from the C library.
    elects_by_majority = True
    operations = ("read", "write", "cas", "delete")
    ordered_tokens = True
    recovery_s = 60.0  # An election waits for up to 9 s, and the streams' leaders are elected after the cluster's.
    stop_exit_codes = (1,)  # Releases before 2.10 exit with 1 after SIGTERM.
    durability = "fsync on a majority of disks before the answer (sync_interval: always; not its default)"
    linearizable_reads = False

    def command(self, node: Node, nodes: Sequence[Node]) -> list[str]:
        return [*self.program, "--config", str(node.file("nats.conf"))]

    def files(self, node: Node, nodes: Sequence[Node]) -> dict[str, str]:
        jetstream = {"store_dir": node.data_dir, **({"sync_interval": "always"} if self.can_sync else {})}
        configuration: Document = {
            "server_name": node.name,
            "listen": node.address,
            "http": f"{node.host}:{node.spare_port}",
            "jetstream": jetstream | self.settings,
        }
        if routes := [f"nats://{other.peer_address}" for other in nodes if other != node]:
            configuration["cluster"] = {"name": STREAM, "listen": node.peer_address, "routes": routes}
        return {"nats.conf": json.dumps(configuration, indent=2, ensure_ascii=False) + "\n"}

    async def setup(self, nodes: Sequence[Node]) -> None:
        stream = {"name": STREAM, "subjects": [f"{STREAM}.*"], "storage": "file", "max_msgs_per_subject": 1}
        with await self.connect(nodes[0], nodes) as connection:
            await connection.api("CREATE", {**stream, "num_replicas": min(len(nodes), REPLICAS_MAX)})

    async def connect(self, node: Node, nodes: Sequence[Node]) -> NatsConnection:
        connection = await NatsConnection.open(node.host, node.port)
        try:
            await connection.greet()
        except BaseException:
            connection.close()
            raise
        return connection

    async def status(self, node: Node, nodes: Sequence[Node]) -> Status:
        if len(nodes) == 1:
            return Status(Role.LEADER if await stream_at(node) else Role.CANDIDATE)
        if (groups := await _monitored(node, "/raftz?acc=$G")) is not None:
            return status_of(groups, has_replica=len(nodes) <= REPLICAS_MAX)
        # Older servers lack /raftz, so no term is known. Report no leader then, since a deposed leader could not be
        # told from a second leader in the same term.
        stream = await stream_at(node)
        return Status(Role.MEMBER if stream is None or stream["cluster"].get("leader") else Role.CANDIDATE)

    async def digest(self, node: Node) -> str | None:
        """Describe the node's replica by its counters, because a server cannot be asked for its local messages."""
        stream = await stream_at(node)
        return "{messages} messages of {bytes} bytes up to {last_seq}".format_map(stream["state"]) if stream else None

    def crash(self, line: str) -> str | None:
        return line.strip() if line.startswith(("panic:", "fatal error:")) or "[FTL]" in line else None

    def version(self) -> str:
        return f"NATS {'.'.join(map(str, self._release))}".strip()

    @property
    def can_sync(self) -> bool:
        """Whether this server can flush each write before its answer."""
        return self._release >= SYNCS_SINCE

    @cached_property
    def _release(self) -> tuple[int, ...]:
        found = re.search(r"v(\d+)\.(\d+)\.(\d+)", self.output_of("--version"))
        return tuple(map(int, found.groups())) if found else ()


def status_of(groups: Mapping[str, Any], *, has_replica: bool) -> Status:
    """Parse a node's status from NATS's monitoring page ``/raftz``.

    Pass ``has_replica=False`` if the node may lack a replica of the stream, and so may only be routing requests.
    """
    for group in groups.get("$G", {}).values():
        role = Role.LEADER if group["state"] == "LEADER" else Role.FOLLOWER if group.get("leader") else Role.CANDIDATE
        return Status(role, group["term"])
    return Status(Role.CANDIDATE if has_replica else Role.FOLLOWER)


async def stream_at(node: Node) -> Document | None:
    """Return the node's report on its own replica of the stream, or None if it has none."""
    accounts = (await _monitored(node, "/jsz?accounts=true&streams=true") or {}).get("account_details", ())
    return next((stream for account in accounts for stream in account.get("stream_detail", ())), None)


class _Monitor(HttpConnection):
    """A connection to the monitoring port, which serves pages and has no keys."""

    async def read(self, key: str) -> Version:
        raise NotImplementedError("the monitoring port does not serve key-value requests")

    async def write(self, key: str, value: str) -> Version:
        raise NotImplementedError("the monitoring port does not serve key-value requests")


async def _monitored(node: Node, path: str) -> Document | None:
    """Fetch a monitoring page. Returns None if this version of NATS does not have it."""
    with await _Monitor.open(node.host, node.spare_port) as connection:
        status, body = await connection.request("GET", path)
    if status == 404:
        return None
    if status != 200:
        raise Unknown(f"status {status}")
    return dict(json.loads(body))
