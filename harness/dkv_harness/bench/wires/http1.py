"""HTTP/1.1 with pipelining (RFC 9112 §9.3.2), for dkv and for etcd's JSON gateway. No I/O.

This module does not reuse the testbed's other HTTP client, ``generators.link.Link``, for two reasons. First, a ``Link``
owns its socket. A ``Wire`` must not, so that the same I/O loop can drive all systems' protocols. Second, a ``Link``
makes four Python calls for each reply, whereas this module makes one.
"""

from collections.abc import Sequence

import httptools

from dkv_harness.bench.wires.wire import Wire
from dkv_harness.generators.dialects import Request


class Http1Wire(Wire[bytes]):
    """A pipelined HTTP/1.1 connection. Any status but 200 is a failure, including a redirect."""

    def __init__(self, address: str, number: int) -> None:
        super().__init__(address, number)
        self._parser = httptools.HttpResponseParser(self)
        self._successes: list[bool] = []

    @staticmethod
    def prepare(request: Request, address: str) -> bytes:
        return request.encoded(address)

    def send(self, requests: Sequence[bytes], now_ns: int) -> bytes:
        self._sent_ns.extend([now_ns] * len(requests))
        return b"".join(requests)

    def feed(self, data: bytes) -> list[int]:
        successes = self._successes = []
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserError as error:
            raise ValueError(f"the reply is not HTTP: {error}") from error
        self.replies += sum(successes)
        return self._answered(successes)

    def on_message_complete(self) -> None:
        """Record whether a reply had status 200. The HTTP parser calls this at the end of each reply."""
        self._successes.append(self._parser.get_status_code() == 200)
