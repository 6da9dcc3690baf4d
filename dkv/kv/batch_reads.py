"""Makes the gets of a retried batch return the same results as in the first attempt.

When a batch of reads and writes is retried, its writes are not applied again. If its gets ran again, they would see the
batch's own writes, or later ones. To prevent that, each get is given an idempotency id too.

The idempotency table stores only the revision that the get read, because the value may be large. On a retry,
``transactions.repeated`` reads the value from the key again. This works as long as the key has not changed since.
"""

from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from dkv.errors import DkvError
from dkv.kv.commands import Code, Command, Op, Result, Value
from dkv.kv.digest import digest_hex, hash_part
from dkv.kv.properties import REVISING, SETS


def identified(commands: Sequence[Command]) -> Sequence[Command]:
    """Give each get of a batch an idempotency id, if any write of the batch has one.

    The ids are derived from a hash of the whole batch, so every node computes the same ids when the batch is retried.
    Two different batches get different ids even if they contain the same write. The gets of the second batch therefore
    read the current values.
    """
    if not any(command.id for command in commands):
        return commands
    stem = digest_hex(hash_part(msgspec.msgpack.encode(commands)))
    return [replace(each, id=f"{stem}/{place}") if each.op is Op.GET else each for place, each in enumerate(commands)]


def with_own_writes(commands: Sequence[Command], results: Sequence[Result | DkvError]) -> list[Result | DkvError]:
    """Fill in the values of those gets in a batch that read a key which the same batch has just written.

    Returns the completed results. Each value is copied from the write that precedes the get. It cannot be looked up by
    revision, because a batch may set a key several times, and all those writes have the same revision.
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
