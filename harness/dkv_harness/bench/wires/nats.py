"""The part of NATS's client protocol that sets need: a ``PUB``, and JetStream's acknowledgement. Pure.

All requests of a connection share one reply subject, which saves the servers a lookup per new subject. Replies can
still be matched to requests, because a stream acknowledges messages in order.
"""

from collections.abc import Sequence

from dkv_harness.bench.wires.wire import Wire
from dkv_harness.generators.dialects import Pairs, Request


class NatsDialect:
    """Builds the benchmark's requests for NATS. Implements ``dialects.Dialect``.

    A request's path is the NATS subject. The benchmark's keys are valid in subjects, so they are not escaped.
    """

    def __init__(self, stream: str) -> None:
        self._stream = stream

    def set(self, key: str, value: str, *, anywhere: bool = False) -> Request:
        return Request(f"{self._stream}.{key}", value.encode())

    def get(self, key: str, level: str) -> Request:
        raise NotImplementedError("the benchmark supports only sets for NATS")

    def batch(self, pairs: Pairs, *, anywhere: bool = False) -> Request:
        raise NotImplementedError("the benchmark supports only sets for NATS")


class NatsWire(Wire[tuple[bytes, bytes]]):
    """A NATS connection. A prepared request is the bytes before the reply subject, and the bytes after it."""

    def __init__(self, address: str, number: int) -> None:
        super().__init__(address, number)
        self._inbox = b"_INBOX.%d" % number
        self._rest = b""
        self._pending = b'CONNECT {"verbose":false}\r\nSUB %b 1\r\n' % self._inbox

    @staticmethod
    def prepare(request: Request, address: str) -> tuple[bytes, bytes]:
        return f"PUB {request.path} ".encode(), b" %d\r\n%b\r\n" % (len(request.body), request.body)

    def send(self, requests: Sequence[tuple[bytes, bytes]], now_ns: int) -> bytes:
        return self._with_pending(b"".join(map(self._inbox.join, requests)), len(requests), now_ns)

    def feed(self, data: bytes) -> list[int]:
        """Parse received bytes, and return the send time of each answered request, or FAILED (see ``Wire.feed``).

        An acknowledgement is one line of JSON, and no other line begins with a brace.
        """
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
