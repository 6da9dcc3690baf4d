"""A minimal HTTP connection from one Locust user to one node.

A general-purpose HTTP client would use five times as much CPU per request as Locust itself does.
"""

import socket
import ssl
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from ipaddress import ip_address
from time import perf_counter
from typing import Any

from gevent import get_hub, getcurrent
from gevent.monkey import get_original

from dkv.client.transport import trust
from dkv.client.transport.dialling import dial
from dkv.client.transport.http1 import ReplyReader, Target
from dkv_harness.generators.responses import READ_BYTES, Response, usual_reply
from dkv_harness.load.clients import open_files

_CLOSED = (ConnectionError, ssl.SSLEOFError, ssl.SSLZeroReturnError)
_READABLE = 1
_poll = get_original("select", "poll")


class RequestEncoder:
    """Encodes the requests for one node, which all have the same ``headers``."""

    def __init__(self, node: str, headers: Mapping[str, str], *, is_tls: bool) -> None:
        target = Target(node, is_tls)
        lines = "".join(f"{name}: {value}\r\n" for name, value in {"Host": target.header, **headers}.items())
        self._prefix = target.prefix
        self._rest = f" HTTP/1.1\r\n{lines}Content-Length: ".encode("latin-1")

    def encode(self, method: str, path: str, body: bytes) -> bytes:
        return b"%b%b%d\r\n\r\n%b" % (f"{method} {self._prefix}{path}".encode(), self._rest, len(body), body)


class Connection:
    """An HTTP connection for one request at a time. It opens on demand, and closes after any error."""

    def __init__(self, node: str, tls: ssl.SSLContext | None, headers: Mapping[str, str], timeout_s: float) -> None:
        self._node = node
        self._tls = tls
        self._timeout_s = timeout_s
        self._encoder = RequestEncoder(node, headers, is_tls=tls is not None)
        self._socket: socket.socket | None = None
        self._readable: Any = None
        self._timer: Any = None
        self._waiting: Any = None
        """The greenlet that is currently waiting for a reply, or None. Its wait times out at ``_deadline_s``."""
        self._deadline_s = 0.0
        self._hub = get_hub()

    def exchange(self, method: str, path: str, body: bytes, *, may_repeat: bool = False) -> Response:
        """Send a request and wait for the reply. A connection error is returned as a response with status 0.

        A server may close a keep-alive connection just as a request is sent on it, as nginx does when it reloads. If
        ``may_repeat`` is true, such a request is retried once on a new connection (RFC 9112 §9.3.1). Pass it only for
        reads.
        """
        request = self._encoder.encode(method, path, body)
        try:
            if self._socket is not None and _is_readable(self._socket):
                self.close()
            is_kept = self._socket is not None
            stream = self._socket or self._open()
            data = self._ask(stream, request)
            if not data and is_kept and may_repeat:
                self.close()
                stream = self._open()
                data = self._ask(stream, request)
            response = usual_reply(data) or self._parsed(stream, data)
        except (OSError, UnicodeError) as error:
            trust.clear_errors(is_tls=self._tls is not None)
            self.close()
            return Response.failed(error)
        except BaseException:
            # The user is being stopped. The late reply must not be taken for the answer to a request in ``on_stop``.
            self.close()
            raise
        return response

    def _ask(self, stream: socket.socket, request: bytes) -> bytes:
        """Send a request, and return the first bytes of its reply. The result is empty if the server closed the
        connection.
        """
        with suppress(*_CLOSED):
            if (sent := stream.send(request)) < len(request):
                stream.sendall(request[sent:])
            self._wait_readable()
            return stream.recv(READ_BYTES)
        trust.clear_errors(is_tls=self._tls is not None)
        return b""

    def close(self) -> None:
        if stream := self.detach():
            stream.close()

    def detach(self) -> socket.socket | None:
        """Give the socket to the caller, or None if the connection is not open."""
        stream = self._socket
        if stream is not None:
            self._stop_timer()
            self._readable.close()
            self._socket = None
        return stream

    def _open(self) -> socket.socket:
        self._socket = connect(self._node, self._timeout_s, self._tls)
        self._readable = self._hub.loop.io(self._socket.fileno(), _READABLE)
        return self._socket

    def _wait_readable(self) -> None:
        """Wait until the socket is readable, that is, until the reply starts to arrive.

        This is cheaper than gevent's own ``recv``, which would first try a read that almost always fails. The gevent
        I/O watcher and the timeout timer are left running between requests. Starting and stopping them would cost a
        tenth of a request's CPU time.
        """
        self._deadline_s = perf_counter() + self._timeout_s
        if self._timer is None:
            self._start_timer(self._timeout_s)
        if not self._readable.active:
            self._readable.start(self._on_readable)
        self._waiting = getcurrent()
        try:
            self._hub.switch()
        finally:
            self._waiting = None

    def _on_readable(self) -> None:
        if self._waiting is None:
            self._readable.stop()  # Otherwise an idle connection that the node has closed would keep the loop busy.
        else:
            self._waiting.switch()

    def _start_timer(self, seconds: float) -> None:
        self._timer = self._hub.loop.timer(seconds)
        self._timer.start(self._on_timer, update=True)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.close()
            self._timer = None

    def _on_timer(self) -> None:
        """Handle the timeout timer: raise TimeoutError in the waiting greenlet if its deadline has passed.

        If the timer was started for an earlier request, restart it for the remaining time instead.
        """
        self._stop_timer()
        if self._waiting is None:
            return
        left_s = self._deadline_s - perf_counter()
        if left_s > 0:
            self._start_timer(left_s)
        else:
            self._waiting.throw(TimeoutError("timed out"))

    def _parsed(self, stream: socket.socket, data: bytes) -> Response:
        reader = ReplyReader()
        # Bounded: the reader limits the reply's size, and the socket's timeout limits each wait.
        while (reply := reader.feed(data)) is None:
            data = stream.recv(READ_BYTES)
        if not reader.keeps_alive:
            self.close()
        return Response.of(reply.status, reply.body, reply.headers)


def connect(node: str, timeout_s: float, tls: ssl.SSLContext | None) -> socket.socket:
    """Open a connection. Raises TimeoutError, and ConnectionRefusedError for any other error."""
    try:
        open_files.check_room()
        return _dial(node, timeout_s, tls)
    except TimeoutError:
        raise
    except (OSError, UnicodeError) as error:
        trust.clear_errors(is_tls=tls is not None)
        raise ConnectionRefusedError(f"nothing was sent: {error}") from error


def _dial(node: str, timeout_s: float, tls: ssl.SSLContext | None) -> socket.socket:
    """Connect to a node, skipping name resolution if its host is an IP address.

    gevent resolves even IP addresses in a thread pool, where a thousand new users would queue for seconds.
    """
    target = Target(node)
    try:
        family = socket.AF_INET6 if ip_address(target.host).version == 6 else socket.AF_INET
    except ValueError:
        return dial(node, timeout_s, tls)
    with ExitStack() as undo:
        stream = undo.enter_context(socket.socket(family))
        stream.settimeout(timeout_s)
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        stream.connect((target.host, target.port))
        if tls is not None:
            return tls.wrap_socket(stream, server_hostname=target.host)  # The TLS socket takes over the descriptor.
        undo.pop_all()
    return stream


def _is_readable(stream: socket.socket) -> bool:
    """Return whether the socket is readable. Between two requests, that means that the node has closed it."""
    poll = _poll()
    poll.register(stream, _READABLE)
    return bool(poll.poll(0))
