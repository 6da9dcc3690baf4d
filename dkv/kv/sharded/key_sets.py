"""Key sets, which say what a request reads and writes.

Prepared transactions and a group's queue of waiting requests (``dkv.sharding.local_group``) use them to tell whether
two requests conflict.
"""

from collections.abc import Iterable, Sequence

import msgspec

from dkv.kv.commands import SYSTEM_PREFIX, VERSION_PREFIX, Command, Op, text_of
from dkv.kv.properties import KEYED
from dkv.kv.structs import Compare
from dkv.kv.transactions import transaction_of
from dkv.kv.versions import names
from dkv.slots import slot_of


class KeySet(msgspec.Struct, frozen=True, gc=False):
    """The keys that a request reads and writes, used to detect conflicts between requests.

    If ``prefix`` is set, the request reads all keys with that prefix. If ``clears`` is set too, it deletes them.
    ``slots`` lists the slots (hash classes of keys) that the request moves out of the Raft group.

    ``id`` is a transaction's idempotency id. Two requests with the same id conflict, so that a retry waits until the
    result of the first attempt is stored.
    """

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
        """Whether the two requests conflict."""
        return self._disturbs(other) or other._disturbs(self) or self.id == other.id != ""

    def _disturbs(self, other: KeySet) -> bool:
        if not (self.writes.isdisjoint(other.writes) and self.writes.isdisjoint(other.reads)):
            return True
        if self.prefix is not None:
            # Any two deletions conflict, so all groups apply them in the same order, which watches need.
            if self.clears and other.prefix is not None:
                return True
            return any(key.startswith(self.prefix) for key in (other.keys if self.clears else other.writes))
        return bool(self.slots) and not self.slots.isdisjoint(map(slot_of, other.keys))


NO_DELETION = KeySet(prefix=SYSTEM_PREFIX)
"""A key set that covers no user's key, and so conflicts only with the deletion of a prefix."""


def key_set_of(commands: Iterable[Command], compares: Sequence[Compare] = (), id: str = "") -> KeySet:
    """Return the keys that a request reads and writes.

    System keys and lock names are left out, because they are not distributed over the Raft groups by hash slot.
    """
    reads = {compare.key for compare in compares}
    writes = set()
    for command in commands:
        if command.op in KEYED:
            if not command.key.startswith(SYSTEM_PREFIX):
                writes.add(command.key) if command.op is not Op.GET else reads.add(command.key)
        elif command.op is Op.DELETE_PREFIX:
            # A purge locks the keys whose versions it deletes, so that no new version shares its log entry.
            is_purge = command.key.startswith(VERSION_PREFIX)
            return KeySet(prefix=names.key_in(command.key) if is_purge else command.key, clears=True)
        elif command.op is Op.TXN:
            transaction = transaction_of(command)
            inner = key_set_of([*transaction.then, *(transaction.otherwise or ())], transaction.compares)
            reads |= inner.reads
            writes |= inner.writes
            id = text_of(command.id)
    return KeySet(frozenset(reads), frozenset(writes), id=id)


def anchor_slot(command: Command) -> int:
    """Return the slot (hash class of keys) to which the command's idempotency id is assigned.

    This is the slot of the command's key. For a transaction, the smallest of its keys is used. When the slot moves to
    another Raft group, the id and its stored result move with it.
    """
    return slot_of(min(key_set_of((command,)).keys, default="") if command.op is Op.TXN else command.key)
