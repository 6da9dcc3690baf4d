"""A ZooKeeper session with many requests in flight. Its servers answer a session's requests in their order. Pure."""

import re
from collections import deque
from collections.abc import Sequence

from dkv_harness.bench.wires.wire import Wire
from dkv_harness.generators.dialects import LINEARIZABLE, Pairs, Request
from dkv_harness.systems import zookeeper_wire as jute
from dkv_harness.systems.zookeeper_wire import NODE_EXISTS, OK

SESSION_MS = 30_000
EXISTING = re.compile(r"k\d+")
"""Matches the preloaded keys (``traffic.key``). A write to any other key creates its znode."""


class ZooKeeperDialect:
    """Builds the benchmark's requests as ZooKeeper packets. Implements ``dialects.Dialect``.

    A linearizable read consists of two packets: a sync and a getData.
    """

    def set(self, key: str, value: str, *, anywhere: bool = False) -> Request:
        return Request("", jute.set_data(key, value) if EXISTING.fullmatch(key) else jute.create(key, value))

    def get(self, key: str, level: str) -> Request:
        return Request("", (jute.sync(key) if level == LINEARIZABLE else b"") + jute.get_data(key))

    def batch(self, pairs: Pairs, *, anywhere: bool = False) -> Request:
        return Request("", jute.set_all(pairs), len(pairs))


def creations(pairs: Pairs) -> Request:
    """Build one request that creates all these znodes, or none of them if any exists."""
    return Request("", jute.create_all(pairs), len(pairs))


class ZooKeeperWire(Wire[tuple[bytes, int]]):
    """The protocol state of one ZooKeeper session.

    A prepared request is a pair: the bytes of its packets, and the number of packets. ``replies`` counts packets and
    not requests, because the server's counter does so too.
    """

    farewell = jute.close()

    def __init__(self, address: str, number: int) -> None:
        super().__init__(address, number)
        self._pending = jute.connect(SESSION_MS)
        self._reader = jute.Replies()
        self._packets: deque[int] = deque()
        """For each request in flight, how many replies are still to come."""
        self._is_good = True
        self._has_session = False

    @staticmethod
    def prepare(request: Request, address: str) -> tuple[bytes, int]:
        return request.body, jute.packets(request.body)

    def send(self, requests: Sequence[tuple[bytes, int]], now_ns: int) -> bytes:
        self._packets.extend([count for _, count in requests])
        return self._with_pending(b"".join([body for body, _ in requests]), len(requests), now_ns)

    def feed(self, data: bytes) -> list[int]:
        successes = []
        packets = self._packets
        for error, _ in self._reader.feed(data):
            self.replies += 1
            if not self._has_session:
                self._has_session = True
                continue
            if not packets:
                raise ValueError("received a reply without a request")
            self._is_good &= error in (OK, NODE_EXISTS)  # The traffic repeats, so an insert may find its key.
            packets[0] -= 1
            if not packets[0]:
                packets.popleft()
                successes.append(self._is_good)
                self._is_good = True
        return self._answered(successes)
