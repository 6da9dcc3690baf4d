"""NATS JetStream as a key-value store: one replicated stream that keeps the last message of each subject.

That is how NATS's own buckets are made. Every write is flushed to disk before its answer (``sync_interval: always``),
which is not NATS's default. This adapter is the pattern for a store that must be set up before it serves.
"""

from __future__ import annotations

import base64
import json
import re
import secrets
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any
from urllib.parse import quote

from dkv_harness.system import Mismatch, NotApplied, Unknown, Version
from dkv_harness.systems.adapter import Adapter, Node, Role, Status
from dkv_harness.systems.connections import HttpConnection, TcpConnection

Document = dict[str, Any]

STREAM = "store"
REPLICAS_MAX = 5
"""NATS's own limit for a stream."""
SYNCS_SINCE = (2, 10)
"""Older servers know no ``sync_interval``, and flush every two minutes."""
DELETED = "KV-Operation: DEL\r\n"
RACES_MAX = 20
"""A cas on an absent key that others overtake so often gives up, certainly not applied."""
NO_MESSAGE, WRONG_SEQUENCE = 10037, 10071
"""JetStream's error codes. 10164, for a subject that is busy, is not definite: a deposed leader answers so while the
new one applies the same write."""


def subject_of(key: str) -> str:
    """One token, whatever the key has of dots, spaces and wildcards."""
    return f"{STREAM}.{quote(key, safe='').replace('.', '%2E')}"


def checked(reply: Document) -> Document:
    """Raises Mismatch or Unknown for a reply that is an error, except for a message that is absent."""
    error = reply.get("error")
    if error is None or error.get("err_code") == NO_MESSAGE:
        return reply
    if error.get("err_code") == WRONG_SEQUENCE:
        raise Mismatch
    raise Unknown(str(error.get("description")))


class NatsConnection(TcpConnection):
    """Any server takes any request and routes it to the stream's leader. A token is a sequence number of the stream."""

    _inbox, _asked = "", 0

    async def greet(self) -> None:
        """Raises OSError or EOFError."""
        await self.reader.readuntil(b"\r\n")
        self._inbox = f"_INBOX.{secrets.token_hex(8)}"
        options = json.dumps({"verbose": False, "headers": True, "no_responders": True})
        self.send(f"CONNECT {options}\r\nSUB {self._inbox}.* 1\r\n".encode())

    async def read(self, key: str) -> Version:
        """From the copy of the server that takes itself for the leader: NATS has no read that asks a majority."""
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
            with suppress(Mismatch):  # Perhaps by another delete, after which the key is still absent.
                return await self._write_after(key, last, value)
        raise NotApplied("CONTENTION")

    async def delete(self, key: str) -> None:
        """By a marker, as NATS's own clients do it. A purge of the subject is not ordered with a cas under way."""
        await self.call(subject_of(key), b"", DELETED)

    async def _last(self, key: str) -> Version:
        """The token of a key that was deleted is that of its marker."""
        found = (await self.api("MSG.GET", {"last_by_subj": subject_of(key)})).get("message")
        if found is None:
            return Version(None)
        is_deleted = DELETED.encode() in base64.b64decode(found.get("hdrs", ""))
        return Version(None if is_deleted else base64.b64decode(found.get("data", "")).decode(), found["seq"])

    async def _write_after(self, key: str, last: Version, value: str) -> Version:
        header = f"Nats-Expected-Last-Subject-Sequence: {last.token}\r\n"
        return Version(value, (await self.call(subject_of(key), value.encode(), header))["seq"])

    async def api(self, verb: str, request: Document) -> Document:
        """A request about the stream."""
        return await self.call(f"$JS.API.STREAM.{verb}.{STREAM}", json.dumps(request).encode())

    async def call(self, subject: str, body: bytes, header: str = "") -> Document:
        """Each request has a reply subject of its own, since two servers may answer one while the leader changes."""
        self._asked += 1
        inbox, head = f"{self._inbox}.{self._asked}", f"NATS/1.0\r\n{header}\r\n".encode() if header else b""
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
        raise NotApplied("NO_RESPONDERS")  # The server knew no subscriber, so it passed the request to nobody.
    try:
        return checked(json.loads(message[head_bytes:]))
    except ValueError as error:
        raise Unknown(f"a reply that is no JSON: {message[:100]!r}") from error


class Nats(Adapter):
    """Settings are those of the ``jetstream`` block. The spare port serves the monitoring pages."""

    program = ("nats-server",)
    install_hint = "Debian has it in nats-server"
    clocks = ()  # Go asks the kernel for the time, and not the C library.
    operations = ("read", "write", "cas", "delete")
    ordered_tokens = True
    recovery_s = 60.0  # An election waits for up to 9 s, and the streams' leaders are elected after the cluster's.
    stop_exit_codes = (1,)  # before 2.10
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
        # Without that page no term is known, and a deposed leader could not be told from a second one.
        stream = await stream_at(node)
        return Status(Role.MEMBER if stream is None or stream["cluster"].get("leader") else Role.CANDIDATE)

    async def digest(self, node: Node) -> str | None:
        """Of the counts alone: a server cannot be asked for the messages of its own copy."""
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
    """Of the page ``/raftz``. ``has_replica`` is False where a node may be without one, and then simply routes."""
    for group in groups.get("$G", {}).values():
        role = Role.LEADER if group["state"] == "LEADER" else Role.FOLLOWER if group.get("leader") else Role.CANDIDATE
        return Status(role, group["term"])
    return Status(Role.CANDIDATE if has_replica else Role.FOLLOWER)


async def stream_at(node: Node) -> Document | None:
    """What the node tells of its own replica; None without one."""
    accounts = (await _monitored(node, "/jsz?accounts=true&streams=true") or {}).get("account_details", ())
    return next((stream for account in accounts for stream in account.get("stream_detail", ())), None)


class _Monitor(HttpConnection):
    """Talks to the monitoring port, which has pages and no keys."""

    async def read(self, key: str) -> Version:
        raise NotImplementedError("the monitoring port has no keys")

    async def write(self, key: str, value: str) -> Version:
        raise NotImplementedError("the monitoring port has no keys")


async def _monitored(node: Node, path: str) -> Document | None:
    """None if this version has no such page."""
    with await _Monitor.open(node.host, node.spare_port) as connection:
        status, body = await connection.request("GET", path)
    if status == 404:
        return None
    if status != 200:
        raise Unknown(f"status {status}")
    return dict(json.loads(body))
