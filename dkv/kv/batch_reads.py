"""Gives the gets of a batch that also writes their first answers when the batch is repeated.

A repeated batch does not write again, so a get that ran again would read the batch's own writes, or later ones. Each
get therefore has an idempotency id too. The table of ids keeps the revision that the get read, but not the value, which
may be large. ``transactions.repeated`` finds the value again as long as the key is unchanged.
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
    """Give each get an idempotency id, if any write of the batch has one.

    The id is made of a hash of the whole batch. So every node makes the same id for a repetition, and a batch that
    merely shares a write with an earlier one reads afresh.
    """
    if not any(command.id for command in commands):
        return commands
    stem = digest_hex(hash_part(msgspec.msgpack.encode(commands)))
    return [replace(each, id=f"{stem}/{place}") if each.op is Op.GET else each for place, each in enumerate(commands)]


def with_own_writes(commands: Sequence[Command], results: Sequence[Result | DkvError]) -> list[Result | DkvError]:
    """Return the results, with the value of each get that read a write of its own batch taken from that write.

    A batch may set a key several times under one revision, so the revision alone does not tell which value a get read.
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
