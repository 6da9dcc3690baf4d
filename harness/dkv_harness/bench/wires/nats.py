"""NATS's client protocol, as far as sets go: a ``PUB`` with a reply subject, and JetStream's acknowledgement. Pure.

A connection has one reply subject, which spares the servers a look-up for each new one. A stream acknowledges in the
order of the messages.
"""

from __future__ import annotations

from collections.abc import Sequence

from dkv_harness.bench.dialects import Pairs, Request
from dkv_harness.bench.wires.wire import Wire


class NatsDialect:
    """See ``dialects.Dialect``. A request's path is the subject; the keys of ``traffic`` need no escaping."""

    def __init__(self, stream: str) -> None:
        self._stream = stream

    def set(self, key: str, value: str, *, anywhere: bool = False) -> Request:
        return Request(f"{self._stream}.{key}", value.encode())

    def get(self, key: str, level: str) -> Request:
        raise NotImplementedError("NATS is loaded with sets alone")

    def batch(self, pairs: Pairs, *, anywhere: bool = False) -> Request:
        raise NotImplementedError("NATS is loaded with sets alone")


class NatsWire(Wire[tuple[bytes, bytes]]):
    """A request is prepared as what stands before the reply subject, and what after it."""

    def __init__(self, address: str, number: int) -> None:
        super().__init__(address, number)
        self._inbox, self._rest = b"_INBOX.%d" % number, b""
        self._pending = b'CONNECT {"verbose":false}\r\nSUB %b 1\r\n' % self._inbox

    @staticmethod
    def prepare(request: Request, address: str) -> tuple[bytes, bytes]:
        return f"PUB {request.path} ".encode(), b" %d\r\n%b\r\n" % (len(request.body), request.body)

    def send(self, requests: Sequence[tuple[bytes, bytes]], now_ns: int) -> bytes:
        return self._with_pending(b"".join(map(self._inbox.join, requests)), len(requests), now_ns)

    def feed(self, data: bytes) -> list[int]:
        """An acknowledgement is one line of JSON, and no line of the protocol itself begins with a brace."""
        *lines, self._rest = (self._rest + data).split(b"\r\n")
        successes = []
        for line in lines:
            if line.startswith(b"{"):
                successes.append(b'"error"' not in line)
            elif line == b"PING":
                self._pending += b"PONG\r\n"
            elif line.startswith(b"-ERR"):
                raise ValueError(f"NATS said {line.decode(errors='replace')}")
        self.replies += sum(successes)
        return self._answered(successes)
