"""``HttpContender`` is the base class for benchmarked systems with a JSON API. It supports closed and open loops."""

import asyncio
import json
import re
import ssl
from collections.abc import Callable, Iterable, Iterator, Sequence

from dkv_harness.bench import closed_loop, openloop
from dkv_harness.bench.contenders import STATUS_S, Contender, Unmeasurable
from dkv_harness.bench.generator_process import LoadResult
from dkv_harness.bench.traffic import Traffic, Values, key
from dkv_harness.bench.wires.http1 import Http1Wire
from dkv_harness.cluster.access.exchange import ANONYMOUS, Credentials, Reply, Unanswered, exchange
from dkv_harness.cluster.startup import PROBE_KEY
from dkv_harness.errors import HarnessError
from dkv_harness.generators.dialects import NONE, Request
from dkv_harness.generators.link import connect
from dkv_harness.results.measurements import Cell, Loop

TRIED_AMONG = 100
"""Before a load starts, each kind of request among its first this many requests is sent once as a trial.

Later requests are not tried, since they may succeed only after many earlier ones.
"""
VERB = re.compile(rb'\{"cmd":"\w+"')
"""Matches the command at the start of a dkv request's body, such as ``{"cmd":"set"``.

It distinguishes dkv's kinds of request. Other systems' kinds of request are distinguished by their paths.
"""


class HttpContender(Contender):
    """A system under test that is put under load over HTTP/1.1."""

    def acknowledges(self, address: str, timeout_s: float = STATUS_S) -> bool:
        """Send one set, in a form that a follower accepts too, and return whether it was acknowledged."""
        reply = ask(address, self.dialect.set(PROBE_KEY, "serving", anywhere=True), timeout_s, self.credentials)
        return reply is not None and reply.status == 200

    def holds(self, address: str, key: str) -> bool:
        """Return whether a stale read finds the key. A missing key gives a 404."""
        reply = ask(address, self.dialect.get(key, NONE), credentials=self.credentials)
        return reply is not None and reply.status == 200

    def generator(self, cell: Cell, connections: int) -> str:
        return openloop.NAME if cell.loop is Loop.OPEN else closed_loop.NAME

    async def load(
        self, cell: Cell, traffic: Traffic, addresses: Sequence[str], duration_s: float, connections: int
    ) -> LoadResult:
        """Check that each kind of request succeeds, then run the load.

        Without the check, a system that only returns errors would get a high but meaningless throughput.
        """
        await self.check_accepted(addresses, traffic)
        if cell.loop is Loop.OPEN:
            return await openloop.load(addresses, connections, traffic, duration_s, cell.offered_per_s)
        return await closed_loop.load(
            Http1Wire, addresses, cell.connections, connections, traffic, duration_s, ca=self.credentials.ca
        )

    async def check_accepted(self, addresses: Sequence[str], traffic: Traffic) -> None:
        """Raise Unmeasurable unless each of these nodes accepts each kind of request."""
        for address in addresses:
            await asyncio.to_thread(self._check_accepted, address, traffic)

    def _check_accepted(self, address: str, traffic: Traffic) -> None:
        first = [traffic.requests[index] for index in traffic.order[:TRIED_AMONG]]
        kinds = {_kind(request): request for request in reversed(first)}
        for request in kinds.values():
            reply = ask(address, request, credentials=self.credentials)
            if reply is None or reply.status != 200:
                said = "nothing" if reply is None else f"{reply.status} {reply.body}"
                asked = f"{request.method} {request.path} {request.body[:100]!r}"
                raise Unmeasurable(
                    f"{self.name} at {address} answered {said} to {asked}: the benchmark would not be valid"
                )

    async def fill(self, keys: int, values: Values) -> None:
        """Preload the keys, in batches if the system supports batch writes."""
        leader = await self.wait_settled()
        most = max(1, min(self.batch_max, BATCH_BYTES_MAX // (values.size_bytes + 1)))
        names = [key(number) for number in range(keys)]
        chunks = (names[start : start + most] for start in range(0, keys, most))
        if self.batch_max == 1:
            requests = (self.dialect.set(name, values.of(name)) for name in names)
        else:
            pairs = ([(name, values.of(name)) for name in chunk] for chunk in chunks)
            requests = (self.dialect.batch(each, anywhere=True) for each in pairs)  # the leader may change meanwhile
        await fill(self.address(leader.name), requests, self.credentials.context())


def _kind(request: Request) -> tuple[str, bytes]:
    verb = VERB.match(request.body)
    return request.path.partition("?")[0], verb[0] if verb else b""


def ask(
    address: str, request: Request, timeout_s: float = STATUS_S, credentials: Credentials = ANONYMOUS
) -> Reply | None:
    """Send one request and return its reply, or None if there was none in time."""
    try:
        body = json.loads(request.body) if request.body else None
        return exchange(address, request.method, request.path, body, timeout_s=timeout_s, credentials=credentials)
    except Unanswered:
        return None


CONNECTIONS = 8
"""The number of connections that preload keys. It is enough to fill the servers' batches without overloading them."""
BATCH_BYTES_MAX = 256 << 10
"""The maximum size of the values in one preloading request.

It is below every system's limit. The lowest limit is etcd's 1.5 MiB, which counts the values in base64.
"""
ATTEMPTS = 20
PAUSE_S = 0.2
"""The pause before a refused request is sent again. Repeating a set does no harm."""


async def fill(address: str, requests: Iterable[Request], tls: ssl.SSLContext | None = None) -> None:
    """Send the requests over a few connections until each is acknowledged. Raises HarnessError if one never is."""
    left = iter(requests)
    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(CONNECTIONS):
                group.create_task(_work(address, left, tls))
    except* HarnessError as errors:
        raise errors.exceptions[0] from None


async def _work(address: str, left: Iterator[Request], tls: ssl.SSLContext | None) -> None:
    answered: asyncio.Queue[tuple[int, bytes]] = asyncio.Queue(1)
    link = await connect(address, lambda status, body: answered.put_nowait((status, body)), keep_bodies=True, tls=tls)
    for request in left:
        await _until_acknowledged(request.encoded(address), link.send, answered)
    link.close()


async def _until_acknowledged(
    request: bytes, send: Callable[[bytes], None], answered: asyncio.Queue[tuple[int, bytes]]
) -> None:
    status = 0
    body = b""
    for _ in range(ATTEMPTS):
        send(request)
        status, body = await answered.get()
        if status == 200:
            return
        if status == 0:
            break
        await asyncio.sleep(PAUSE_S)
    raise HarnessError(f"a request that writes the initial keys was refused: {refusal(status, body)}")


def refusal(status: int, body: bytes) -> str:
    """Describe a failed reply, using the node's own error message if it has one."""
    if status == 0:
        return "the connection was lost"
    try:
        return Reply(status, json.loads(body)).error
    except ValueError:
        return f"status {status}, {body[:100]!r}"
