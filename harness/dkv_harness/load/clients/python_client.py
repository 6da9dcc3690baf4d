"""Sends the operations of Locust's users through dkv's Python client, to measure what a real program would see.

All users of a process share one client, as the threads or tasks of a program would. Only the client's public interface
is used. An ``AsyncClient`` opens its shared connection for writes on demand. At a low request rate that may happen only
during the measurement, which then delays those writes.
"""

import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextvars import ContextVar
from typing import Any

from gevent.lock import Semaphore
from gevent.pool import Group

from dkv.client import CasMismatch, Client, DkvError, Event, EventType
from dkv.client.waits import is_outage
from dkv_harness.load.clients import asyncio_loop, open_files
from dkv_harness.load.clients.replies import NO_FILES, Answer
from dkv_harness.load.clients.targets import Access

OPENING_KEY = "load"
SPREAD = "none"
AT_LEADER = "weak"
"""The read consistency levels of the dummy reads that make the client open its connections before the load begins.

The client sends reads at the level SPREAD to all nodes in turn, and reads at the level AT_LEADER to the leader.
"""
AHEAD_MAX = 256
"""The maximum number of connections that are opened before the load begins.

More would be useless, because dkv's ``Client`` keeps at most this many idle connections.
"""
FILES_PER_USER = 8
"""The number of file descriptors that are budgeted per user when connections are opened in advance.

A user may need a connection to each node.
"""
DIALS_MAX = 32
"""The most connections that are opened at once. Hundreds would wait for each other's handshakes until they time out."""

_ANSWER: ContextVar[Answer] = ContextVar("answer")
"""The answer to the current operation, which gets the address of the node that has given it.

A context variable works here because dkv's client reports an answer in the same greenlet or task that made the call.
"""


class PythonClient:
    """Wraps dkv's ``Client``, or its ``AsyncClient`` if ``is_async``, for Locust users.

    ``on_answer`` is called with the address of each node that answers. With ``expects_failover`` and TLS, a connection
    to every node is opened in advance for each user, since any node may become the leader.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        access: Access,
        timeout_s: float,
        on_answer: Callable[[str], None],
        *,
        is_async: bool,
        spreads_reads: bool = False,
        expects_failover: bool = False,
    ) -> None:
        def on_event(event: Event) -> None:
            is_answer = event.type is EventType.OK or event.error == CasMismatch.code
            if event.node and is_answer and event.key != OPENING_KEY:
                on_answer(event.node)
                _ANSWER.get(Answer()).node = event.node

        kind: Any = Client
        if is_async:
            from dkv.client import AsyncClient  # Imported late, as it needs asyncio.

            kind = AsyncClient
        self._client = kind(
            addresses, timeout_s, history=on_event, token=access.token, ca=access.tls, spread_reads=spreads_reads
        )
        self._is_async = is_async
        self._spread_per_user = len(addresses) if expects_failover and access.tls else 1
        self._users = 0
        self._connected_users = 0
        self._opening = Semaphore()

    def open_ahead(self, level: str) -> None:
        """Register one more Locust user, and make dkv's client open one connection for each user before the load
        begins.

        ``level`` is the consistency level of the user's reads. The client opens a connection only when all its existing
        ones are busy, so this sends more and more concurrent reads. After a read has failed, no more are sent, so that
        an unavailable cluster does not delay the test.
        """
        self._users = min(self._users + 1, AHEAD_MAX, open_files.limit() // FILES_PER_USER)
        with self._opening:
            while self._connected_users < self._users:
                count = min(self._users, self._connected_users + math.ceil(DIALS_MAX / self._spread_per_user))
                gets = {level: count, AT_LEADER: count, SPREAD: min(count * self._spread_per_user, AHEAD_MAX)}
                is_served = all(self._get_at_once(number, each) for each, number in gets.items())
                self._connected_users = count if is_served else AHEAD_MAX

    def _get_at_once(self, count: int, level: str) -> bool:
        get = {"cmd": "get", "key": OPENING_KEY, "level": level}
        codes = Group().map(lambda command: self.do(command, lambda: None, Answer()), [get] * count)
        return not any(codes)

    def do(self, command: Mapping[str, Any], on_empty: Callable[[], None], answer: Answer) -> str | None:
        """Run one operation, including the client's retries. Return its error code, or None if it succeeded.

        It fills in ``answer``. A read that finds nothing calls ``on_empty``.
        """

        def call() -> Any:
            _ANSWER.set(answer)
            return self._call(command)

        try:
            answer.value = self._finish(call)
        except CasMismatch:
            return None
        except DkvError as error:
            answer.rejection = "" if is_outage(error) else str(error)
            return failure_code(error)
        if answer.value is None:
            on_empty()
        return None

    def close(self) -> None:
        self._finish(self._client.close)

    def _call(self, command: Mapping[str, Any]) -> Any:
        client = self._client
        match command["cmd"]:
            case "get":
                return client.get(command["key"], command["level"])
            case "set":
                return client.set(command["key"], command["val"], ttl=command.get("ttl"), cas=command.get("cas"))
            case "incr":
                return client.incr(command["key"], command["by"], ttl=command.get("ttl"))
            case "delete":
                return client.delete(command["key"], cas=command.get("cas"))
            case "scan":  # Taking the first item fetches the whole page.
                items = client.scan(
                    command["prefix"], after=command["after"], level=command["level"], page_size=command["limit"]
                )
                return anext(items, None) if self._is_async else next(items, None)
            case _:
                txn = client.txn().then(*command["then"]).otherwise(*command["else"])
                return txn.compare(**command["compare"][0]).commit()

    def _finish(self, call: Callable[[], Any]) -> Any:
        return asyncio_loop.wait(_awaited(call)) if self._is_async else call()


def failure_code(error: DkvError) -> str:
    return NO_FILES if "ulimit -n" in str(error) else str(error.code)


async def _awaited(call: Callable[[], Awaitable[Any]]) -> Any:
    return await call()
