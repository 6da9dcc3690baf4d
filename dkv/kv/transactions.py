"""Transactions: compare some keys, then run one of two lists of commands, all in one log entry.

A transaction is the value of a single command (``Op.TXN``), so that one idempotency id covers it. Its commands are
validated before it is proposed, and cannot fail when they are applied. So a branch takes effect entirely or not at all.
A branch may not write a key twice, because both values would have the same revision.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import msgspec

from dkv.errors import BadRequest, TooLarge
from dkv.kv.commands import (
    ANY_REVISION,
    UNREADABLE,
    BadBatch,
    Code,
    Command,
    Op,
    Result,
    Row,
    Value,
    validate,
    validate_id,
    validate_key,
)
from dkv.kv.properties import IN_TRANSACTIONS, REVISING
from dkv.kv.structs import Compare, CompareTarget, Relation, Transaction

TXN_OPERATIONS_MAX: Final = 128
"""The maximum number of comparisons in a transaction, and of commands in each of its branches, as in etcd.

The size is limited because the node can do nothing else while it applies a transaction.
"""


_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(Transaction).decode


def command_of(transaction: Transaction, command_id: str = "", commands_max: int = TXN_OPERATIONS_MAX) -> Command:
    """Validate a transaction and encode it as a command. Raises ``BadRequest`` or ``TooLarge``.

    ``commands_max`` is the limit for each branch.
    """
    _validate(transaction, commands_max)
    validate_id(command_id)
    return Command(Op.TXN, "", _encode(transaction), ANY_REVISION, 0, command_id)


def transaction_of(command: Command) -> Transaction:
    """Decode the transaction in a ``TXN`` command. Raises ``BadBatch``."""
    if not isinstance(command.value, bytes):
        raise BadBatch("the transaction is encoded as text instead of bytes")
    try:
        return _decode(command.value)
    except UNREADABLE as error:
        raise BadBatch(f"the transaction cannot be decoded: {error}") from None


def keys_written(command: Command) -> Sequence[str]:
    """The keys that either branch of a ``TXN`` command writes."""
    return [each.key for each in commands_in(command) if each.op in REVISING]


def commands_in(command: Command) -> Sequence[Command]:
    """The commands of both branches of a ``TXN`` command."""
    transaction = transaction_of(command)
    return [*transaction.then, *(transaction.otherwise or ())]


def first_failure(compares: Sequence[Compare], get: Callable[[str], Row | None]) -> int | None:
    """The position of the first comparison that fails, or None if all hold."""
    return next((place for place, compare in enumerate(compares) if not _holds(compare, get(compare.key))), None)


def failure(place: int, row: Row | None) -> Result:
    """Build the result of a transaction that has no else branch and has failed a comparison.

    ``place`` is the position of that comparison, and ``row`` is the compared key's row, or None if the key is absent.
    """
    return Result(Code.TXN_FAILED, 0 if row is None else row.revision, row is not None, place)


def keys_read(transaction: Transaction) -> list[str] | None:
    """The distinct keys of a transaction that only reads, or None if either branch writes."""
    commands = [*transaction.then, *(transaction.otherwise or ())]
    if any(each.op is not Op.GET for each in commands):
        return None
    keys = [each.key for each in transaction.compares] + [each.key for each in commands]
    return list(dict.fromkeys(keys))


def result_of_reading(transaction: Transaction, rows: Mapping[str, Row | None], index: int) -> Result:
    """Evaluate a read-only transaction without writing it to the log, given its keys' ``rows`` at log index ``index``.

    The result is the same as if the transaction had been applied from the log.
    """
    failed = first_failure(transaction.compares, rows.__getitem__)
    branch = transaction.then if failed is None else transaction.otherwise
    if branch is None:
        assert failed is not None, "all comparisons hold, but the transaction has no then branch"
        return failure(failed, rows[transaction.compares[failed].key])
    return Result(Code.OK, index, failed is None, [_result_of_get(rows[each.key]) for each in branch])


def _result_of_get(row: Row | None) -> Result:
    return Result(Code.NOT_FOUND, 0, False) if row is None else Result(Code.OK, row.revision, True, row.value)


def _holds(compare: Compare, row: Row | None) -> bool:
    relation = compare.relation
    theirs = compare.operand
    ours: Any
    if compare.target is CompareTarget.VALUE:
        if row is None:
            return relation is Relation.NOT_EQUAL
        ours = _bytes(row.value)
        theirs = _bytes(theirs)
    elif row is None:
        ours = 0
    else:
        ours = row.revision if compare.target is CompareTarget.REVISION else row.created_revision
    if relation is Relation.EQUAL:
        return bool(ours == theirs)
    if relation is Relation.NOT_EQUAL:
        return bool(ours != theirs)
    return bool(ours < theirs if relation is Relation.LESS else ours > theirs)


def _bytes(value: Value) -> bytes:
    return value if isinstance(value, bytes) else value.encode()


def remembered(result: Result) -> Result:
    """Return the result as the idempotency table stores it: without the values that were read."""
    if isinstance(result.value, list):
        return msgspec.structs.replace(result, value=[remembered(each) for each in result.value])
    is_read = result.value != "" and not isinstance(result.value, int)
    return Result(result.code, result.revision, result.found) if is_read else result


def repeated(result: Result, command: Command, get: Callable[[str], Row | None]) -> Result:
    """Rebuild the full result of a retried command from the ``result`` stored in the idempotency table.

    A stored result has the revisions of the keys that were read, but not their values. So each key is read again with
    ``get``, and its value is filled in if the revision is still the same. Otherwise the value is None. That tells the
    client that the request took effect, but that the value has since been overwritten or deleted.
    """
    if command.op is Op.GET and result.found:
        row = get(command.key)
        return msgspec.structs.replace(result, value=row.value if row and row.revision == result.revision else None)
    if not isinstance(result.value, list):
        return result
    transaction = transaction_of(command)
    branch = transaction.then if result.found else transaction.otherwise or []
    kept = msgspec.convert(result.value, list[Result])  # From a snapshot they come as plain lists.
    return msgspec.structs.replace(result, value=[repeated(*each, get) for each in zip(kept, branch, strict=True)])


def _validate(transaction: Transaction, commands_max: int) -> None:
    branches = {"then": transaction.then, "else": transaction.otherwise or []}
    lengths = {"compare": len(transaction.compares)} | {name: len(branch) for name, branch in branches.items()}
    for name, length in lengths.items():
        if length > (limit := commands_max if name in branches else TXN_OPERATIONS_MAX):
            raise TooLarge(f"{name} has {length} operations; the limit is {limit}.")
    for compare in transaction.compares:
        validate_key(compare.key)
    for name, branch in branches.items():
        written: set[str] = set()
        for command in branch:
            validate(command)
            if command.op not in IN_TRANSACTIONS:
                raise BadRequest(
                    f"{command.op.name.lower()} cannot be in a transaction, because it may be refused after other "
                    "commands have run. Nothing was changed; send it alone, or in a batch."
                )
            if command.id or command.cas != ANY_REVISION:
                raise BadRequest(
                    f"A command in {name} has an id or cas; give the id to the whole transaction, and use compare "
                    "instead of cas."
                )
            if command.op is Op.GET:
                continue
            if command.key in written:
                raise BadRequest(
                    f"Key {command.key[:64]!r} is written twice in {name}; a transaction writes a key once."
                )
            written.add(command.key)
