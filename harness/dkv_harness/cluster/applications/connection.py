"""``Connection`` proxies one connection from an application to a node, and applies the active faults to it.

The proxy terminates TLS, using the node's own certificate, because it has to rewrite the node addresses in replies.
"""

import asyncio
import json
import math
import select
import socket
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

from dkv_harness.cluster.applications.faults import LinkFaults
from dkv_harness.cluster.applications.framing import NotHttp
from dkv_harness.cluster.applications.side import End, Side, reset_on_close
from dkv_harness.cluster.applications.tap import Tap
from dkv_harness.cluster.applications.translation import Translator, Untranslatable
from dkv_harness.cluster.definitions.application_faults import LOSE_REPLIES, RESET

_TLS_HANDSHAKE = b"\x16"
_HUNG_UP = getattr(select, "POLLRDHUP", select.POLLHUP)
"""The poll event that means that the peer has finished sending, even if unread data remains in the socket.

Only Linux has POLLRDHUP, so other systems use POLLHUP.
"""
_HANDSHAKE_TRIPS = 2
"""The number of one-way trips that a TCP handshake needs before a request can be sent.

A TLS 1.3 handshake adds the same number again.
"""


class Route(Protocol):
    """The interface that a proxied ``Connection`` needs from the link between its application and its node."""

    faults: LinkFaults
    tap: Tap

    def translate(self, address: str) -> str: ...

    def serving_context(self) -> ssl.SSLContext: ...

    async def dial(self, protocol: asyncio.Protocol, *, is_tls: bool) -> None: ...


class Connection:
    """One proxied connection between an application and a node. It takes ownership of the socket ``accepted``.

    ``on_end`` is called when both sides are closed, and may be called more than once.
    """

    def __init__(self, accepted: socket.socket, route: Route, on_end: Callable[[Connection], None]) -> None:
        self._accepted: socket.socket | None = accepted
        """The application's socket. It is None once an asyncio transport owns the socket, or the socket is closed."""
        self._route = route
        self._faults = route.faults
        self._on_end = on_end
        self._translator = Translator(route.translate)
        self._application = Side(route.faults, self._on_request, self._on_application_lost, self._on_application_eof)
        self._node = Side(route.faults, self._on_reply, self._on_node_lost)
        self._application.peer = self._node
        self._node.peer = self._application
        self._is_mute = False
        """Whether all further replies on this connection are dropped, because one reply was dropped.

        The application would mistake a later reply for the lost one.
        """
        self._awaits_reset = False
        self._faults_changed = asyncio.Event()
        self._opening = asyncio.create_task(self._open(accepted))
        self._opening.add_done_callback(lambda _: self._close_accepted())

    def follow_faults(self) -> None:
        """Apply the link's current faults to this connection. Call this whenever the faults have changed."""
        if not self._application.is_lost and self._faults.fire(RESET):
            self.reset()
            return
        if self._awaits_reset and not self._faults.has(LOSE_REPLIES):
            self._awaits_reset = False
            self._application.send(End.RESET)
        self._faults_changed.set()
        self._node.flush()
        self._application.flush()

    def reset(self) -> None:
        self._opening.cancel()
        self._application.reset()
        self._node.reset()
        self._on_end(self)

    async def _open(self, accepted: socket.socket) -> None:
        """Set up both sides of the proxied connection.

        The connection to the node is opened first, so that a paused node also stalls the application's TLS handshake.
        """
        try:
            first = await _first_byte(accepted)
            if not first or self._faults.fire(RESET):
                raise ConnectionResetError
            is_tls = first == _TLS_HANDSHAKE
            await self._wait_for_link(_HANDSHAKE_TRIPS * (2 if is_tls else 1))
            if is_tls:
                _raise_if_hung_up(accepted)
            context = self._route.serving_context() if is_tls else None
            await self._route.dial(self._node, is_tls=is_tls)
            if is_tls:
                _raise_if_hung_up(accepted)
            self._accepted = None
            await asyncio.get_running_loop().connect_accepted_socket(lambda: self._application, accepted, ssl=context)
        except OSError:
            self.reset()

    def _close_accepted(self) -> None:
        if self._accepted is not None:
            reset_on_close(self._accepted)
            self._accepted.close()
            self._accepted = None

    async def _wait_for_link(self, trips: int) -> None:
        began_s = time.monotonic()
        while wait_s := self._faults.wait_s(time.monotonic() - began_s, trips):
            self._faults_changed.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s if wait_s < math.inf else None):
                    await self._faults_changed.wait()

    def _on_request(self, data: bytes) -> None:
        if not self._is_mute:
            self._translator.note_sent(data)
        self._node.send(data)

    def _on_reply(self, data: bytes) -> None:
        if self._is_mute:
            self._faults.fire(LOSE_REPLIES)
            return
        try:
            for part, is_cut in self._route.tap.passing(self._translator.translated(data)):
                if is_cut:
                    self._end_with(part.data[: len(part.data) // 2])
                    return
                if not part.is_preliminary and self._faults.fire(LOSE_REPLIES):
                    self._is_mute = self._awaits_reset = True
                    return
                self._application.send(part.data)
        except Untranslatable as error:
            self._end_with(_bad_gateway(untranslatable(error.args[0])))
        except NotHttp:
            self.reset()

    def _end_with(self, data: bytes) -> None:
        self._is_mute = True
        self._application.send(data)
        self._application.send(End.CLOSE)

    def _on_application_eof(self) -> bool:
        if not self._is_mute:
            self._node.send(End.EOF)
        return not self._is_mute

    def _on_application_lost(self, _: End) -> None:
        self._node.send(End.CLOSE)  # A reset would discard requests that were sent before it.
        if self._node.is_lost:
            self._on_end(self)

    def _on_node_lost(self, end: End) -> None:
        if not self._is_mute:
            self._application.send(end)
        if self._application.is_lost:
            self._on_end(self)


def untranslatable(address: str) -> str:
    """Return the error message for a node's reply that contained an ``address`` which the proxy does not know.

    The proxy does not forward such a reply, because the application could use the address to bypass the injected
    faults.
    """
    return (
        f"a reply named {address}, which is no node of this testbed. The application got status 502 instead, because "
        "it could go around its faults there. Add nodes only with `dkv-harness add`"
    )


def _bad_gateway(text: str) -> bytes:
    body = json.dumps({"error": f"dkv-harness: {text}"}).encode()
    head = b"HTTP/1.1 502 Bad Gateway\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n" % len(body)
    return head + body


def _raise_if_hung_up(accepted: socket.socket) -> None:
    """Raise ConnectionResetError if the application has closed its connection before the TLS handshake.

    The application cannot have sent a request on it. A long network cut leaves thousands of such abandoned connections.
    Their handshakes would delay the live connections until those time out too.
    """
    poll = select.poll()
    poll.register(accepted, _HUNG_UP)
    if poll.poll(0):
        raise ConnectionResetError


async def _first_byte(accepted: socket.socket) -> bytes:
    """Wait for the socket's first byte and return it without consuming it. Return ``b""`` at the end of the stream."""
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    loop.add_reader(accepted, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(accepted)
    return accepted.recv(1, socket.MSG_PEEK)
