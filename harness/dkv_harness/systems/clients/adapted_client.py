"""The client for any adapter. It chooses nodes, enforces timeouts, and classifies errors by their outcome."""

import asyncio
import errno
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from dkv_harness.errors import AdapterBug
from dkv_harness.interfaces import Mismatch, NotApplied, Unknown, Version
from dkv_harness.survey.status import NodeStatus
from dkv_harness.survey.survey import Answers, Member, State, Survey, survey_of
from dkv_harness.systems.adapter import Adapter, Conflict, Connection, Node, Status, Transaction

FAILURES = (NotApplied, Unknown, OSError, EOFError)
"""The exceptions that an adapter may raise when the system fails. A TimeoutError is an OSError."""
ROUND_PAUSE_S = 0.05
"""The pause after a round in which every node has refused, as happens during an election."""
ATTEMPT_S = 1.0
"""The time that a client spends on connecting to one node, or on a read there, before it tries the next node.

The actual limit is the greater of this value and half of the operation's remaining time. A write that was already sent
may use all the remaining time.
"""
STAY_OPERATIONS = 32
"""A client moves to the next node after this many operations.

If clients moved after every operation and one node hung, they would all soon be stuck at that node.
"""
STATUS_S = 1.0
UNREACHABLE = "UNREACHABLE"
NODE_IS_AWAY = (errno.ECONNREFUSED, errno.ECONNRESET, errno.EHOSTUNREACH, errno.ENETUNREACH)
"""The errors, besides a timeout, that are expected when connecting to a node under faults."""


class AdaptedClient:
    """An ``interfaces.Client`` for a cluster of ``nodes``. It sends requests to ``targets``, beginning with the first.

    Reads, and writes that certainly had no effect, are retried at the next target until the timeout. A write of unknown
    outcome is never sent again.
    """

    def __init__(self, adapter: Adapter, nodes: Sequence[Node], targets: Sequence[Node], timeout_s: float) -> None:
        self.node: str | None = None
        self._adapter = adapter
        self._nodes = nodes
        self._targets = targets
        self._timeout_s = timeout_s
        self._connections: dict[int, Connection] = {}
        self._rotation = self._operations = 0

    async def read(self, key: str) -> Version:
        return _version(await self.perform(lambda connection: connection.read(key), mutates=False), "read")

    async def write(self, key: str, value: str) -> Version:
        return _version(await self.perform(lambda connection: connection.write(key, value)), "write")

    async def cas(self, key: str, expected: Version, value: str) -> Version:
        return _version(await self.perform(lambda connection: connection.cas(key, expected, value)), "cas")

    async def delete(self, key: str) -> bool | None:
        was_there = await self.perform(lambda connection: connection.delete(key))
        return None if was_there is None else bool(was_there)

    async def in_transaction[T](self, body: Callable[[Transaction], Awaitable[T]], *, mutates: bool = True) -> T:
        """Run ``body`` in a transaction and commit it. This implements ``adapter.Transactor``.

        A failure before the commit certainly had no effect. Only a failure of the commit itself can have an unknown
        outcome.
        """
        is_committing = False

        async def act(connection: Connection) -> T:
            nonlocal is_committing
            is_committing = False
            transaction = _checked(await connection.begin(), Transaction, "begin")
            result = await body(transaction)
            is_committing = True
            await transaction.commit()
            return result

        try:
            return await self.perform(act, mutates=mutates)
        except Unknown as error:
            if is_committing:
                raise
            raise NotApplied(error.code, error.node) from error

    async def lock(self, name: str, ttl_s: int) -> tuple[Any, float]:
        """Acquire a lock. Return the adapter's handle, and the loop's time just before the successful attempt."""

        async def act(connection: Connection) -> tuple[Any, float]:
            asked_s = asyncio.get_running_loop().time()
            return await connection.lock(name, ttl_s), asked_s

        return await self.perform(act)

    async def unlock(self, held: Any) -> None:
        """Release a lock. Like a read, this is safe to repeat."""
        await self.perform(lambda connection: connection.unlock(held), mutates=False)

    async def close(self) -> None:
        while self._connections:
            self._connections.popitem()[1].close()

    async def perform[T](self, act: Callable[[Connection], Awaitable[T]], *, mutates: bool = True) -> T:
        """Run ``act`` on a connection, and retry it at other nodes until the timeout.

        If ``mutates`` is true, an attempt is retried only if it certainly had no effect. If ``mutates`` is false, an
        attempt with an unknown outcome is retried too.
        """
        now = asyncio.get_running_loop().time
        deadline_s = now() + self._timeout_s
        failures = 0
        self._operations += 1
        self._rotation += self._operations % STAY_OPERATIONS == 0
        while True:
            left_s = deadline_s - now()
            share_s = left_s if len(self._targets) == 1 else min(left_s, max(left_s / 2, ATTEMPT_S))
            soon_s = now() + share_s
            try:
                return await self._attempt(act, soon_s, deadline_s if mutates else soon_s)
            except Mismatch:
                raise Mismatch(node=self.node) from None
            # Not retried, so that the checker notices if the aborted transaction's writes are ever read.
            except Conflict as conflict:
                raise Conflict(plain(conflict.code), self.node) from None
            except (NotApplied, Unknown) as error:
                self._rotation = self._rotation + 1
                failures = failures + 1
                if mutates and isinstance(error, Unknown):
                    raise Unknown(plain(error.code), self.node) from error
                if failures % len(self._targets) == 0:
                    await asyncio.sleep(ROUND_PAUSE_S)
                # A write that is sent this late would only time out, with an unknown outcome.
                if now() + ROUND_PAUSE_S >= deadline_s:
                    raise NotApplied(plain(error.code), self.node) from error

    async def _attempt[T](
        self, act: Callable[[Connection], Awaitable[T]], connected_by_s: float, done_by_s: float
    ) -> T:
        target = self._targets[self._rotation % len(self._targets)]
        self.node = target.name
        connection = await self._connection(target, connected_by_s)
        try:
            async with asyncio.timeout_at(done_by_s):
                return await act(connection)
        except Mismatch, Conflict:
            raise
        except BaseException as error:
            # Close the connection, so that a late reply is never taken for that of the next request.
            self._connections.pop(target.number, connection).close()
            if isinstance(error, OSError | EOFError):
                raise Unknown("TIMEOUT" if isinstance(error, TimeoutError) else "CONNECTION_LOST") from error
            raise
        finally:
            self.node = (connection.answering or target).name

    async def _connection(self, target: Node, deadline_s: float) -> Connection:
        if (kept := self._connections.get(target.number)) is not None:
            if kept.is_open:
                return kept
            self._connections.pop(target.number).close()
        try:
            async with asyncio.timeout_at(deadline_s):
                made = await self._adapter.connect(target, self._nodes)
        except (Unknown, OSError, EOFError) as error:
            is_away = isinstance(error, TimeoutError) or getattr(error, "errno", None) in NODE_IS_AWAY
            raise NotApplied(UNREACHABLE if is_away else f"{UNREACHABLE}: connect raised {error!r}") from error
        self._connections[target.number] = _checked(made, Connection, "connect")
        return made


def _checked[T](result: T, kind: type[object], method: str) -> T:
    """Return ``result``, which the adapter's ``method`` returned, or raise AdapterBug if it is not a ``kind``.

    Without this check, the wrong type would cause an error later that looks like a bug in the testbed.
    """
    if not isinstance(result, kind):
        raise AdapterBug(f"its {method} returned {result!r:.60}, and must return a {kind.__name__}")
    return result


def plain(value: Any) -> Any:
    """Convert a subclass of str, int or float to the built-in type.

    Client libraries return such subclasses, and JSON encoders refuse them.
    """
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, float):
        return float(value)
    return int(value) if isinstance(value, int) and not isinstance(value, bool) else value


def _version(result: Version, method: str) -> Version:
    """Check the type of an adapter's version, and convert its value to a built-in type.

    The token is left as it is, because a cas passes it back to the adapter.
    """
    return Version(plain(_checked(result, Version, method).value), result.token)


async def answer_of[T](question: Awaitable[T], timeout_s: float) -> T | None:
    """Await ``question``. Returns None if the node fails or the timeout passes."""
    try:
        async with asyncio.timeout(timeout_s):
            return await question
    except FAILURES:
        return None


async def status_of(adapter: Adapter, node: Node, nodes: Sequence[Node]) -> Status | None:
    """Ask a node for its status. Returns None if it does not answer."""
    status = await answer_of(adapter.status(node, nodes), STATUS_S)
    if status is None:
        return None
    numbers = _checked(status, Status, "status").term, status.commit, status.applied
    return Status(status.role, *map(plain, numbers))


async def why_silent(adapter: Adapter, node: Node, nodes: Sequence[Node]) -> str:
    """Ask a node once more for its status, and describe the result for an error message."""
    try:
        async with asyncio.timeout(STATUS_S):
            return f"the adapter's status returned {await adapter.status(node, nodes)!r}"
    except FAILURES as error:
        return f"the adapter's status or connect raised {error!r}"


async def survey_adapted(adapter: Adapter, nodes: Sequence[Node], members: Sequence[Member]) -> Survey:
    """Return the cluster's status, by querying all running ``members`` at once through the adapter.

    ``nodes`` is the whole cluster.
    """
    running = {member.name for member in members if member.state is State.RUNNING}
    asked = [node for node in nodes if node.name in running]
    statuses = await asyncio.gather(*(status_of(adapter, node, nodes) for node in asked))
    answers = {
        node.name: Answers(NodeStatus(str(status.role), status.term, status.commit, status.applied))
        for node, status in zip(asked, statuses, strict=True)
        if status is not None
    }
    return survey_of(members, answers, is_adapted=True, declares_majority=adapter.elects_by_majority)
