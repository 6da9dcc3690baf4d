"""``AdaptedStore`` runs the ``FleetUser`` load on a system other than dkv, using its adapter's leases and watches.

It adds only the logic that any application on that system would have: it renews leases, resends writes, and reopens a
watch that has ended. It does not move a watch away from an unresponsive node. If it did, the test would measure this
module's failover instead of the system's.
"""

import asyncio
import math
import random
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import aclosing, closing, contextmanager, suppress
from itertools import cycle
from typing import Any

from gevent import sleep

from dkv_harness.interfaces import NotApplied, Unknown
from dkv_harness.load.clients.asyncio_loop import wait
from dkv_harness.load.clients.replies import UNKNOWN_OUTCOME
from dkv_harness.load.cluster.foreign import Foreign
from dkv_harness.load.fleet.stores import Failed, OnChange, Store
from dkv_harness.load.patches.raised import OwnGreenlets
from dkv_harness.runtime.shared_clock import CLOCK
from dkv_harness.systems.adapter import Compacted, Connection
from dkv_harness.systems.clients.adapted_client import FAILURES, ROUND_PAUSE_S, AdaptedClient

TWO_ATTEMPTS_S = 2.0
"""The timeout of a request that is safe to retry. It allows attempts at two nodes, of one second each."""
RETRY_S = 0.25
"""The pause after a failed renewal, as in dkv's client."""
LOCK_WAIT_S = 86_400.0
"""How long one request waits for a lock, before it is sent again."""


class AdaptedStore(Store):
    """Implements ``Store`` for a system other than dkv, by means of that system's adapter.

    An adapter's client runs one operation at a time, so each lease and each wait for a lock gets its own client.
    """

    def __init__(self, foreign: Foreign, timeout_s: float) -> None:
        self._foreign = foreign
        self._timeout_s = timeout_s
        self._writes = foreign.client(random.Random(), timeout_s)
        self._resent_writes = foreign.client(random.Random(), TWO_ATTEMPTS_S)

    def write(self, values: Mapping[str, str]) -> None:
        """Set these keys atomically: first with short attempts, and if those fail, with the full timeout.

        The short attempts resend a write that a dead leader has lost. Otherwise each failover would last as long as the
        timeout.
        """
        try:
            _call(self._resent_writes, lambda connection: connection.write_all(values), mutates=False)
        except Failed:  # The system may just be slow.
            _call(self._writes, lambda connection: connection.write_all(values))

    def write_expiring(self, key: str, value: str, ttl_s: float) -> float:
        lease = _Lease(self._writes, math.ceil(ttl_s))
        lease.grant()
        _call(self._writes, lambda connection: connection.write_all({key: value}, lease.handle))
        return lease.ttl_s

    def lock_and_die(self, name: str, ttl_s: float) -> float:
        lease = _Lease(self._writes, math.ceil(ttl_s))
        lease.grant()
        lease.lock(self._writes, name)
        return lease.ttl_s

    def follow(self, prefix: str, on_open: Callable[[], None], on_change: OnChange) -> None:
        with self._client(self._timeout_s) as client:
            revision = _call(client, lambda connection: connection.revision(), mutates=False)
        on_open()
        wait(self._follow(prefix, revision, on_change))

    async def _follow(self, prefix: str, after: int, on_change: OnChange) -> None:
        nodes = self._foreign.nodes
        for node in cycle(random.sample(nodes, len(nodes))):
            try:
                async with asyncio.timeout(self._timeout_s):
                    connection = await self._foreign.adapter.connect(node, nodes)
                with closing(connection):
                    async with aclosing(connection.watch(prefix, after)) as changes:
                        async for change in changes:
                            after = max(after, change.revision)
                            on_change(change.key, change.value, change.revision)
            except Compacted as error:
                raise Failed("COMPACTED") from error
            except FAILURES:
                pass  # The watch resumes at the next node. If none serves it, its changes become overdue.
            await asyncio.sleep(ROUND_PAUSE_S)

    @contextmanager
    def registered(self, key: str, value: str, ttl_s: float) -> Iterator[Callable[[], int]]:
        revision = 0

        def register() -> None:
            nonlocal revision
            lease.grant()
            revision = _call(client, lambda connection: connection.write_all({key: value}, lease.handle))

        def keep() -> None:
            while True:
                lease.keep()
                while not _succeeds(register):
                    sleep(RETRY_S)

        with self._client(self._timeout_s) as client, self._lease(ttl_s) as lease:
            register()
            with _in_background(keep):
                yield lambda: revision

    @contextmanager
    def locked(self, name: str, ttl_s: float) -> Iterator[Callable[[], bool]]:
        """Wait for the lock ``name``, and hold it within the block. Yield a function that says whether it is still
        held.

        Each attempt uses a new lease, since a node may clean up a failed attempt after the next attempt has succeeded.
        """
        while True:
            with self._client(LOCK_WAIT_S) as client, self._lease(ttl_s) as lease:
                if _succeeds(lease.grant):
                    with _in_background(lease.keep):
                        if _succeeds(lease.lock, client, name) and lease.is_valid():
                            yield lease.is_valid
                            return
            sleep(RETRY_S)

    def close(self) -> None:
        wait(self._writes.close())
        wait(self._resent_writes.close())

    @contextmanager
    def _client(self, timeout_s: float) -> Iterator[AdaptedClient]:
        client = self._foreign.client(random.Random(), timeout_s)
        try:
            yield client
        finally:
            wait(client.close())

    @contextmanager
    def _lease(self, ttl_s: float) -> Iterator[_Lease]:
        with self._client(TWO_ATTEMPTS_S) as client:
            lease = _Lease(client, math.ceil(ttl_s))
            try:
                yield lease
            finally:
                lease.revoke()


class _Lease:
    """A lease in the system under test.

    It counts as valid until one TTL after its last successful renewal was sent.
    """

    def __init__(self, client: AdaptedClient, ttl_s: int) -> None:
        self._client = client
        self._asked_s = ttl_s
        self.ttl_s: float = ttl_s
        """The TTL that the system has granted, which may be longer than was asked for."""
        self._valid_until_s = 0.0
        self.handle: Any = None

    def is_valid(self) -> bool:
        return CLOCK.now_s() < self._valid_until_s

    def grant(self) -> None:
        async def granted(connection: Connection) -> tuple[Any, float]:
            handle = await connection.grant_lease(self._asked_s)
            return handle, connection.granted_ttl_s(handle, self._asked_s)

        sent_s = CLOCK.now_s()
        self.handle, self.ttl_s = _call(self._client, granted, mutates=False)
        self._valid_until_s = sent_s + self.ttl_s

    def lock(self, waiter: AdaptedClient, name: str) -> None:
        _call(waiter, lambda connection: connection.lock_with_lease(name, self.handle))

    def keep(self) -> None:
        """Renew the lease after each third of its TTL. Return when the system says that it has expired."""
        while True:
            sleep(max(RETRY_S, self._valid_until_s - self.ttl_s * 2 / 3 - CLOCK.now_s()))
            sent_s = CLOCK.now_s()
            with suppress(Failed):
                if not _call(self._client, lambda connection: connection.renew_lease(self.handle), mutates=False):
                    self._valid_until_s = 0.0
                    return
                self._valid_until_s = sent_s + self.ttl_s

    def revoke(self) -> None:
        """End the lease. If no node answers, it expires by itself."""
        self._valid_until_s = 0.0
        if self.handle is not None:
            with suppress(Failed):
                _call(self._client, lambda connection: connection.revoke_lease(self.handle), mutates=False)


def _call[T](client: AdaptedClient, act: Callable[[Connection], Awaitable[T]], *, mutates: bool = True) -> T:
    try:
        return wait(client.perform(act, mutates=mutates))
    except NotApplied as error:
        raise Failed(error.code) from error
    except Unknown as error:
        raise Failed(UNKNOWN_OUTCOME) from error


def _succeeds(operation: Callable[..., None], *arguments: object) -> bool:
    try:
        operation(*arguments)
    except Failed:
        return False
    return True


@contextmanager
def _in_background(work: Callable[[], None]) -> Iterator[None]:
    greenlet = OwnGreenlets().spawn(work)
    try:
        yield
    finally:
        greenlet.kill()
