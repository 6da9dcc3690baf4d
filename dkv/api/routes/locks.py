"""The routes ``/v1/locks``: take a lock, wait for it, renew it, release it, and see its holder.

A client holds a lock under an ``id`` of its choice, for ``ttl`` seconds at a time. ``PUT`` asks for the lock, and waits
up to ``wait`` seconds for it. It returns a fencing ``token``, or 409 ``LOCKED`` with the current holder. A ``PUT`` with
that ``token`` only renews the lock. ``POST /v1/locks`` renews several locks in one log entry. ``DELETE`` releases the
lock or leaves its queue. ``POST /v1/unlock/{lock}`` lets an admin revoke another client's lock.

Invariants:

- A reply says how much longer the client holds the lock (``ttl``), and how long the request spent at this node
  (``waited``). The client holds the lock at least until ``waited + ttl`` seconds after it sent the request. Both
  numbers are computed from the request's own last log entry (``dkv.kv.log_clock.promise``).
- This node sometimes renews or releases a lock by itself, on behalf of a waiting request. Such a write never shortens
  the time that another request of the same client was promised (see ``_Overlap``). The node releases a lock only if an
  attempt of the same request was waiting for that lock at this node when it was granted.
"""

import asyncio
import logging
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated, Any, Final

import msgspec

from dkv.api.admission import costs
from dkv.api.admission.bulk import Bulk
from dkv.api.admission.limits import AFTER_WAIT_S, TIMEOUT_S_MAX, Limits
from dkv.api.admission.long_requests import HungUp, LongRequest, LongRequests
from dkv.api.envelope import Envelope
from dkv.api.exchange import IDEMPOTENCY_KEY, TIMEOUT, Exchange
from dkv.api.guard import Guard
from dkv.api.parameters import LIFETIME, parse_duration, parse_key, parse_wait, to_ttl_ms
from dkv.api.plans import numbered_id, refuse_repeated_fields, why_no_json
from dkv.api.replies import check_id, encode
from dkv.api.response import Response
from dkv.api.routing import Need, Resource
from dkv.api.write_ids import WriteIds
from dkv.errors import BadRequest, Busy, CasMismatch, DkvError, Forbidden, Locked, LockLost, Unauthorized
from dkv.kv import locks
from dkv.kv.commands import REVISION_MAX, Code, Command, Result
from dkv.kv.locks import Lock
from dkv.kv.log_clock import promise
from dkv.notation import quoted
from dkv.runtime.clock import Clock
from dkv.store.locks import MAY_BE_YOURS, PLACE_S
from dkv.store.store import Store

PATH: Final = "/v1/locks"
UNLOCK_PATH: Final = "/v1/unlock"

GET_PARAMETERS: Final = frozenset({"level"})
LIST_PARAMETERS: Final = frozenset({"prefix", "after", "limit", "level"})
PUT_PARAMETERS: Final = frozenset({"id", "ttl", "wait", "label", "token"})
RENEW_PARAMETERS: Final[frozenset[str]] = frozenset()
DELETE_PARAMETERS: Final = frozenset({"id"})
UNLOCK_PARAMETERS: Final = frozenset({"token", "now"})

WAITERS_MAX: Final = 4096
"""How many requests may wait for locks at once, each with a connection and a task.

In addition, the node tracks up to this many waiters whose clients have disconnected. If one of those is granted its
lock, the node passes the lock to the next waiter at once. A lock that is granted to an untracked waiter stays taken for
``locks.UNCLAIMED_MS``.
"""

PAGE_LOCKS_MAX: Final = 1000
"""The maximum number of locks in one request or reply. They take about 100 KB."""

PAGE_WAITERS_MAX: Final = 10_000
"""The maximum number of waiters' labels in one reply. They take up to 2.5 MB. Beyond that, long queues are cut."""

REPLY_MARGIN_S: Final = 0.05
"""A wait for a lock ends this much before the request's timeout, so that the client gets ``LOCKED`` and can ask again,
instead of timing out.
"""

_logger = logging.getLogger("dkv.api")


class Holder(msgspec.Struct, gc=False, omit_defaults=True):
    """The holder of a lock. ``ttl`` is the seconds left unless it is renewed. If ``revoked``, it cannot be renewed."""

    label: str
    token: int
    ttl: float
    revoked: bool = False


class LockReply(msgspec.Struct, gc=False):
    """A lock. ``holder`` is null if it is free, and ``waiting`` is the number of waiters."""

    name: str
    holder: Holder | None
    waiting: int


class ListedLock(LockReply, gc=False, omit_defaults=True):
    """A lock that is held. If clients wait for it, ``waiters`` has their labels, in the order of their turns."""

    waiters: list[str] = []


class LocksReply(msgspec.Struct, gc=False):
    """The locks that are held, in the order of their names."""

    locks: list[ListedLock]


class FreedReply(msgspec.Struct, gc=False):
    """The reply to a release. ``found`` says whether the client held the lock."""

    name: str
    found: bool


class RevokedReply(msgspec.Struct, gc=False):
    """The reply to revoking a lock.

    ``token`` is the fencing token of the revoked holder, or null if the lock was free. ``ttl`` is the seconds until the
    next waiter can get the lock.
    """

    name: str
    token: int | None
    ttl: float


class HeldReply(msgspec.Struct, gc=False):
    """The reply to a client that has got or renewed a lock.

    The client holds the lock for ``ttl`` + ``waited`` seconds, counted from when it sent the request.
    """

    name: str
    token: int
    ttl: float
    waited: float


class Renewal(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """The renewal of a lock that ``id`` holds with the fencing token ``token``, for ``ttl`` seconds."""

    name: str
    id: str
    ttl: float
    token: Annotated[int, msgspec.Meta(ge=0, le=REVISION_MAX)]


class RenewBody(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """The locks to renew."""

    renew: Annotated[list[Renewal], msgspec.Meta(min_length=1, max_length=PAGE_LOCKS_MAX)]


class RenewedReply(msgspec.Struct, gc=False):
    """An answer for each renewal, in their order. It is null for a lock that the client has lost."""

    renewed: list[HeldReply | None]


@dataclass(slots=True)
class _Overlap:
    """Tracks one client's concurrent requests for one lock at this node. They occur when a client times out and
    retries.

    They must be coordinated. Otherwise the node could release or shorten the lock for one request, after it has told
    another that the client holds the lock. Requests that arrive later need no such care: their log entries come later,
    and their replies are based on the state after those entries.
    """

    name: str
    id: str
    open: int = 0
    begun: int = 0
    ttl_ms: int = 0
    """The longest time to live that any of the overlapping requests has asked for."""


class LockRoutes:
    """The handlers of the routes for locks."""

    def __init__(
        self,
        store: Store,
        guard: Guard,
        ids: WriteIds,
        envelope: Envelope,
        limits: Limits,
        bulk: Bulk,
        long_requests: LongRequests,
        clock: Clock,
    ) -> None:
        self._ids = ids
        self._bulk = bulk
        self._store = store
        self._envelope = envelope
        self._long_requests = long_requests
        self._clock = clock
        self._guard = guard
        self._timeout_s = limits.request_timeout_s
        self._overlaps: dict[tuple[str, str], _Overlap] = {}
        self._room = long_requests.room("wait for locks", WAITERS_MAX)
        self._abandoned = long_requests.room("wait for locks without a caller", WAITERS_MAX)
        self._tasks: set[asyncio.Task[None]] = set()

    def resources(self) -> list[Resource]:
        by_name = {"GET": self._get, "PUT": self._put, "DELETE": self._delete}
        return [
            Resource(PATH, {"GET": self._list, "POST": self._renew_several}, need=Need.TOKEN),
            Resource(f"{PATH}/{{lock}}", by_name, need=Need.TOKEN),
            Resource(f"{UNLOCK_PATH}/{{lock}}", {"POST": self._revoke}, is_for_leader=True),
        ]

    # Reading

    async def _get(self, exchange: Exchange) -> Response:
        exchange.parse_parameters(GET_PARAMETERS)
        name = parse_key(exchange.argument)
        locks.validate_name(name)
        inspected = await self._store.keys.inspect(
            lambda machine: machine.locks.get(name, machine.clock_ms),
            exchange.level(),
            deadline=exchange.deadline(self._timeout_s),
            min_index=exchange.min_index(),
        )
        self._guard.check_read(exchange, (name,))
        body = encode(self._reply(name, inspected.value))
        return self._envelope.reply(exchange, body, index=inspected.index, level=inspected.level)

    async def _list(self, exchange: Exchange) -> Response:
        """``GET /v1/locks?prefix=&after=&limit=``: the locks that are held, in the order of their names."""
        exchange.parse_parameters(LIST_PARAMETERS)
        prefix = exchange.parameters.get("prefix", "")
        after = exchange.parameters.get("after", "")
        limit = exchange.integer("limit")
        if limit is not None and not 1 <= limit <= PAGE_LOCKS_MAX:
            raise BadRequest(
                f"limit is {limit}; it must be 1 to {PAGE_LOCKS_MAX}. To list more locks, ask again with after=NAME, "
                "the last name in the reply."
            )
        inspected = await self._store.keys.inspect(
            lambda machine: machine.locks.page(prefix, after, limit or PAGE_LOCKS_MAX, machine.clock_ms),
            exchange.level(),
            deadline=exchange.deadline(self._timeout_s),
            min_index=exchange.min_index(),
        )
        self._guard.check_read(exchange, (prefix,))
        body = encode(LocksReply(self._listed(inspected.value)))
        return self._envelope.reply(exchange, body, index=inspected.index, level=inspected.level)

    def _listed(self, held: list[tuple[str, Lock]]) -> list[ListedLock]:
        """Describe the locks without the ids of their clients, since whoever knows an id can release its lock."""
        queues = [lock.waiting for _, lock in held if lock.waiting]
        shown = None if sum(map(len, queues)) <= PAGE_WAITERS_MAX else PAGE_WAITERS_MAX // len(queues)
        return [
            ListedLock(name, self._holder(lock), len(lock.waiting), [claim.label for claim in lock.waiting[:shown]])
            for name, lock in held
        ]

    def _reply(self, name: str, lock: Lock | None) -> LockReply:
        return LockReply(name, None, 0) if lock is None else LockReply(name, self._holder(lock), len(lock.waiting))

    def _holder(self, lock: Lock) -> Holder:
        return Holder(lock.holder.label, lock.token, self._left_s(lock), lock.holder.is_revoked)

    def _left_s(self, lock: Lock) -> float:
        return max(0, lock.holder.until_ms - self._store.keys.time_ms()) / 1000

    # Writing

    async def _put(self, exchange: Exchange) -> Response:
        """``PUT /v1/locks/{lock}?id=&ttl=&wait=&label=`` asks for a lock. With ``token`` it renews one."""
        exchange.parse_parameters(PUT_PARAMETERS)
        name = parse_key(exchange.argument)
        id = exchange.parameters.get("id", "")
        exchange.grant.check_write(name)
        ttl_ms = _ttl_ms(exchange)
        overlap = self._enter(name, id, ttl_ms)
        try:
            return self._envelope.reply(exchange, encode(await self._ask_or_renew(exchange, name, id, ttl_ms, overlap)))
        finally:
            self._leave(overlap)

    async def _renew_several(self, exchange: Exchange) -> Response:
        """``POST /v1/locks``: renews several locks. If the client has lost one of them, the others are still
        renewed.
        """
        exchange.parse_parameters(RENEW_PARAMETERS)
        exchange.deadline(self._timeout_s)  # A wrong timeout is refused before the body is read.
        key = exchange.header(IDEMPOTENCY_KEY) or ""
        renewals = _parse_renewals(await exchange.body(self._store.keys.check_leader))
        await exchange.wait_for_share(self._bulk, costs.of_renewals(len(renewals)), self._timeout_s)
        deadline = exchange.deadline(self._timeout_s)
        commands = [
            locks.renew_lock(each.name, each.id, to_ttl_ms(each.ttl), each.token, numbered_id(key, place))
            for place, each in enumerate(renewals)
        ]
        self._guard.renew_grant(exchange)
        for each in renewals:
            exchange.grant.check_write(each.name)
        overlaps = [self._enter(each.name, each.id, to_ttl_ms(each.ttl)) for each in renewals]
        submitted_at = self._clock.now()
        try:
            results = await self._store.keys.write(self._ids.attach(exchange, commands), deadline=deadline)
        finally:
            for overlap in overlaps:
                self._leave(overlap)
        if any(result.code is Code.OK for result in results):
            exchange.attempt.took_effect("Some of the locks were renewed; renew all of them again.")
        held: list[HeldReply | None] = []
        for each, command, result in zip(renewals, commands, results, strict=True):
            check_id(command, result)
            try:
                held.append(self._held(exchange, each.name, self._renewed(each.name, each.token, result), submitted_at))
            except LockLost:
                held.append(None)
        return self._envelope.reply(exchange, encode(RenewedReply(held)))

    def _enter(self, name: str, id: str, ttl_ms: int) -> _Overlap:
        overlap = self._overlaps.setdefault((name, id), _Overlap(name, id))
        overlap.open += 1
        overlap.begun += 1
        overlap.ttl_ms = max(overlap.ttl_ms, ttl_ms)
        return overlap

    def _leave(self, overlap: _Overlap) -> None:
        overlap.open -= 1
        if not overlap.open:
            del self._overlaps[overlap.name, overlap.id]

    async def _ask_or_renew(self, exchange: Exchange, name: str, id: str, ttl_ms: int, overlap: _Overlap) -> HeldReply:
        token = exchange.integer("token")
        wait_s = exchange.may_wait_s = parse_wait("wait", exchange.parameters.get("wait", "0"), TIMEOUT_S_MAX)
        command_id = exchange.header(IDEMPOTENCY_KEY) or ""
        submitted_at = self._clock.now()
        deadline = exchange.deadline(self._timeout_s)
        if token is not None:
            if wait_s or "label" in exchange.parameters:
                raise BadRequest(
                    "token cannot be combined with wait or label: token renews a lock that you hold, and wait and "
                    "label are for acquiring one."
                )
            result = await self._write(exchange, locks.renew_lock(name, id, ttl_ms, token, command_id), deadline)
            return self._held(exchange, name, self._renewed(name, token, result), submitted_at)
        queue_ms = int((wait_s + PLACE_S) * 1000) if wait_s else 0
        label = exchange.parameters.get("label", "")
        command = locks.lock(name, id, ttl_ms, label=label, wait_ms=queue_ms, command_id=command_id)
        if wait_s:
            self._room.check()
        written_by = deadline if TIMEOUT in exchange.headers else min(deadline, submitted_at + self._timeout_s)
        await self._write(exchange, command, written_by)
        exchange.attempt.took_effect(MAY_BE_YOURS)
        until = min(_arrived_at(exchange) + wait_s, deadline - REPLY_MARGIN_S)
        has_waited = await self._wait(exchange, overlap, until)
        if has_waited:
            await self._check_rights(exchange, overlap)
        lock = self._granted(name, id)
        if not has_waited and not self._store.keys.locks().left_ms(lock) <= locks.UNCLAIMED_MS < ttl_ms:
            return self._held(exchange, name, lock, submitted_at)
        return await self._claim(exchange, overlap, lock.token, has_waited=has_waited)

    async def _wait(self, exchange: Exchange, overlap: _Overlap, until: float) -> bool:
        """Wait for the lock if the client is in its queue, and return whether the client was queued. Raises
        ``Locked``.
        """
        waiters = self._store.keys.locks()
        term = self._store.keys.view().term
        now = self._clock.now()
        until = min(until, now + waiters.wait_left_s(overlap.name, overlap.id))
        if until <= now:
            return False
        try:
            with self._long_requests.enter(self._room, exchange) as request:
                await self._sleep(request, overlap, until)
        except HungUp:
            overlap.open += 1
            task = asyncio.create_task(self._wait_unattended(overlap, until, term))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
            raise _abandoned(overlap.name) from None
        return True

    async def _sleep(self, request: LongRequest, overlap: _Overlap, until: float) -> None:
        waiters = self._store.keys.locks()
        wake = request.wake
        waiters.add(overlap.name, overlap.id, wake)
        try:
            if not _is_held_by(waiters.get(overlap.name), overlap.id):
                await request.sleep(until)
        finally:
            waiters.remove(overlap.name, overlap.id, wake)

    async def _wait_unattended(self, overlap: _Overlap, until: float, term: int) -> None:
        """Keep waiting for a lock after the client has disconnected, in order to release it as soon as it is granted.

        The next waiter then gets the lock without delay. If the release fails, the lock soon expires anyway.
        """
        try:
            with suppress(DkvError), self._long_requests.enter_unattended(self._abandoned) as request:
                await self._sleep(request, overlap, until)
                self._granted(overlap.name, overlap.id)
                if self._store.keys.view().term == term:  # Another leader may have told the client of this grant.
                    await self._pass_on(overlap)
        finally:
            self._leave(overlap)

    async def _check_rights(self, exchange: Exchange, overlap: _Overlap) -> None:
        """Check a waiter's access token again. If it was revoked during the wait, give the lock to the next waiter."""
        try:
            self._guard.renew_grant(exchange)
            exchange.grant.check_write(overlap.name)
        except Unauthorized, Forbidden:
            await self._pass_on(overlap)
            raise

    async def _claim(self, exchange: Exchange, overlap: _Overlap, token: int, *, has_waited: bool) -> HeldReply:
        """Renew a lock that was granted to a waiter, so that the waiter gets its full time to live.

        If the waiter has disconnected, release the lock to the next waiter instead.
        """

        def is_unwanted() -> bool:
            return has_waited and exchange.is_abandoned

        name = overlap.name
        now = self._clock.now()
        if not is_unwanted():
            timeout_s = min(self._timeout_s, max(AFTER_WAIT_S, exchange.deadline(self._timeout_s) - now))
            result = await self._write_as_leader(locks.renew_lock(name, overlap.id, overlap.ttl_ms, token), timeout_s)
            lock = self._renewed(name, token, result)
            if not is_unwanted():
                return self._held(exchange, name, lock, now)
        await self._pass_on(overlap)
        raise _abandoned(name)

    async def _pass_on(self, overlap: _Overlap) -> None:
        if overlap.begun == 1:
            await self._write_as_leader(locks.unlock(overlap.name, overlap.id), self._timeout_s)

    async def _write_as_leader(self, command: Command, timeout_s: float) -> Result:
        """Propose a lock command that this node issues for a request. Fail at once if this node is not the leader.

        The command must not wait for an election, because it could then be applied after the lock has been granted
        again.
        """
        self._store.keys.locks().check_leader()
        (result,) = await self._store.keys.write((command,), deadline=self._clock.now() + timeout_s)
        return result

    def _granted(self, name: str, id: str) -> Lock:
        """Return the lock if ``id`` holds it. Raises ``Locked``, or ``LockLost`` if an admin has revoked it."""
        lock = self._store.keys.locks().get(name)
        if lock is None or not _is_held_by(lock, id):
            raise self._locked(name, lock, id)
        if lock.holder.is_revoked:
            raise _lost(name, lock.token)
        return lock

    def _renewed(self, name: str, token: int, result: Result) -> Lock:
        """Return the lock after a renewal. Raises ``LockLost``."""
        lock = self._store.keys.locks().get(name)
        if result.code is Code.LOCK_LOST or lock is None or lock.token != token:
            raise _lost(name, token)
        return lock

    async def _delete(self, exchange: Exchange) -> Response:
        """``DELETE /v1/locks/{lock}?id=``. Releasing a lock that is not held is no error, so retries are safe."""
        exchange.parse_parameters(DELETE_PARAMETERS)
        name = parse_key(exchange.argument)
        id = exchange.parameters.get("id", "")
        exchange.grant.check_write(name)
        command = locks.unlock(name, id, exchange.header(IDEMPOTENCY_KEY) or "")
        result = await self._write(exchange, command, exchange.deadline(self._timeout_s))
        return self._envelope.reply(exchange, encode(FreedReply(name, result.found)))

    async def _revoke(self, exchange: Exchange) -> Response:
        """``POST /v1/unlock/{lock}?token=&now``. Revoking a free lock is no error."""
        exchange.parse_parameters(UNLOCK_PARAMETERS)
        name = parse_key(exchange.argument)
        token = exchange.integer("token")
        at_once = exchange.flag("now")
        command = locks.revoke_lock(name, token, at_once=at_once, command_id=exchange.header(IDEMPOTENCY_KEY) or "")
        result = await self._write(exchange, command, exchange.deadline(self._timeout_s))
        if result.code is Code.CAS_MISMATCH:
            raise CasMismatch(
                f"Lock {quoted(name)} is held by token {result.revision}, not by {token}: it has changed hands. "
                "Nothing was changed."
            )
        if result.found:
            _logger.warning("lock %r, token %d, was revoked by %s", name, result.revision, exchange.grant.name)
        lock = self._store.keys.locks().get(name)
        left_s = self._left_s(lock) if lock is not None and lock.token == result.revision else 0.0
        return self._envelope.json(exchange, RevokedReply(name, result.revision if result.found else None, left_s))

    async def _write(self, exchange: Exchange, command: Command, deadline: float) -> Result:
        (result,) = await self._store.keys.write(self._ids.attach(exchange, (command,)), deadline=deadline)
        check_id(command, result)
        if result.code is Code.BUSY:
            raise Busy(
                f"Too many clients wait for lock {quoted(command.key)}, or there are too many locks. Nothing was "
                "done; retry in a moment.",
                retry_after_s=1.0,
            )
        return result

    def _held(self, exchange: Exchange, name: str, lock: Lock, submitted_at: float) -> HeldReply:
        """Make the reply that the client holds the lock. ``submitted_at`` is when the request's last log entry was
        proposed.
        """
        left_ms = self._store.keys.locks().left_ms(lock)
        now = self._clock.now()
        ttl_s, waited_s = promise(left_ms, arrived_at=_arrived_at(exchange), submitted_at=submitted_at, now=now)
        return HeldReply(name, lock.token, ttl_s, waited_s)

    def _locked(self, name: str, lock: Lock | None, id: str) -> Locked:
        """Make the error that says why ``id`` does not hold the lock."""
        if lock is None:
            return Locked(f"Lock {quoted(name)} was granted, but has already expired. Retry.")
        holder = self._holder(lock)
        place = _place(lock, id)
        hint = (
            f"You are number {place} in the queue; ask again within {PLACE_S:g} s to keep your place."
            if place
            else ("Ask with wait=SECONDS to be given it in turn.")
        )
        by = quoted(holder.label) if holder.label else "somebody"
        error = Locked(f"Lock {quoted(name)} is held by {by}, for {holder.ttl:.1f} s more if it is not renewed. {hint}")
        details: dict[str, Any] = {"holder": holder, "waiting": len(lock.waiting), "place": place}
        error.details.update(details)
        return error


def _parse_renewals(body: bytes) -> list[Renewal]:
    try:
        renewals = msgspec.json.decode(body, type=RenewBody).renew
    except ValueError as error:  # msgspec's errors, and UnicodeDecodeError
        example = '{"renew": [{"name": "backup", "id": "4f1c", "ttl": 30, "token": 10}]}'
        raise BadRequest(
            f"The body is not a list of renewals: {why_no_json(error, body)}. Example: {example}"
        ) from None
    refuse_repeated_fields(body, 1 + 6 * len(renewals))  # Each has four names and two texts.
    return renewals


def _arrived_at(exchange: Exchange) -> float:
    """Return when the request first reached any node of the cluster. The result may be slightly too late.

    That can be well before the request reached this node, since a forwarding node may have kept it during an election.
    """
    return exchange.started - (0.0 if exchange.attempt.stamp is None else exchange.attempt.stamp.age_s)


def _abandoned(name: str) -> Locked:
    return Locked(
        f"Lock {quoted(name)} was not granted to this client, because it closed its side of the connection while it "
        "waited. Keep the connection open until the answer."
    )


def _lost(name: str, token: int) -> LockLost:
    return LockLost(
        f"Lock {quoted(name)} is no longer yours by token {token}: it expired, it was released, or an admin revoked "
        "it. Stop the work that it protects, or acquire it again."
    )


def _is_held_by(lock: Lock | None, id: str) -> bool:
    return lock is not None and lock.holder.id == id


def _place(lock: Lock | None, id: str) -> int:
    """The position of ``id`` in the lock's queue, counted from 1, or 0 if it is not waiting."""
    claims = () if lock is None else lock.waiting
    return next((place for place, claim in enumerate(claims, 1) if claim.id == id), 0)


def _ttl_ms(exchange: Exchange) -> int:
    text = exchange.parameters.get("ttl")
    if text is None:
        raise BadRequest(
            "A lock needs ttl=SECONDS, after which it is free again if its holder died. Nothing was done; to keep it "
            "longer, renew it in time."
        )
    return to_ttl_ms(parse_duration("ttl", text, LIFETIME))
