"""The routes for keys and values: ``POST /`` and ``/v1/kv/{key}``.

``plans`` parses a request into a *plan*, the validated reads or writes that it asks for. This module carries the plan
out in the ``Store``, and ``replies`` makes the body of the reply.
"""

import asyncio
from collections.abc import Sequence
from typing import Any, Final

from dkv.api.admission import costs
from dkv.api.admission.bulk import Bulk
from dkv.api.admission.fair_queue import Job
from dkv.api.admission.limits import LOGGED_VALUE_BYTES_MAX, Limits
from dkv.api.envelope import Envelope
from dkv.api.exchange import TRANSFER_ENCODING, Exchange
from dkv.api.guard import Guard, check_commands
from dkv.api.plans import BY_KEY, COMMAND, KEY_PREFIX, Method, Plan, ReadPlan, WatchPlan, WritePlan, plan_request
from dkv.api.replies import (
    PLAIN,
    batch_replies,
    check_reply_size,
    encode,
    error_of,
    fails,
    key_not_found,
    precondition_failed,
    read_replies,
    reply_of,
    row_reply,
)
from dkv.api.response import BYTES, TEXT, Response
from dkv.api.routing import Handler, Need, Resource
from dkv.api.write_ids import WriteIds
from dkv.kv import batch_reads, features
from dkv.kv.commands import Command, Op, Result
from dkv.kv.properties import SETS
from dkv.protocol import invitations
from dkv.protocol.levels import Level
from dkv.raft.contracts import Ticket
from dkv.raft.waiters import FutureTicket
from dkv.store.contract import Queue, ReadReply
from dkv.store.store import Store

_GET: Final = Op.GET
_NONE: Final = Level.NONE
_WEAK: Final = Level.WEAK
_STRONG: Final = Level.STRONG
_INVITATION: Final = f"{invitations.HEADER}: 1\r\n"


def job_of(exchange: Exchange, body: bytes) -> Job | None:
    """Return the admission queue entry (``Job``) for a request with this body, or None if it is too small to
    be queued.
    """
    if len(body) <= costs.CHEAP_BYTES:
        return None
    return costs.of_body(body, is_single=bool(exchange.argument) or body.startswith(b"{"))


def job_of_gets(store: Store, commands: Sequence[Command]) -> Job | None:
    """Return the admission queue entry (``Job``) for the gets in a batch that also writes.

    Returns None if their values are so small that they need not be queued.
    """
    return _job_of_values(store, [each.key for each in commands if each.op is _GET])


def _job_of_values(store: Store, keys: Sequence[str]) -> Job | None:
    """Return the admission queue entry (``Job``) for reading these keys, or None if the read need not be queued.

    The cost is estimated from the current sizes of the values.
    """
    size_bytes = 0
    for key in keys:
        size_bytes += store.keys.stored_bytes(key)
    return costs.of_reply(0, size_bytes)


class KeyValueRoutes:
    """The handlers of ``POST /`` and ``/v1/kv/{key}``, for both aiohttp and dkv's fast handler
    (``dkv.api.lane.hot``).
    """

    def __init__(
        self, store: Store, guard: Guard, ids: WriteIds, envelope: Envelope, limits: Limits, bulk: Bulk
    ) -> None:
        self._ids = ids
        self._bulk = bulk
        self._store = store
        self._guard = guard
        self._envelope = envelope
        self._timeout_s = limits.request_timeout_s
        self.command = self._handler(COMMAND)

    def resource(self) -> Resource:
        """Return the route ``/v1/kv/{key}`` with its handlers.

        ``POST /`` is not included. The server registers that route itself, because ``GET /`` is handled by another
        module.
        """
        handlers = {name: self._handler(method) for name, method in BY_KEY.items()}
        return Resource(f"{KEY_PREFIX}{{key}}", handlers, is_conditional=True, need=Need.TOKEN)

    def _handler(self, method: Method) -> Handler:
        async def handle(exchange: Exchange) -> Response:
            exchange.parse_parameters(method.parameters)
            body = await exchange.body(lambda: self._check_before_body(exchange, method)) if method.takes_body else b""
            if (job := job_of(exchange, body)) is not None:
                await exchange.wait_for_share(self._bulk, job, self._timeout_s)
            self._guard.renew_grant(exchange)
            plan = plan_request(exchange, method, body)
            assert not isinstance(plan, WatchPlan), "a request that is not a watch got a watch's plan"
            if (job := self.job_of_read(plan)) is not None:
                await exchange.wait_for_share(self._bulk, job, self._timeout_s)
                self._guard.renew_grant(exchange)
            return await self._carry_out(exchange, plan)

        return handle

    def _check_before_body(self, exchange: Exchange, method: Method) -> None:
        """Raise the errors that do not depend on the body, before the client is sent "100 Continue".

        This includes the redirect to the leader, because a client that reads its body from a pipe can send it only
        once.
        """
        exchange.deadline(self._timeout_s)
        if method.empty_body is not None:
            method.plan(exchange, method.empty_body)
        # ``POST /`` may be a read, which any node serves, so it is normally not redirected yet. But a body of unknown
        # length may come from a pipe, so such a request goes to the leader in any case.
        if method.empty_body is not None or TRANSFER_ENCODING in exchange.headers:
            self._store.keys.check_leader()

    async def _carry_out(self, exchange: Exchange, plan: Plan) -> Response:
        deadline = exchange.deadline(self._timeout_s)
        if isinstance(plan, WritePlan):
            if not plan.is_atomic:
                ticket = FutureTicket(asyncio.get_running_loop())
                self.begin(exchange, plan, ticket)
                return self.respond(exchange, plan, await ticket.future)
            results = await self._store.keys.write(self._allowed(exchange, plan), deadline=deadline)
            return self.respond(exchange, plan, results)
        reply = await self._store.keys.read(
            plan.keys, plan.level, deadline=deadline, min_index=plan.min_index, freshness_s=plan.freshness_s
        )
        return self.respond(exchange, plan, reply)

    def job_of_read(self, plan: Plan) -> Job | None:
        """Return the admission queue entry (``Job``) for a request's reads, or None if they are too small to
        be queued.
        """
        if isinstance(plan, ReadPlan):
            return _job_of_values(self._store, plan.keys)
        return job_of_gets(self._store, plan.commands) if plan.has_gets else None

    def begin(self, exchange: Exchange, plan: Plan, ticket: Ticket) -> None:
        """Submit a parsed request (``plan``) to the store, without needing a coroutine.

        The store delivers the result to the callback ``ticket``, possibly before this method returns. Pass that result
        to ``respond`` to get the reply.
        """
        deadline = exchange.deadline(self._timeout_s)
        if isinstance(plan, WritePlan):
            if plan.is_atomic:
                self._store.keys.begin_write(self._allowed(exchange, plan), ticket, deadline=deadline)
            else:
                self._store.keys.begin_split_write(self._allowed(exchange, plan), ticket, deadline=deadline)
            return
        self._store.keys.begin_read(
            plan.keys, plan.level, ticket, deadline=deadline, min_index=plan.min_index, freshness_s=plan.freshness_s
        )

    def queue_of(self, plan: Plan, group: int, *, is_log_read: bool) -> Queue | None:
        """Return the queue of the Raft group that can serve a pipelined request without a wait, or None.

        If ``group`` is not 0, only that group is considered. ``is_log_read`` says that the request is a get which is to
        go through the Raft log.
        """
        keys = self._store.keys
        if isinstance(plan, WritePlan):  # A batch with gets is not pipelined: its reply could be of any size.
            return None if plan.has_gets else keys.write_queue(plan.commands, group)
        if plan.forms is not None and any(form.meta for form in plan.forms):
            return None
        level = plan.level
        is_sharded = (plan.min_index > 0 or plan.level is _WEAK) and keys.view().shards > 0
        if is_sharded and (level is _WEAK or level is _NONE):  # A sharded cluster serves these at another level.
            return None
        if is_log_read or level is _WEAK or level is _STRONG:
            queue = keys.write_queue([Command(_GET, key) for key in plan.keys], group)
        else:
            queue = keys.read_queue(plan.keys, group)
        if queue is None or (plan.min_index > queue.applied_index and not is_sharded):
            return None
        return None if is_log_read and queue.value_length(plan.keys[0]) > LOGGED_VALUE_BYTES_MAX else queue

    def begin_in(self, queue: Queue, exchange: Exchange, plan: Plan, ticket: Ticket, *, is_log_read: bool) -> None:
        """Like ``begin``, in the queue that ``queue_of`` has just returned."""
        deadline = exchange.deadline(self._timeout_s)
        if isinstance(plan, WritePlan):
            queue.take_write(self._allowed(exchange, plan), ticket, deadline)
        elif is_log_read:
            queue.take_log_read(plan.keys[0], plan.level, ticket, deadline)
        else:
            queue.begin_read(plan.keys, plan.level, ticket, deadline=deadline, freshness_s=plan.freshness_s)

    def _allowed(self, exchange: Exchange, plan: WritePlan) -> Sequence[Command]:
        """Check the token's rights, and return the commands as they go into the log. Raises ``Forbidden``."""
        if not exchange.grant.is_admin:
            check_commands(exchange.grant, plan.commands)
        if plan.has_gets and features.level_in(self._store.keys.system()) >= features.REMEMBERED_READS:
            return self._ids.attach(exchange, batch_reads.identified(plan.commands))
        return self._ids.attach(exchange, plan.commands)

    def respond(self, exchange: Exchange, plan: Plan, outcome: Any) -> Response:
        """Make the reply from the store's results or its ``ReadReply``. Raises the error of a command that failed."""
        if isinstance(plan, WritePlan):
            return self._written(exchange, plan, outcome)
        return self._values(exchange, plan, outcome)

    def _written(self, exchange: Exchange, plan: WritePlan, results: Sequence[Result]) -> Response:
        if plan.is_batch:
            ends = batch_reads.with_own_writes(plan.commands, results) if plan.has_gets else results
            rows = batch_replies(plan.commands, ends, plan.forms)
            check_reply_size(rows, applied=True)
            return self._envelope.reply(exchange, encode(rows))
        (command,) = plan.commands
        (result,) = results
        tag = ""
        if exchange.argument:  # The request is for /v1/kv/{key}, not for "/".
            if plan.condition and fails(plan.condition, command, result):
                raise precondition_failed(command.key, plan.condition, result.revision)
            if command.op in SETS:
                tag = f'ETag: "{result.revision}"\r\n'
        error = error_of(command, result)
        if error is not None:
            raise error
        form = PLAIN if plan.forms is None else plan.forms[0]
        return self._envelope.reply(exchange, encode(reply_of(command, result, form)), extra=tag)

    def _values(self, exchange: Exchange, plan: ReadPlan, read: ReadReply) -> Response:
        self._guard.check_read(exchange, plan.keys)
        now_ms = 0 if plan.forms is None else self._store.keys.time_ms()
        if plan.is_batch:
            rows = read_replies(read.rows, plan.forms, now_ms)
            check_reply_size(rows, applied=False)
            return self._envelope.reply(exchange, encode(rows), index=read.index, level=read.level)
        (row,) = read.rows
        if row is None:
            raise key_not_found(plan.keys[0])
        extra = ""
        if exchange.argument:
            extra = f'ETag: "{row.revision}"\r\n'
            if plan.condition is not None:
                if plan.condition.fails(row.revision):
                    raise precondition_failed(plan.keys[0], "If-Match", row.revision)
                if plan.condition.is_known(row.revision):
                    return self._envelope.not_modified(exchange, index=read.index, level=read.level, extra=extra)
        if read.invites and exchange.work is None:  # Large values are better spread over the nodes.
            extra += _INVITATION
        if plan.is_raw:
            return self._envelope.reply(
                exchange,
                row.value if isinstance(row.value, bytes) else row.value.encode("utf-8"),
                index=read.index,
                level=read.level,
                content_type=BYTES if isinstance(row.value, bytes) else TEXT,
                extra=f"X-DKV-Revision: {row.revision}\r\n{extra}",
            )
        body = encode(row_reply(row) if plan.forms is None else row_reply(row, plan.forms[0], now_ms))
        return self._envelope.reply(exchange, body, index=read.index, level=read.level, extra=extra)
