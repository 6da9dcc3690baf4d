"""When a batch with both reads and writes is retried, makes its gets return the results of the first attempt.

A retried batch does not write again. If its gets ran again, they would see the batch's own writes, or later ones. So
each get has an idempotency id too. The idempotency table stores the revision that the get read, but not the value,
which may be large. ``transactions.repeated`` looks the value up again, which works as long as the key has not changed.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from dkv.errors import DkvError
from dkv.kv.commands import Code, Command, Op, Result, Value
from dkv.kv.digest import digest_hex, hash_part
from dkv.kv.properties import REVISING, SETS


def identified(commands: Sequence[Command]) -> Sequence[Command]:
    """Give each get of a batch an idempotency id, if any write of the batch has one.

    The id is derived from a hash of the whole batch. So every node computes the same ids for a retry of the batch. A
    different batch that only shares a write with an earlier one gets other ids, and its gets read the current values.
    """
    if not any(command.id for command in commands):
        return commands
    stem = digest_hex(hash_part(msgspec.msgpack.encode(commands)))
    return [replace(each, id=f"{stem}/{place}") if each.op is Op.GET else each for place, each in enumerate(commands)]


def with_own_writes(commands: Sequence[Command], results: Sequence[Result | DkvError]) -> list[Result | DkvError]:
    """Return the batch's results, with the value filled in for each get that read a write of the same batch.

    The value is copied from the write command. A batch may set a key several times under one revision, so the revision
    alone does not identify the value that a get read.
    """
    written: dict[tuple[str, int], Value] = {}
    completed = list(results)
    for place, (command, result) in enumerate(zip(commands, results, strict=True)):
        if isinstance(result, DkvError) or result.code is not Code.OK:
            continue
        version = command.key, result.revision
        if command.op in REVISING:
            written[version] = command.value if command.op in SETS else str(result.value)
        elif command.op is Op.GET and version in written:
            completed[place] = replace(result, value=written[version])
    return completed
