"""One connection of a *rough caller*: an HTTP client that does anything that TCP and HTTP allow.

It pipelines its request among other requests for any route, and sends bodies in chunks or after ``Expect``. It may
stall, close or reset the connection at any byte. ``draw_script`` makes all these choices from a seed, and
``Conversation`` carries them out.
"""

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
"""The range from which the duration of a deliberate stall in the middle of a request is drawn.

After 1 to 1.5 s, a node hands a half-sent request over from its fast HTTP path (the "lane") to aiohttp. The range
includes stalls that end before and after that handover.
"""
MOMENT_S = 0.02
"""The maximum length of the client's short random waits.

A commit takes a few milliseconds, so these waits end before, during or after a commit.
"""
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
    Request("GET", "/hashkv"),
    Request("GET", "/livez"),
    Request("GET", "/nowhere"),
)
"""Filler requests, which are pipelined before and after the request that the history records.

Some go through the Raft log, but none changes any data that a check reads.
"""
WATCH = Request("GET", "/v1/watch?prefix=rough")
"""A filler request that opens a watch, so its reply never ends.

It would block later replies in a pipeline. So it is never sent before the real request, which the history records.
"""


class Ending(Enum):
    """How the client ends a connection after sending its last byte. With ``WAIT`` and ``HALF_CLOSE`` it reads the
    replies.
    """

    WAIT = auto()
    HALF_CLOSE = auto()
    HANG_UP = auto()
    RESET = auto()


@dataclass(frozen=True, slots=True)
class Script:
    """The plan for one connection: send each of ``pieces``, pause for the seconds paired with it, and finally apply
    ``ending``.

    The pieces contain one real request, which the history records, among filler requests. ``place`` is the number of
    fillers before the real request. ``is_whole`` says whether the real request is sent completely.
    """

    pieces: tuple[tuple[bytes, float], ...]
    ending: Ending
    place: int
    is_whole: bool

    @property
    def stalls(self) -> bool:
        return any(pause_s > MOMENT_S for _, pause_s in self.pieces)


def draw_script(rng: random.Random, request: Request, headers: Mapping[str, str], rough_share: float) -> Script:
    """Randomly choose a ``Script`` for sending ``request``. ``headers`` are added to every request.

    ``rough_share`` is the probability that the script disrupts the connection.
    """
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
    """Encode a request as its head and its body, in a randomly chosen one of the framings that HTTP/1.1 allows."""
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
    """Runs a ``Script`` on one connection.

    A script sends one real request among filler requests. ``reply`` is the reply to the real request, if it arrived.
    """

    def __init__(self, script: Script) -> None:
        self._script = script
        self.reply: Reply | None = None
        self.may_arrive = script.is_whole
        """Whether the node may have received the request, or may still receive it."""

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
