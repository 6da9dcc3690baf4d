"""Commands that change keys, and the rule for which watchers a change concerns."""

from dkv.kv.commands import Batch, Command, Op, Result, encode_batch
from dkv.kv.history import CLEARED, Change
from dkv.kv.state_machine import KeyValue

CLOCK = Command(Op.CLOCK)


def apply(machine: KeyValue, *commands: Command, time_ms: int = 0) -> list[Result]:
    results = machine.apply(machine.applied_index + 1, encode_batch(Batch(time_ms, list(commands))))
    assert machine.digest() == machine.recompute_digest()
    return results


def put(key: str, value: str = "v", cas: int = -1, ttl_ms: int = 0) -> Command:
    return Command(Op.SET, key, value, cas, ttl_ms)


def delete_prefix(prefix: str, id: str = "") -> Command:
    return Command(Op.DELETE_PREFIX, prefix, id=id)


def concerns(change: Change, prefix: str) -> bool:
    """Whether who watches the prefix is to hear of it."""
    return change.key.startswith(prefix) or (change.record == CLEARED and prefix.startswith(change.key))
