"""One connection of a *rough caller*: an HTTP client that does whatever TCP and HTTP allow.

It pipelines its request among others of any route, sends bodies in chunks or behind ``Expect``, and stalls, hangs up or
resets at any byte. ``draw_script`` decides all that from a seed, and ``Conversation`` carries it out.
"""

from __future__ import annotations

import asyncio
import random
import socket
import ssl
import struct
from collections.abc import Mapping
from contextlib import closing, suppress
from dataclasses import dataclass
from enum import Enum, auto
from itertools import pairwise

from dkv.client.requests.protocol import Reply, Request
from dkv.client.transport.http1 import ReplyStream, Target
from dkv.runtime import transports

STALL_S = (0.9, 1.8)
"""The range of a stall. After 1 to 1.5 s a node hands a half-sent request from its lane to aiohttp."""
MOMENT_S = 0.02
"""The longest of the short waits. A commit takes some milliseconds, so they end before, during and after one."""
CHUNKS_MAX = 64
READ_BYTES = 64 * 1024

FILLERS = (
    Request("GET", "/v1/kv/rough"),
    Request("GET", "/v1/kv/rough?level=none"),
    Request("PUT", f"/v1/kv/rough?raw&cas={2**52}", b"never"),
    Request("DELETE", "/v1/kv/rough?forward=1"),
    Request("POST", "/", b'[{"cmd":"get","key":"rough"},{"cmd":"delete","key":"rough"}]'),
    Request("POST", "/", b"no JSON"),
    Request("POST", "/v1/txn", b'{"then":[{"cmd":"get","key":"rough"}]}'),
    Request("GET", "/v1/kv?prefix=rough"),
    Request("GET", "/v1/locks/rough"),
    Request("GET", "/status"),
    Request("GET", "/livez"),
    Request("GET", "/nowhere"),
)
"""The requests around the one that counts. Some pass through the log, but none changes what a check looks at."""
WATCH = Request("GET", "/v1/watch?prefix=rough")
"""A filler whose reply has no end, so it never comes before the request that counts."""


class Ending(Enum):
    """What the caller does after its last byte. After ``WAIT`` and ``HALF_CLOSE`` it reads."""

    WAIT = auto()
    HALF_CLOSE = auto()
    HANG_UP = auto()
    RESET = auto()


@dataclass(frozen=True, slots=True)
class Script:
    """What one connection does: it sends each of ``pieces`` and pauses for the seconds beside it, and then ends.

    ``place`` is the number of requests before the one that counts, and ``is_whole`` whether all of that one is sent.
    """

    pieces: tuple[tuple[bytes, float], ...]
    ending: Ending
    place: int
    is_whole: bool

    @property
    def stalls(self) -> bool:
        return any(pause_s > MOMENT_S for _, pause_s in self.pieces)


def draw_script(rng: random.Random, request: Request, headers: Mapping[str, str], rough_share: float) -> Script:
    """Draw how to send ``request``. ``rough_share`` of the scripts break off. ``headers`` go with every request."""
    is_rough = rng.random() < rough_share
    counts = (0, 1, 2, 4) if is_rough else (0, 0, 0, 0, 1, 2)
    before = rng.choices(FILLERS, k=rng.choice(counts))
    after = rng.choices((*FILLERS, WATCH), k=rng.choice(counts))
    data = b""
    ends = list[int]()
    pauses_s = dict[int, float]()
    for each in (*before, request, *after):
        head, body = _framed(rng, each, headers)
        if b"\r\nExpect:" in head:  # Like curl, it sends the body after a while also without an invitation.
            pauses_s[len(data) + len(head)] = rng.uniform(0.001, MOMENT_S / 3)
        data += head + body
        ends.append(len(data))
    ending = rng.choice((Ending.HALF_CLOSE, Ending.HANG_UP, Ending.HANG_UP, Ending.RESET)) if is_rough else Ending.WAIT
    size = rng.randint(1, len(data)) if is_rough and rng.random() < 0.3 else len(data)
    pauses_s[size] = _moment_s(rng) if is_rough and rng.random() < 0.6 else 0.0
    if rng.random() < 0.2:
        pauses_s[rng.randint(1, size)] = _moment_s(rng)
    if rng.random() < rough_share / 8:
        pauses_s[rng.choice((size, rng.randint(1, size)))] = rng.uniform(*STALL_S)
    cuts = sorted(at for at in pauses_s if at <= size)
    pieces = tuple((data[start:end], pauses_s[end]) for start, end in pairwise((0, *cuts)))
    return Script(pieces, ending, len(before), size >= ends[len(before)])


def _moment_s(rng: random.Random) -> float:
    return MOMENT_S * rng.random() ** 2


def _framed(rng: random.Random, request: Request, shared: Mapping[str, str]) -> tuple[bytes, bytes]:
    """Return a request's head and body, in one of the ways that HTTP/1.1 has to send them."""
    headers = {"Host": "localhost", **shared, **request.headers}
    body = request.body
    if body and rng.random() < 0.35:
        headers["Expect"] = "100-continue"
    if body and rng.random() < 0.2:
        headers["Transfer-Encoding"] = "chunked"
        size = rng.randint(1 + len(body) // CHUNKS_MAX, len(body))
        chunks = [body[at : at + size] for at in range(0, len(body), size)]
        body = b"".join(b"%x\r\n%b\r\n" % (len(chunk), chunk) for chunk in (*chunks, b""))
    elif body:
        headers["Content-Length"] = str(len(body))
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    return f"{request.method} {request.path} HTTP/1.1\r\n{lines}\r\n".encode(), body


class Conversation:
    """Carries a script out. ``reply`` is that to the request that counts, if it came."""

    def __init__(self, script: Script) -> None:
        self._script = script
        self.reply: Reply | None = None
        self.may_arrive = script.is_whole
        """Whether the node may have got the request, or may get it yet."""

    async def run(self, address: str, tls: ssl.SSLContext | None, connect_s: float, reply_s: float) -> None:
        """Connect and follow the script. ``connect_s`` and ``reply_s`` limit the two waits."""
        target = Target(address)
        try:
            async with asyncio.timeout(connect_s):
                reader, writer = await asyncio.open_connection(target.host, target.port, ssl=tls)
        except OSError:
            self.may_arrive = False
            return
        try:
            with suppress(OSError):  # This includes the timeout and a truncated reply.
                await self._send(writer)
                if self._script.ending in (Ending.WAIT, Ending.HALF_CLOSE):
                    async with asyncio.timeout(reply_s):
                        await self._read(reader)
        finally:
            writer.transport.abort()  # An orderly TLS shutdown would wait for a paused node.

    async def _send(self, writer: asyncio.StreamWriter) -> None:
        ending = self._script.ending
        if ending is Ending.RESET and not writer.is_closing() and (sock := writer.get_extra_info("socket")):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        for data, pause_s in self._script.pieces:
            transports.write(writer, data)
            if pause_s:
                await asyncio.sleep(pause_s)
        if ending is Ending.HALF_CLOSE and not writer.is_closing():
            if writer.can_write_eof():
                writer.write_eof()
            else:
                writer.close()

    async def _read(self, reader: asyncio.StreamReader) -> None:
        replies = list[Reply]()
        wanted = self._script.place + 1
        with closing(ReplyStream()) as stream:
            while len(replies) < wanted and stream.keeps_alive:
                replies += stream.feed(await reader.read(READ_BYTES), wanted - len(replies))
        if len(replies) == wanted and self._script.is_whole:
            self.reply = replies[-1]
