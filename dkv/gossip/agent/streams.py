"""Gossip's TCP connections, outgoing and incoming. Each carries one request and at most one answer."""

import asyncio
import os
import socket
from collections.abc import Callable, Coroutine
from typing import Any, Final

from dkv.gossip.agent.datagrams import source_address
from dkv.gossip.agent.faulty_links import FaultyLinks
from dkv.gossip.agent.reception import CHUNK_BYTES, Reception
from dkv.gossip.agent.views import Tally
from dkv.gossip.memberlist.events import StreamRequest
from dkv.gossip.wire.limits import BadPacket, TooLarge
from dkv.gossip.wire.messages import ErrorReply
from dkv.gossip.wire.packets import Envelope
from dkv.gossip.wire.particulars import Address
from dkv.gossip.wire.streams import StreamMessage, encode_stream
from dkv.protocol.addresses import is_wildcard
from dkv.runtime import transports
from dkv.runtime.connection_errors import end_connection

DIALS_MAX: Final = 64
"""The maximum number of outgoing gossip TCP connections that are open at once.

Further requests wait for their turn until their deadline. The value equals the number of addresses that an operator may
give in one ``serf join``.
"""


class NoAnswer(Exception):
    """A TCP request failed. The message gives the reason in words."""


class Dialling:
    """Makes gossip's outgoing TCP requests: connects, writes the request, and reads one answer.

    ``host`` is the listening address, from which connections are made. ``get_envelope`` returns the current label and
    keyring; it is a function because keys can be rotated. ``new_nonce`` returns 12 fresh random bytes.
    """

    def __init__(
        self,
        host: str,
        reception: Reception,
        tally: Tally,
        get_envelope: Callable[[], Envelope],
        new_nonce: Callable[[], bytes],
        links: FaultyLinks | None,
    ) -> None:
        self._source = None if is_wildcard(host) else (host, 0)
        self._reception = reception
        self._tally = tally
        self._get_envelope = get_envelope
        self._new_nonce = new_nonce
        self._links = links
        self._room = asyncio.Semaphore(DIALS_MAX)

    async def ask(self, request: StreamRequest, timeout_s: float) -> StreamMessage:
        """Send the request and return its answer within ``timeout_s``. Raises ``NoAnswer``."""
        try:
            async with asyncio.timeout(timeout_s), self._room:
                return await self._exchange(request)
        except TimeoutError:
            raise NoAnswer("no answer in time") from None
        except OSError as error:
            raise NoAnswer(os.strerror(error.errno) if error.errno and error.errno > 0 else str(error)) from None
        except BadPacket as bad:
            self._tally.refused[bad.kind] += 1
            raise NoAnswer(f"its answer was not understood: {bad}") from None
        except TooLarge as error:
            raise NoAnswer(str(error)) from None
        except Exception as error:
            end_connection(None, error)
            raise NoAnswer("this node had an internal error") from None

    async def _exchange(self, request: StreamRequest) -> StreamMessage:
        envelope = self._get_envelope()
        nonce = self._new_nonce() if envelope.keyring is not None else b""
        data = encode_stream(request.request, envelope, dialling=True, nonce=nonce)
        name = None if self._links is None else self._links.name_at(request.address)
        if self._links is not None:
            await self._links.pass_out(name, len(data))
        reader, writer = await asyncio.open_connection(*request.address, local_addr=self._source, limit=CHUNK_BYTES)
        try:
            self._tally.streams_opened += 1
            self._tally.stream_bytes_sent += len(data)
            transports.write(writer, data)
            answer = await self._reception.read(reader, envelope, dialling=True)
            if self._links is not None:
                await self._links.pass_in(name, len(data))
            return answer
        finally:
            writer.transport.abort()


STREAMS_MAX: Final = 64
"""The maximum number of open incoming TCP connections. Even in a cluster of thousands, only a few are open."""

Answer = Callable[[StreamMessage, Address], StreamMessage | None]
"""Takes a request and its source, and returns the answer, or None to close the connection without one."""


class Listening:
    """Serves incoming TCP requests: reads one message, writes at most one, and closes the connection.

    With more than ``STREAMS_MAX`` connections the oldest is dropped, because a normal exchange takes only milliseconds.
    The callback ``refused(kind, source, why)`` is called when a request is malformed or times out, or when its answer
    is too large.
    """

    def __init__(
        self,
        reception: Reception,
        tally: Tally,
        answer: Answer,
        get_envelope: Callable[[], Envelope],
        new_nonce: Callable[[], bytes],
        refused: Callable[[str, Address, str], None],
        spawn: Callable[[Coroutine[Any, Any, None]], object],
        timeout_s: float,
        links: FaultyLinks | None,
    ) -> None:
        self._reception = reception
        self._tally = tally
        self._answer = answer
        self._get_envelope = get_envelope
        self._new_nonce = new_nonce
        self._refused = refused
        self._spawn = spawn
        self._timeout_s = timeout_s
        self._links = links
        self._server: asyncio.Server | None = None
        self._is_closed = False
        self._writers: dict[asyncio.StreamWriter, None] = {}

    async def open(self, sock: socket.socket) -> None:
        """Start accepting connections on a bound socket, and take ownership of it."""
        self._server = await asyncio.start_server(self._arrive, sock=sock, limit=CHUNK_BYTES, backlog=STREAMS_MAX)

    def close(self) -> None:
        """Stop listening and abort all connections."""
        self._is_closed = True
        if self._server is not None:
            self._server.close()
        for writer in self._writers:
            writer.transport.abort()

    def _arrive(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._is_closed:  # It was accepted just before ``close``.
            writer.transport.abort()
            return
        if len(self._writers) >= STREAMS_MAX:
            oldest = next(iter(self._writers))
            del self._writers[oldest]
            oldest.transport.abort()
            self._tally.refused["busy"] += 1
        writer.transport.set_write_buffer_limits(0)  # ``drain`` then returns only when everything is written.
        self._writers[writer] = None
        self._tally.streams_accepted += 1
        self._spawn(self._serve(reader, writer))

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        source = source_address(*(writer.get_extra_info("peername") or ("?", 0))[:2])
        try:
            async with asyncio.timeout(self._timeout_s):
                await self._exchange(reader, writer, source)
            writer.close()
        except TimeoutError:
            self._refused("timeout", source, "timed out reading the request or sending the reply")
        except TooLarge as error:
            self._refused("answer", source, str(error))
        except OSError:
            self._tally.refused["connection"] += 1
        except Exception as error:
            end_connection(writer.transport, error)
        finally:
            self._writers.pop(writer, None)
            if not writer.is_closing():
                writer.transport.abort()

    async def _exchange(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, source: Address) -> None:
        envelope = self._get_envelope()
        name = None
        try:
            request = await self._reception.read(reader, envelope, dialling=False)
        except BadPacket as bad:
            self._refused(bad.kind, source, str(bad))
            answer: StreamMessage | None = ErrorReply(error=str(bad))  # The other side's operator sees this.
        else:
            if self._links is not None:
                name = self._links.sender_of(request, source)
                await self._links.pass_in(name, 0)
            answer = self._answer(request, source)
        if answer is None:
            return
        envelope = self._get_envelope()
        nonce = self._new_nonce() if envelope.keyring is not None else b""
        data = encode_stream(answer, envelope, dialling=False, nonce=nonce)
        if self._links is not None:
            await self._links.pass_out(name, len(data))
        self._tally.stream_bytes_sent += len(data)
        transports.write(writer, data)
        await writer.drain()
