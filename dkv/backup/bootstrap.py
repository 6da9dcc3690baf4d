"""Writes and loads the *seed*: a restored cluster's first checkpoint, which holds the backup's body unchanged.

A backup contains log entries, and applying them needs the whole state in memory. So ``dkv restore`` does not apply
them, but only copies them into the seed. The node has to load the state anyway, so it applies them at its first start,
and then writes an ordinary checkpoint. A node that joins before that checkpoint exists receives the seed as its
snapshot, and computes the same state.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Final

import msgspec

from dkv.backup import unshard
from dkv.cluster import lost
from dkv.directory import KEY_PREFIX as MEMBER_PREFIX
from dkv.kv import features
from dkv.kv.blocks import BadBlocks
from dkv.kv.commands import UNREADABLE, Batch, Command, Op, Row, encode_batch
from dkv.kv.state_machine import KeyValue
from dkv.placement import table as tables
from dkv.protocol.backup_format import Part
from dkv.raft.messages import REGULAR
from dkv.raft.storage.checkpoint import Records

MAGIC: Final = b"dkv-seed"
"""The first bytes of a checkpoint that ``dkv restore`` has written (a *seed*).

No block of an ordinary checkpoint begins with these bytes.
"""

NOT_RESTORED: Final = (MEMBER_PREFIX, lost.KEY)
"""The key prefixes of the system rows (dkv's own keys) that describe the old cluster's nodes. They are not restored."""


class Seed(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The header of the checkpoint that ``dkv restore`` writes.

    ``revision`` is the new cluster's first revision. ``parts`` describes the backup's data for each Raft group.
    """

    revision: int
    parts: tuple[Part, ...]


def blocks(seed: Seed, body: Iterable[bytes]) -> Iterator[bytes]:
    return chain([MAGIC + msgspec.msgpack.encode(seed)], body)


def load(data: Iterator[bytes]) -> KeyValue:
    """Load the state from an ordinary checkpoint, or from the one that ``dkv restore`` has written (a *seed*).

    Raises ``BadBlocks`` or ``CheckpointCorrupt``.
    """
    first = next(data, b"")
    if not first.startswith(MAGIC):
        return KeyValue.load(chain([first], data))
    try:
        seed = msgspec.msgpack.decode(first[len(MAGIC) :], type=Seed)
    except UNREADABLE as error:
        raise BadBlocks(f"The restored state cannot be read: {error}.") from None
    records = map(bytes, chain.from_iterable(map(Records().feed, data)))
    replicas = [unshard.Replica(part.group, _replayed(part, records)) for part in seed.parts]
    if next(records, None) is not None:
        raise BadBlocks("The restored state has extra data after its end marker.")
    if not unshard.has_each_slot_once({replica.group: replica.ownership for replica in replicas}):
        raise BadBlocks("The backup is incomplete: some slots belong to none of its groups.")
    machine = replicas[0].machine
    if machine.shard is not None:
        return KeyValue.load(merged(replicas, seed.revision, NOT_RESTORED))
    deletes = [Command(Op.DELETE, key) for key in sorted(machine.system) if key.startswith(NOT_RESTORED)]
    machine.apply(seed.revision, encode_batch(Batch(machine.clock_ms, deletes)))
    # Drop the history of changes, because a watch cannot be resumed in another cluster.
    for _ in machine.history.retire():
        pass
    machine.history.begin_after(seed.revision)
    return machine


def merged(replicas: Sequence[unshard.Replica], revision: int, without: tuple[str, ...]) -> Iterator[bytes]:
    """Merge the states of several Raft groups into one unsharded state, and yield it as checkpoint blocks.

    The result omits the table that maps hash slots to groups. It also omits dkv's internal keys that begin with a
    prefix in ``without``.
    """
    system = {key: row for key, row in replicas[0].machine.system.items() if not key.startswith((*without, tables.KEY))}
    system[features.KEY] = Row(str(features.unsharded(replicas[0].machine.feature_level)), revision)
    return unshard.Merge(replicas).blocks(revision, system)


def _replayed(part: Part, records: Iterator[bytes]) -> KeyValue:
    """Rebuild one group's state from its checkpoint and log in ``records``, and verify its digest (state hash)."""
    machine = KeyValue.load(islice(records, part.blocks)) if part.blocks else KeyValue()
    for index, command in enumerate(islice(records, part.entries), part.index - part.entries + 1):
        if command[0] == REGULAR:
            machine.apply(index, command[1:])
    if machine.digest() != part.digest:
        raise BadBlocks(f"Group {part.group} of the backup has the digest {machine.digest()}, expected {part.digest}.")
    return machine
