"""A key set says what a request reads and writes. Prepared transactions and the queue of a group use it to tell which
two requests conflict.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec

from dkv.kv.commands import SYSTEM_PREFIX, Command, Op, text_of
from dkv.kv.properties import KEYED
from dkv.kv.transactions import Compare, transaction_of
from dkv.slots import slot_of


class KeySet(msgspec.Struct, frozen=True, gc=False):
    """All keys that begin with ``prefix`` are read, or deleted if it ``clears``. ``slots`` are about to leave.
    ``id``: of a transaction, so that a second attempt waits until the answer to the first is remembered."""

    reads: frozenset[str] = frozenset()
    writes: frozenset[str] = frozenset()
    prefix: str | None = None
    clears: bool = False
    slots: frozenset[int] = frozenset()
    id: str = ""

    @property
    def keys(self) -> frozenset[str]:
        return self.reads | self.writes

    def meets(self, other: KeySet) -> bool:
        return self._disturbs(other) or other._disturbs(self) or self.id == other.id != ""

    def _disturbs(self, other: KeySet) -> bool:
        if not (self.writes.isdisjoint(other.writes) and self.writes.isdisjoint(other.reads)):
            return True
        if self.prefix is not None:
            # Any two deletions exclude each other, so all groups have them in one order, as a watch needs it.
            if self.clears and other.prefix is not None:
                return True
            return any(key.startswith(self.prefix) for key in (other.keys if self.clears else other.writes))
        return bool(self.slots) and not self.slots.isdisjoint(map(slot_of, other.keys))


NO_DELETION = KeySet(prefix=SYSTEM_PREFIX)
"""It covers no key of a user, so only the deletion of a prefix meets it."""


def key_set_of(commands: Iterable[Command], compares: Sequence[Compare] = (), id: str = "") -> KeySet:
    """dkv's own keys and the names of locks belong to no slot, and are left out."""
    reads, writes = {compare.key for compare in compares}, set()
    for command in commands:
        if command.op in KEYED:
            if not command.key.startswith(SYSTEM_PREFIX):
                writes.add(command.key) if command.op is not Op.GET else reads.add(command.key)
        elif command.op is Op.DELETE_PREFIX:
            return KeySet(prefix=command.key, clears=True)
        elif command.op is Op.TXN:
            transaction = transaction_of(command)
            inner = key_set_of([*transaction.then, *(transaction.otherwise or ())], transaction.compares)
            reads |= inner.reads
            writes |= inner.writes
            id = text_of(command.id)
    return KeySet(frozenset(reads), frozenset(writes), id=id)


def anchor_slot(command: Command) -> int:
    """The slot with which the command's idempotency id is kept, and travels."""
    return slot_of(min(key_set_of((command,)).keys, default="") if command.op is Op.TXN else command.key)
