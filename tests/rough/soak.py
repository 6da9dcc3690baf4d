"""Sends seeded rough connections to every port of one node, and samples what the node holds in between.

The connections to the REST port are those of ``chaos``, on more routes. Some are garbled, and with TLS some break off
in the handshake or send a bad record. The other ports get their own protocol's first message, garbled or cut.
"""

import asyncio
import random
import re
import socket
import ssl
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import psutil
import uvloop
from dkv_harness.cluster.access.exchange import Credentials
from dkv_harness.systems.clients.rough_http import FILLERS, WATCH, Conversation, Ending, Script, draw_script

from dkv.client import Client
from dkv.client.requests.protocol import Request
from dkv.gossip.wire.messages import Ping
from dkv.gossip.wire.packets import Envelope
from dkv.gossip.wire.streams import encode_stream
from dkv.net.handshake import NONCE_BYTES, Dialler
from tests.pki import Pki
from tests.system.processes import PATIENCE_S, Process
from tests.waiting import eventually

AT_ONCE = 100
"""The connections that are open together. Most of them are stalled."""
REPLY_S = 1.0
RESUMED_SHARE = 0.9
LOG_OPTIONS = "[raft_options]\ncheckpoint_entries = 500\nkeep_entries = 100\n"
"""A short log, since by default the log's own growth would hide a leak."""
REQUESTS = (
    *FILLERS,
    WATCH,
    Request("GET", "/v1/kv/large?raw"),
    Request("PUT", "/v1/kv/large?raw&cas=1", b"x" * 140_000),
    Request("PUT", "/v1/locks/rough?id=a&ttl=0.05&wait=0.1"),
    Request("PUT", "/v1/locks/rough?id=b&ttl=0.05&wait=0.1"),
    Request("DELETE", "/v1/locks/rough?id=a"),
    Request("GET", "/v1/backup"),
    Request("GET", "/readyz", headers={"Connection": "close"}),
    Request("GET", "/livez", headers={"Connection": "upgrade", "Upgrade": "websocket"}),
    Request("GET", "http://localhost:1/v1/kv/rough"),
    Request("CONNECT", "localhost:1"),
    Request("OPTIONS", "*", headers={"Origin": "http://localhost"}),
    Request("GET", "/v1/kv/rough", headers={"Keep-Alive": "pipeline, group=1", "X-Request-Id": "a"}),
    Request("GET", "/v1/kv/rough", headers={"Authorization": "Bearer wrong", "X-DKV-Timeout": "0.01"}),
)
NOISE = (b"", b"\0", b"\xff", b"\r\n", b" ", b"%", b"[", b":", b"-1", b"9" * 30)


class Sample(NamedTuple):
    """What the node holds after so many ``connections``. ``errors`` is its count of unexpected exceptions."""

    connections: int
    descriptors: int
    memory_bytes: int
    in_flight: int
    errors: int


def first_messages(cluster: str) -> dict[str, bytes]:
    """Return what a well-behaved caller sends first to each port but the REST port."""
    rpc = ({"Command": "handshake", "Seq": 1}, {"Version": 1}, {"Command": "members", "Seq": 2})
    return {
        "raft": Dialler(cluster, None, "n9.00000000", bytes(NONCE_BYTES), expected="n1.00000000").hello(),
        "gossip": encode_stream(Ping(sequence=1), Envelope(), dialling=True, nonce=b""),
        "gossip_rpc": b"".join(map(msgspec.msgpack.encode, rpc)),
        "fault_port": b"PUT /faults/links HTTP/1.1\r\nHost: localhost:1\r\nContent-Length: 2\r\n\r\n{}",
    }


def _garbled(rng: random.Random, data: bytes) -> bytes:
    for _ in range(rng.randint(1, 3)):
        at = rng.randint(0, min(len(data), rng.choice((40, 1000))))
        data = data[:at] + rng.choice((*NOISE, rng.randbytes(1))) + data[at + rng.randint(0, 2) :]
    return data


def _broken_off(rng: random.Random, message: bytes) -> Script:
    data = rng.choice((message, _garbled(rng, message), message[: rng.randrange(len(message))]))
    ending = rng.choice((Ending.HALF_CLOSE, Ending.HANG_UP, Ending.RESET))
    return Script(((data, rng.choice((0.0, 0.005))),), ending, 0, is_whole=False)


class Resuming(ssl.SSLContext):
    """A client's context whose connections resume one session of TLS 1.2, which costs a twentieth of a handshake."""

    session: ssl.SSLSession | None = None

    def wrap_bio(self, *arguments: Any, **options: Any) -> ssl.SSLObject:
        return super().wrap_bio(*arguments, **options, session=self.session)


def _resuming(address: str, ca: Path) -> Resuming:
    context, (host, port) = Resuming(ssl.PROTOCOL_TLS_CLIENT), address.split(":")
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    context.load_verify_locations(ca)
    with context.wrap_socket(socket.create_connection((host, int(port)), PATIENCE_S), server_hostname=host) as first:
        context.session = first.session
    return context


class Soak:
    """One running node, and the rough connections that it has had."""

    def __init__(self, node: Process, credentials: Credentials, seed: int) -> None:
        self.node, self.credentials, self._seed, self._tls = node, credentials, seed, credentials.context()
        self.addresses = {**node.ready, "fault_port": f"127.0.0.1:{node.ready['fault_port']}"}
        self._messages = first_messages(node.ready["cluster"])
        self.connections = self.answered = 0
        self._idle_sockets = max(self._sockets() for _ in range(3))  # A file may be opened between the two counts.
        self._resuming = credentials.ca and _resuming(node.ready["rest"], credentials.ca)

    def client(self) -> Client:
        return Client(self.addresses["rest"], PATIENCE_S, token=self.credentials.token, ca=self.credentials.ca)

    def send(self, count: int) -> None:
        """Make the next ``count`` connections, unless the node ends first."""
        numbers = iter(range(self.connections, self.connections + count))

        async def one_by_one() -> None:
            for number in numbers:
                if self.node.child.poll() is None:
                    await self._connect(random.Random(f"{self._seed} {number}"))
                    self.connections += 1

        async def together() -> None:
            await asyncio.gather(*(one_by_one() for _ in range(AT_ONCE)))

        uvloop.run(together())
        code = self.node.child.poll()
        assert code is None, f"ended with {code} after {self.connections}: {self.node.output()[-2000:]}"

    def at_rest(self) -> Sample:
        """Wait until the node has let go of every socket and request, which may take the 10 s that a body has."""
        eventually(lambda: self.sample().in_flight, 0)
        self.wait_for_sockets()
        return self.sample()

    def wait_for_sockets(self) -> None:
        eventually(lambda: max(0, self._sockets() - self._idle_sockets), 0)

    def _sockets(self) -> int:
        """Count descriptors without a file: a socket that was reset is no longer listed as a connection."""
        process = psutil.Process(self.node.child.pid)
        return process.num_fds() - len(process.open_files())

    def sample(self) -> Sample:
        process = psutil.Process(self.node.child.pid)
        descriptors, memory_bytes = process.num_fds(), process.memory_info().rss
        with closing(self.credentials.connection(self.addresses["rest"], PATIENCE_S)) as connection:
            connection.request("GET", "/metrics")
            metrics = dict(re.findall(r"(?m)^(\w+) (\d+)\.0$", connection.getresponse().read().decode()))
        in_flight, errors = int(metrics["dkv_http_requests_in_flight"]), int(metrics["dkv_connection_errors_total"])
        return Sample(self.connections, descriptors, memory_bytes, in_flight, errors)

    async def _connect(self, rng: random.Random) -> None:
        port, tls, kind = "rest", self._resuming if rng.random() < RESUMED_SHARE else self._tls, rng.random()
        script = draw_script(rng, rng.choice(REQUESTS), self.credentials.headers, rough_share=0.9)
        if kind < 0.1:
            port, tls = rng.choice([*self._messages]), None
            script = _broken_off(rng, self._messages[port])
        elif kind < 0.3:
            script = replace(script, pieces=tuple((_garbled(rng, data), pause_s) for data, pause_s in script.pieces))
        elif kind < 0.4 and tls is not None:
            with suppress(OSError):
                async with asyncio.timeout(PATIENCE_S):
                    await self._break_tls(rng, tls, script.pieces[0][0])
            return
        conversation = Conversation(script)
        await conversation.run(self.addresses[port], tls, PATIENCE_S, REPLY_S)
        self.answered += conversation.reply is not None

    async def _break_tls(self, rng: random.Random, context: ssl.SSLContext, data: bytes) -> None:
        """Garble the first or the second flight of the handshake, or a record in the middle of the requests."""
        incoming, outgoing, flights = ssl.MemoryBIO(), ssl.MemoryBIO(), rng.randint(1, 3)
        tls = context.wrap_bio(incoming, outgoing, server_hostname="127.0.0.1")
        reader, writer = await asyncio.open_connection(*self.addresses["rest"].split(":"))
        with closing(writer), suppress(RuntimeError):  # uvloop raises it for a write after a reset.
            with suppress(ssl.SSLWantReadError):
                tls.do_handshake()
            if flights > 1:
                writer.write(outgoing.read())
                incoming.write(await reader.read(1 << 16))
                tls.write(data[: rng.randint(1, len(data))])
            if flights > 2:
                writer.write(outgoing.read())
                await asyncio.sleep(0.02)
                tls.write(data)
            writer.write(_garbled(rng, outgoing.read()))
            await asyncio.sleep(0.005)


@contextmanager
def soaking(directory: Path, seed: int, *, is_secured: bool) -> Iterator[Soak]:
    """Run a node with all its ports open, and with TLS and tokens if it ``is_secured``."""
    (directory / "dkv.toml").write_text(LOG_OPTIONS)
    flags = ["--config", str(directory / "dkv.toml"), "--fault-port", "0", "--gossip-rpc", "127.0.0.1:0"]
    credentials = Credentials()
    if is_secured:
        pki, token = Pki(directory / "tls"), random.Random(seed).randbytes(24).hex()
        (directory / "token").write_text(token)
        flags += [*pki.flags("n1"), "--token-file", str(directory / "token")]
        credentials = Credentials(pki.ca, token)
    with closing(Process(directory, "n1", *flags)) as node:
        soak = Soak(node.wait_ready(), credentials, seed)
        with soak.client() as client:
            client.set("large", "x" * 200_000)
        yield soak
