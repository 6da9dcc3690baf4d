"""``CommonPolicy`` chooses nodes and retries requests in the same way for every system in ``--matrix events``.

The systems' own client libraries are not used, because each hides or prolongs a fault differently. With one policy for
all, any difference in the results comes from the servers. ``DESCRIPTION`` describes the policy for a run's summary.
"""

import asyncio
from collections import Counter, defaultdict, deque
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any

from dkv_harness.interfaces import NotApplied, Unknown
from dkv_harness.systems.adapter import Connection, Node
from dkv_harness.systems.clients.adapted_client import FAILURES
from dkv_harness.systems.supervised.adapted import PROBE_KEY

TIMEOUT_S = 5.0
"""The timeout of a request with all its attempts. It is the default of dkv's client."""
ATTEMPT_S = 1.0
"""The timeout of one attempt.

It is long enough for a set that waits for three flushes of a slowed disk, at 200 ms each.
"""
PROBE_EVERY_S = 0.05
"""How often a node that has failed is probed. A measured stall is overestimated by at most this much."""
CONNECTIONS_MIN = 32
"""The number of connections opened to each node before the load starts.

They are opened in advance because each new ZooKeeper session costs a transaction.
"""
ATTEMPTS_MAX = 256
"""The maximum number of concurrent attempts at one node. Further requests wait.

It is a little more than the number of requests that one of three nodes gets within ATTEMPT_S.
"""
DIALLING_MAX = 32
"""The maximum number of connections that are being opened to one node at a time.

ZooKeeper's listen backlog is 50, and after an overflow TCP retries only a second later.
"""

DESCRIPTION = (
    f"Requests go to the nodes in turn, and each node passes them on to its leader. A node that fails a request, or "
    f"does not answer within {ATTEMPT_S:g} s, gets no more until it has acknowledged a probe, which is a set sent "
    f"every {PROBE_EVERY_S * 1e3:g} ms. The request goes to the next node or waits for one, for up to {TIMEOUT_S:g} s."
)

Operation = Callable[[Connection], Awaitable[object]]


class CommonPolicy:
    """Sends idempotent operations to ``nodes``, with retries. ``connect`` opens a connection to one node."""

    def __init__(self, nodes: Sequence[Node], connect: Callable[[Node], Awaitable[Connection]]) -> None:
        self._connect = connect
        self._healthy = list(nodes)
        self._rotations = Counter[bool]()
        self._has_healthy = asyncio.Event()
        self._idle = {node: deque[Connection]() for node in nodes}
        self._slots = defaultdict[Node, asyncio.Semaphore](lambda: asyncio.Semaphore(ATTEMPTS_MAX))
        self._dialling = defaultdict[Node, asyncio.Semaphore](lambda: asyncio.Semaphore(DIALLING_MAX))
        self._tasks: set[asyncio.Task[Any]] = set()

    async def open(self) -> None:
        """Open the initial connections to all nodes. Errors of the adapter's ``connect`` are passed on."""
        for node, idle in self._idle.items():
            idle += await asyncio.gather(*(self._connect(node) for _ in range(CONNECTIONS_MIN)))

    def add(self, node: Node) -> None:
        """Add a node that has joined. It gets requests once it has acknowledged a probe."""
        self._idle[node] = deque()
        self._spawn(self._probe_until_healthy(node))

    async def close(self) -> None:
        """Cancel the probes and the timed-out attempts that still run, and close every connection."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for idle in self._idle.values():
            while idle:
                idle.pop().close()

    async def do(self, operation: Operation, *, is_write: bool) -> None:
        """Retry the operation until a node acknowledges it. Raises Unknown after ``TIMEOUT_S``."""
        code = "TIMEOUT"
        try:
            async with asyncio.timeout(TIMEOUT_S):
                while True:
                    node = await self._next_node(is_write)
                    async with self._slots[node]:
                        if node not in self._healthy:
                            continue
                        if not (failure := await self._attempt(node, operation)):
                            return
                        code = failure
                        if node in self._healthy:
                            self._healthy.remove(node)
                            self._spawn(self._probe_until_healthy(node))
        except TimeoutError:
            raise Unknown(code) from None

    async def _next_node(self, is_write: bool) -> Node:
        """Wait for a healthy node, and return the next one in round-robin order.

        Writes and reads rotate separately. The load alternates between them, so with two healthy nodes and one
        rotation, one node would get every write.
        """
        while not self._healthy:
            self._has_healthy.clear()
            await self._has_healthy.wait()
        self._rotations[is_write] += 1
        return self._healthy[(self._rotations[is_write] - 1) % len(self._healthy)]

    async def _attempt(self, node: Node, operation: Operation) -> str:
        """Try the operation once, for up to ATTEMPT_S. Return its error code, or "" for success.

        An attempt that times out continues in the background, so that its connection can be reused. If the connection
        were closed instead, each short pause of a server would cause a flood of new connections. ZooKeeper does not
        recover from such a flood under this load.
        """
        until_s = asyncio.get_running_loop().time() + ATTEMPT_S
        exchange = self._spawn(self._exchange(node, operation, until_s))
        done, _ = await asyncio.wait([exchange], timeout=ATTEMPT_S)
        return exchange.result() if done else "TIMEOUT"

    async def _exchange(self, node: Node, operation: Operation, until_s: float) -> str:
        """Send the operation, unless no connection is available by ``until_s``. Return its error code, or ""."""
        now = asyncio.get_running_loop().time
        try:
            async with asyncio.timeout(TIMEOUT_S):
                if (connection := self._idle_connection(node)) is None:
                    async with self._dialling[node]:
                        if now() > until_s:
                            return "TIMEOUT"
                        connection = self._idle_connection(node) or await self._connect(node)
                try:
                    if is_in_time := now() <= until_s:
                        await operation(connection)
                except BaseException:
                    connection.close()  # A late reply must not be taken for that of the next request.
                    raise
                self._idle[node].append(connection)
        except (NotApplied, Unknown) as error:
            return error.code
        except FAILURES as error:
            return "TIMEOUT" if isinstance(error, TimeoutError) else "CONNECTION_LOST"
        return "" if is_in_time else "TIMEOUT"

    def _idle_connection(self, node: Node) -> Connection | None:
        """Take the open connection to the node that has been idle longest, or return None if there is none.

        This order uses every connection regularly, so that no session expires.
        """
        idle = self._idle[node]
        while idle:
            if (connection := idle.popleft()).is_open:
                return connection
            connection.close()
        return None

    async def _probe_until_healthy(self, node: Node) -> None:
        """Probe the node every PROBE_EVERY_S until it acknowledges one probe, then mark it healthy.

        Probes overlap, so that one that hangs does not hide the node's return.
        """
        answered = asyncio.Event()

        async def probe() -> None:
            failure = await self._attempt(node, lambda connection: connection.write(PROBE_KEY, "serving"))
            if not failure and not answered.is_set():
                answered.set()
                self._healthy.append(node)
                self._has_healthy.set()

        while not answered.is_set():
            self._spawn(probe())
            await asyncio.sleep(PROBE_EVERY_S)

    def _spawn[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task
