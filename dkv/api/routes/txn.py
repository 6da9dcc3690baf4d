"""``POST /v1/txn``: compare some keys, then run one of two lists of commands, all or nothing.

The body is ``{"compare": [{"key": "a", "revision": 7}], "then": [COMMAND, …], "else": [COMMAND, …]}``, with the
commands of ``POST /``. A 200 reply says which branch ran (``succeeded``), and has a reply for each command of that
branch. Without an ``else``, a comparison that does not hold gives 409 ``TXN_FAILED``, and nothing is changed. With
``?replies=false`` the replies are left out, and a list may be as long as a batch. That is the cheapest way to write
many keys exactly once.

A transaction that only reads is served like a linearizable get, by any node and without a log entry. If it has an
idempotency id, it does go through the log, so that a retry gets the original response.
"""

import asyncio
from collections.abc import Sequence
from typing import Any, Final

import msgspec

from dkv.api.admission import costs
from dkv.api.admission.bulk import Bulk
from dkv.api.admission.limits import Limits
from dkv.api.bodies import CompareBody, DetailedReply, TxnBody, TxnReply
from dkv.api.envelope import Envelope
from dkv.api.exchange import IDEMPOTENCY_KEY, Exchange
from dkv.api.guard import Guard, check_commands
from dkv.api.plans import (
    TXN_TARGET,
    one_id,
    parse_form,
    parse_value,
    refuse_repeated_fields,
    strings_in,
    to_command,
    why_no_json,
)
from dkv.api.replies import TYPED, check_id, check_reply_size, encode, present, reply_of
from dkv.api.response import Response
from dkv.api.routes.kv import job_of_gets
from dkv.api.routing import Need, Resource
from dkv.api.write_ids import WriteIds
from dkv.errors import BadRequest, DkvError, SlotMoved, TxnFailed
from dkv.kv import features, transactions
from dkv.kv.batches import BATCH_COMMANDS_MAX, validate_request
from dkv.kv.commands import REVISION_MAX, Code, Command, Op, Result
from dkv.kv.structs import Compare, CompareTarget, Relation, Transaction
from dkv.kv.transactions import TXN_OPERATIONS_MAX, command_of
from dkv.notation import quoted
from dkv.protocol.command_names import READING_TXN
from dkv.protocol.levels import Level
from dkv.raft.contracts import Ticket
from dkv.raft.waiters import FutureTicket
from dkv.store.contract import ReadReply
from dkv.store.store import Store

PARAMETERS: Final = frozenset({"replies"})
EXAMPLE: Final = (
    '{"compare": [{"key": "a", "revision": 0}], "then": [{"cmd": "set", "key": "a", "val": "1"}], '
    '"else": [{"cmd": "get", "key": "a"}]}'
)

READ_BYTES_MAX: Final = 4 * 1024 * 1024
"""A read-only transaction goes through the Raft log if the values of its keys are larger than this in total.

That saves memory. An ordinary read would load all values at once. The state machine compares one value at a time, and
reads only the keys of the branch that runs.
"""

RELATIONS: Final = {
    "=": Relation.EQUAL,
    "==": Relation.EQUAL,
    "!=": Relation.NOT_EQUAL,
    "<": Relation.LESS,
    ">": Relation.GREATER,
}


_body: Final = msgspec.json.Decoder(TxnBody)


def parse_txn(body: bytes, key_in_header: str = "", has_replies: bool = True) -> tuple[Transaction, Command]:
    """Parse a body into a transaction, and the command that carries it. Raises ``BadRequest`` or ``TooLarge``."""
    try:
        asked = _body.decode(body)
    except ValueError as error:  # msgspec's errors, and UnicodeDecodeError
        raise BadRequest(f"The body is not a transaction: {why_no_json(error, body)}. Example: {EXAMPLE}") from None
    refuse_repeated_fields(body, _strings_in(asked))
    if not asked.then and not asked.otherwise:
        raise BadRequest(f'The transaction does nothing: it needs commands in "then" or "else". Example: {EXAMPLE}')
    transaction = Transaction(
        [_compare(each) for each in asked.compare],
        [to_command(each) for each in asked.then],
        None if asked.otherwise is None else [to_command(each) for each in asked.otherwise],
    )
    commands_max = TXN_OPERATIONS_MAX if has_replies else BATCH_COMMANDS_MAX
    command = command_of(transaction, one_id(asked.id, key_in_header), commands_max)
    validate_request((command,))
    return transaction, command


def _strings_in(asked: TxnBody) -> int:
    """Return a lower bound for the number of JSON strings, field names included, in the body of this transaction.

    ``refuse_repeated_fields`` uses it to rule out duplicate fields cheaply.
    """
    count = strings_in(asked.then) + strings_in(asked.otherwise or ()) + 2 * (asked.id is not None)
    count += bool(asked.then) + bool(asked.compare) + (asked.otherwise is not None)
    for each in asked.compare:
        texts = 1 + (each.val is not None) + (each.encoding is not None) + (each.op != "=")
        count += 2 * texts + (each.revision is not None) + (each.created is not None) + (each.exists is not None)
    return count


def _compare(body: CompareBody) -> Compare:
    given = [name for name in ("val", "revision", "created", "exists") if getattr(body, name) is not None]
    if len(given) != 1:
        raise BadRequest(
            f"The comparison of key {quoted(body.key)} has {' and '.join(given) or 'nothing to compare'}; it needs "
            "exactly one of val, revision, created and exists."
        )
    relation = RELATIONS.get(body.op)
    if relation is None:
        raise BadRequest(f"Unknown op {body.op[:20]!r} in a comparison; it is one of {', '.join(RELATIONS)}.")
    if body.exists is not None:
        if relation not in (Relation.EQUAL, Relation.NOT_EQUAL):
            raise BadRequest(f"exists is true or false, so it cannot be compared with {body.op}.")
        is_there = body.exists == (relation is Relation.EQUAL)
        return Compare(body.key, CompareTarget.REVISION, Relation.GREATER if is_there else Relation.EQUAL, 0)
    if body.val is not None:
        return Compare(body.key, CompareTarget.VALUE, relation, parse_value(body.val, parse_form(body.encoding)))
    target, number = (
        (CompareTarget.REVISION, body.revision) if body.created is None else (CompareTarget.CREATED, body.created)
    )
    assert number is not None, "a comparison names nothing to compare with"
    if not 0 <= number <= REVISION_MAX:
        raise BadRequest(f"{given[0]} is {str(number)[:24]}; a revision is from 0 (no value) to {REVISION_MAX}.")
    return Compare(body.key, target, relation, number)


def txn_reply(transaction: Transaction, command: Command, result: Result, has_replies: bool = True) -> TxnReply:
    """Make the reply from a transaction's result. Raises ``TxnFailed``, ``IdReused`` or ``MarkExpired``."""
    check_id(command, result)
    if result.code is Code.TXN_FAILED:
        raise _failed(transaction.compares, result)
    if not has_replies:
        return TxnReply(result.found, [])
    branch = transaction.then if result.found else transaction.otherwise or []
    replies = [reply_of(each, done, TYPED) for each, done in zip(branch, result.value, strict=True)]
    check_reply_size(replies, applied=any(each.op is not Op.GET for each in branch))
    return TxnReply(result.found, replies)


def _failed(compares: Sequence[Compare], result: Result) -> DkvError:
    place: int = result.value
    compare = compares[place]
    error = TxnFailed(
        f"Comparison {place} (counted from 0) does not hold: key {quoted(compare.key)} {present(result.revision)}. "
        "Nothing was changed."
    )
    details: dict[str, Any] = {"failed": place, "key": compare.key, "revision": result.revision}
    error.details.update(details)
    return error


class TxnPlan:
    """A validated request: its transaction, the ``command`` that carries it, and the ``commands`` of both branches."""

    __slots__ = ("command", "commands", "has_replies", "transaction")

    def __init__(self, exchange: Exchange, body: bytes, has_replies: bool) -> None:
        """Parse the request. Raises ``BadRequest`` or ``TooLarge``."""
        self.transaction, self.command = parse_txn(body, exchange.header(IDEMPOTENCY_KEY) or "", has_replies)
        self.commands = [*self.transaction.then, *(self.transaction.otherwise or ())]
        self.has_replies = has_replies

    def describe(self, exchange: Exchange) -> None:
        """Record what the request does, for the metrics and for ``dkv top``."""
        exchange.commands = self.commands
        if all(each.op is Op.GET for each in self.commands):
            exchange.command = READING_TXN


def plan_of_small_write(exchange: Exchange, body: bytes) -> TxnPlan | None:
    """Return the plan of a valid transaction that is small and has no gets, and so waits for nothing but its entry.

    Any other needs the route's handler, which also reports errors.
    """
    if b'"get"' in body or costs.of_body(body, is_single=False) is not None:  # The handler need not parse it twice.
        return None
    try:
        plan = TxnPlan(exchange, body, _has_replies(exchange))
    except DkvError:
        return None
    return None if any(each.op is Op.GET for each in plan.commands) else plan


def _has_replies(exchange: Exchange) -> bool:
    exchange.parse_parameters(PARAMETERS)
    return "replies" not in exchange.parameters or exchange.flag("replies")


class TxnRoutes:
    """The handler of ``POST /v1/txn``, for both aiohttp and dkv's fast handler (``dkv.api.lane.hot``)."""

    def __init__(
        self, store: Store, guard: Guard, ids: WriteIds, envelope: Envelope, limits: Limits, bulk: Bulk
    ) -> None:
        self._ids = ids
        self._bulk = bulk
        self._store = store
        self._guard = guard
        self._envelope = envelope
        self._timeout_s = limits.request_timeout_s

    def resource(self) -> Resource:
        return Resource(TXN_TARGET, {"POST": self._transact}, need=Need.TOKEN)

    async def _transact(self, exchange: Exchange) -> Response:
        has_replies = _has_replies(exchange)
        exchange.deadline(self._timeout_s)  # A wrong timeout is refused before the body is read.
        body = await exchange.body(self._store.keys.check_leader)
        await exchange.wait_for_share(self._bulk, costs.of_body(body, is_single=False), self._timeout_s)
        plan = TxnPlan(exchange, body, has_replies)
        plan.describe(exchange)
        await exchange.wait_for_share(self._bulk, job_of_gets(self._store, plan.commands), self._timeout_s)
        self._guard.renew_grant(exchange)
        self._check_rights(exchange, plan)
        deadline = exchange.deadline(self._timeout_s)
        result = None if plan.command.id else await self._read(exchange, plan.transaction, deadline)
        if result is None:
            (result,) = await self._store.keys.write(self._ids.attach(exchange, (plan.command,)), deadline=deadline)
        return self.respond(exchange, plan, result)

    def begin(self, exchange: Exchange, plan: TxnPlan, ticket: Ticket) -> None:
        """Submit a transaction of ``plan_of_small_write`` without a coroutine. ``ticket`` gets a list of its result."""
        deadline = exchange.deadline(self._timeout_s)
        plan.describe(exchange)
        self._check_rights(exchange, plan)
        self._store.keys.begin_write(self._ids.attach(exchange, (plan.command,)), ticket, deadline=deadline)

    def respond(self, exchange: Exchange, plan: TxnPlan, result: Result) -> Response:
        """Make the reply from the transaction's result. Raises as ``txn_reply`` does."""
        reply = txn_reply(plan.transaction, plan.command, result, plan.has_replies)
        exchange.attempt.has_lost_value = any(isinstance(each, DetailedReply) and each.lost for each in reply.replies)
        return self._envelope.reply(exchange, encode(reply))

    def _check_rights(self, exchange: Exchange, plan: TxnPlan) -> None:
        if not exchange.grant.is_admin:
            exchange.grant.check_read(each.key for each in plan.transaction.compares)
            check_commands(exchange.grant, plan.commands)

    async def _read(self, exchange: Exchange, transaction: Transaction, deadline: float) -> Result | None:
        """Run a transaction as one linearizable read. Returns None, without any effect, if it must go through the log.

        It must go through the log if it writes, or if its keys are not all in one Raft group of which this node has a
        replica.
        """
        store = self._store.keys
        keys = transactions.keys_read(transaction)
        if keys is None or features.level_in(store.system()) < features.TRANSACTIONS:
            return None
        if sum(map(store.stored_bytes, keys)) > READ_BYTES_MAX:
            return None
        queue = store.read_queue(keys, 0)
        if queue is None:
            return None
        ticket = FutureTicket(asyncio.get_running_loop())
        try:
            queue.begin_read(keys, Level.LINEARIZABLE, ticket, deadline=deadline)
            read: ReadReply = await ticket.future
        except SlotMoved:  # A write follows a slot that moves, and waits for keys that are locked.
            return None
        self._guard.check_read(exchange, keys)
        return transactions.result_of_reading(transaction, dict(zip(keys, read.rows, strict=True)), read.index)
