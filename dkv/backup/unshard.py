"""Merges the states of several Raft groups into one unsharded state.

Keys are hashed into *slots*, which move between groups. The moves are numbered by an increasing *epoch*. One group, the
*home* group, also holds the locks and dkv's own keys (the system rows).

The module ``bootstrap`` calls this for a backup, and the module ``survivors`` for the data of stopped nodes. The states
in a backup are all from the same moment, but those of stopped nodes are not: a group may be missing, and a slot may be
in two groups or in the middle of a move. So each slot is taken from the group that owned it last, according to the
epochs.
"""

import heapq
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from dkv.kv import blocks, id_runs
from dkv.kv.commands import FINGERPRINT_BYTES, FIRST_USER_KEY, VERSION_PREFIX, Batch, Id, Row, encode_batch
from dkv.kv.digest import DIGEST_BYTES, digest_hex, hash_part, number
from dkv.kv.idempotency import IDS_MAX, encode_group, has_transient_ids, hash_horizon, weight_of
from dkv.kv.rows import Rows
from dkv.kv.sharded import votes
from dkv.kv.sharded.entries import (
    Branch,
    Finish,
    Ownership,
    Phase,
    Placed,
    Record,
    TxnId,
    Verdict,
    VoteKind,
    command_of,
)
from dkv.kv.state_machine import KeyValue
from dkv.kv.structs import Group, HorizonBlock
from dkv.slots import HOME, SLOTS, slot_of

FINISH_GAP: Final = 500_000_000
"""An offset for the revisions of the writes that are made when a restore commits unfinished transactions.

``end_transactions`` adds it to a Raft group's last log index. Without it, such a write could get a revision that the
old cluster has since given to another value. The offset is half of ``restore.REVISION_GAP``.
"""

_decode_ids: Final = msgspec.msgpack.Decoder(Group).decode


class Replica(NamedTuple):
    """One copy of a group's state."""

    group: int
    machine: KeyValue

    @property
    def ownership(self) -> Ownership:
        if self.machine.shard is not None:
            return self.machine.shard.migration.ownership
        return Ownership(b"\x01" * SLOTS) if self.group == HOME else Ownership()

    @property
    def records(self) -> Mapping[TxnId, Record]:
        return {} if self.machine.shard is None else self.machine.shard.prepared.records


class Endings(NamedTuple):
    """How many unfinished cross-group transactions were committed or aborted during a merge of the groups.

    ``doubtful`` counts those that may have been applied in only some of their Raft groups.
    """

    committed: int = 0
    aborted: int = 0
    doubtful: int = 0


def recency(ownership: Ownership, slot: int) -> tuple[int, int] | None:
    """Return a sort key that says how recently a Raft group with this ``ownership`` owned the hash slot.

    A greater key means a more recent owner. Returns None if the group does not have all keys of the slot.
    """
    if ownership.phase is Phase.DONE or slot not in ownership.slots:
        return (ownership.epoch, 2) if ownership.owned[slot] else None
    if ownership.phase is Phase.ARRIVING or ownership.is_dropping:
        return None
    return ownership.epoch, ownership.phase is Phase.FROZEN


def holder(replicas: Sequence[Replica], slot: int) -> Replica | None:
    """Return the replica with the newest complete copy of a hash slot, or None.

    If ``replicas`` contains several replicas of the same Raft group, they must be ordered newest first.
    """
    found: dict[int, tuple[tuple[int, int], Replica]] = {}
    for replica in replicas:
        if (rank := recency(replica.ownership, slot)) is not None:
            found.setdefault(replica.group, (rank, replica))
    return max(found.values(), key=lambda each: each[0])[1] if found else None


def has_each_slot_once(holdings: Mapping[int, Ownership]) -> bool:
    """Return whether these Raft groups together hold exactly one complete copy of each hash slot.

    A slot that is being moved may be served by neither group. It then counts as held by the source group if the source
    still has all its keys (phase ``FROZEN``), and the target has not taken it over yet (phase ``ARRIVING``).
    """
    counts = [sum(column) for column in zip(*(ownership.owned for ownership in holdings.values()), strict=True)]
    for source in holdings.values():
        target = holdings.get(source.partner, Ownership())
        is_awaited = (target.epoch, target.phase) == (source.epoch, Phase.ARRIVING)
        if source.phase is Phase.FROZEN and not source.is_dropping and is_awaited:
            for slot in source.slots:
                counts[slot] += 1
    return set(counts) == {1}


def _partial_holders(replicas: Sequence[Replica], slot: int) -> list[Replica]:
    """Return the replicas that have part of a hash slot's keys because the slot was being moved, newest first.

    Used if no replica has the complete slot.
    """
    moving = [each for each in replicas if each.ownership.phase is not Phase.DONE and slot in each.ownership.slots]
    return sorted(moving, key=lambda each: (-each.ownership.epoch, each.ownership.phase is Phase.ARRIVING))


def end_transactions(replicas: Sequence[Replica]) -> Endings:
    """Commit or abort the cross-group transactions that these replicas have prepared but not finished.

    Transactions that only hold read locks are skipped.
    """
    pending = {
        txn: record.groups
        for replica in replicas
        for txn, record in replica.records.items()
        if record.part is not None and (record.part.commands() or record.part.anchor)
    }
    committed = doubtful = 0
    first_indexes = [replica.machine.applied_index + FINISH_GAP for replica in replicas]
    for count, (txn, groups) in enumerate(pending.items()):
        verdict, is_certain = _verdict(replicas, txn, groups)
        committed += is_certain and verdict.branch is not Branch.NONE
        doubtful += not is_certain
        voters = [(each, first) for each, first in zip(replicas, first_indexes, strict=True) if txn in each.records]
        results: dict[int, Placed] = {}
        for (group, machine), first in sorted(voters, key=lambda voter: voter[0].records[txn].vote.is_anchor):
            assert machine.shard is not None, f"a vote on {txn} in a state that is not sharded"
            records = machine.shard.prepared.records
            if records[txn].part is not None:
                others = [result for other, placed in results.items() if other != group for result in placed]
                step = command_of(Finish(txn, verdict, others))
                machine.apply(first + count, encode_batch(Batch(machine.clock_ms, [step])))
            results.setdefault(group, records[txn].results)
    return Endings(committed, len(pending) - committed - doubtful, doubtful)


def _verdict(replicas: Sequence[Replica], txn: TxnId, groups: list[int]) -> tuple[Verdict, bool]:
    """Decide whether to commit or abort an unfinished cross-group transaction.

    Returns the decision, and whether it is certain to hold in all of the transaction's Raft ``groups``. If some group
    has already finished the transaction, its decision is used. Otherwise the transaction is committed only if the votes
    of all its groups are known.
    """
    shards = {replica.group: replica.machine.shard for replica in reversed(replicas)}
    cast = [None if (shard := shards.get(group)) is None else shard.prepared.vote_on(txn) for group in groups]
    known = [vote for vote in cast if vote is not None]
    for replica in replicas:
        if txn in replica.records and (verdict := replica.records[txn].verdict) is not None:
            return verdict, verdict.branch is Branch.NONE or len(known) == len(groups)
    # A group that has forgotten the transaction may have committed it, but a group that never voted cannot have.
    is_certain = shards.keys() >= set(groups) and all(vote.kind is not VoteKind.FORGOTTEN for vote in known)
    is_refused = any(vote.kind in (VoteKind.BLOCKED, VoteKind.ELSEWHERE) for vote in known)
    return votes.verdict_of(known) if len(known) == len(groups) else Verdict(Branch.NONE), is_certain or is_refused


class Merge:
    """Merges the replicas of several Raft groups into one unsharded state.

    ``replicas[0]`` must be the newest replica of the *home* group, which holds the cluster's metadata. The merged state
    takes its clock, its locks and dkv's internal keys from that replica.
    """

    def __init__(self, replicas: Sequence[Replica]) -> None:
        assert replicas[0].group == HOME, f"the first replica is of group {replicas[0].group}, not of the home group"
        self._replicas = replicas
        self._home = replicas[0].machine
        self._sources = [
            _partial_holders(replicas, slot) if (whole := holder(replicas, slot)) is None else [whole]
            for slot in range(SLOTS)
        ]

    def count(self) -> int:
        """Return the number of users' keys in the merged state, as ``KeyValue.count`` counts them."""
        return sum(map(self._count, self._replicas))

    def _count(self, replica: Replica) -> int:
        taken = bytes(replica in sources for sources in self._sources)
        if replica.ownership.phase is Phase.DONE and taken == replica.ownership.owned:
            return replica.machine.count
        frozen = map(blocks.decode, replica.machine.freeze())
        tables = (self._taken(replica, each.records) for each in frozen if isinstance(each, blocks.RowsBlock))
        return sum(key >= FIRST_USER_KEY for table in tables for key in table)

    def blocks(self, index: int, system: Mapping[str, Row]) -> Iterator[bytes]:
        """Yield the checkpoint blocks of the merged state at ``index``, with the system rows ``system``.

        To save memory, this consumes the replicas' states.
        """
        home = self._home
        ids = list[list[bytes]]()
        tables = [(each.machine.ids, each.machine.clock_ms) for each in self._replicas]
        reach_ms = min(table.reach_ms(clock_ms) for table, clock_ms in tables)
        horizon = HorizonBlock(max(table.floor for table, _ in tables), home.clock_ms - reach_ms)
        digest = hash_part(blocks.encode(home.clock_ms)) + home.locks.digest
        rows = 0
        yield blocks.encode(blocks.Meta(blocks.FORMAT, index, home.clock_ms))
        yield from blocks.locks_blocks(home.locks)
        for records in filter(None, self._rows(system, ids)):
            digest += sum([number(record[:DIGEST_BYTES]) for record in records.values()])
            rows += len(records)
            yield from blocks.rows_blocks([records])
        groups, ids_count, horizon = self._newest_ids(ids, horizon)
        yield from blocks.ids_blocks(groups, horizon)
        digest += sum(map(hash_part, groups)) + hash_horizon(horizon)
        yield blocks.encode(blocks.End(rows - len(system), len(system), ids_count, digest_hex(digest)))

    def _rows(self, system: Mapping[str, Row], ids: list[list[bytes]]) -> Iterator[dict[str, bytes]]:
        """Yield the merged state's encoded rows in batches, and append each replica's idempotency ids to ``ids``."""
        yield _records(system)
        shared = {each for sources in self._sources for each in sources[:-1]}
        for replica in self._replicas:
            ids.append([])
            for block in map(blocks.decode, replica.machine.freeze()):
                if isinstance(block, blocks.RowsBlock):
                    yield self._taken(replica, block.records)
                elif isinstance(block, blocks.IdsBlock):
                    ids[-1] += block.groups
            if replica not in shared:
                for _ in replica.machine.retire():
                    pass

    def _taken(self, replica: Replica, records: dict[str, bytes]) -> dict[str, bytes]:
        """Filter a replica's ``records``, keeping those whose hash slot the merged state takes from this replica.

        Each Raft group has its own clock, so expiry times are converted to the merged state's clock, which is the home
        group's.
        """
        machine = replica.machine
        taken = {}
        expiring = {}
        for key, record in records.items():
            for source in () if key < VERSION_PREFIX else self._sources[slot_of(key)]:
                if (row := source.machine.get(key)) is None:
                    continue
                if source is replica and row.expires_ms:
                    expiring[key] = replace(row, expires_ms=row.expires_ms - machine.clock_ms + self._home.clock_ms)
                elif source is replica:
                    taken[key] = record
                break
        return taken | _records(expiring) if expiring else taken

    def _newest_ids(self, ids: list[list[bytes]], horizon: HorizonBlock) -> tuple[list[bytes], int, HorizonBlock]:
        """Merge the replicas' idempotency ids, keeping only the newest ``IDS_MAX``.

        Ids are stored in batches (the class ``Group``, which is not a Raft group). Returns three things:

        - the encoded batches, oldest first. They get artificial log indexes, which only preserve their order;
        - the number of ids;
        - the updated ``horizon``, which records how far ids have been forgotten. It now also covers the ids that were
          dropped here.
        """
        seen: set[Id] = set()
        seen_places: dict[Id, bytes] = {}
        kept: list[bytes] = []
        weight = 0
        groups = heapq.merge(*map(self._ids_of, self._replicas, ids), key=lambda group: -group.time_ms)
        for group in groups:
            answers = [answer for answer in group.answers if answer.id not in seen]
            run = group.run and id_runs.without(group.run, seen_places.get(group.run.block, b""))
            data = encode_group(Group(IDS_MAX - len(kept), group.time_ms, answers, group.mark, run))
            if weight + (len(group.answers) if run is None else weight_of(0, data)) > IDS_MAX:
                floor = max(horizon.floor, group.mark, *(older.mark for older in groups))
                horizon = HorizonBlock(floor, max(horizon.inherited_ms, group.time_ms))
                break
            if answers or run is not None:
                seen.update(answer.id for answer in answers)
                if run is not None:
                    seen_places[run.block] = seen_places.get(run.block, b"") + run.places
                weight += weight_of(len(answers), data)
                kept.append(data)
        return kept[::-1], len(seen) + sum(map(len, seen_places.values())), horizon

    def _ids_of(self, replica: Replica, groups: list[bytes]) -> Iterator[Group]:
        """Yield those batches of a replica's idempotency ids that belong in the merged state, newest first.

        An id is kept if the merged state takes the id's hash slot from this replica. The *home* group, which holds the
        cluster's metadata, keeps all its ids, because it also serves locks and prefix deletions for every slot. The
        ids' times are converted to the home group's clock.
        """
        is_home = replica.machine is self._home
        shift_ms = self._home.clock_ms - replica.machine.clock_ms
        slots = {slot for slot, sources in enumerate(self._sources) if is_home or replica in sources}
        for group in map(_decode_ids, reversed(groups)):
            if has_transient_ids(group):  # No node of the restored cluster has made them.
                continue
            answers = [each for each in group.answers if slots.issuperset(each.fingerprint[FINGERPRINT_BYTES:])]
            run = group.run and id_runs.in_slots(group.run, slots)
            yield Group(group.index, group.time_ms + shift_ms, answers, group.mark, run)


def _records(rows: Mapping[str, Row]) -> dict[str, bytes]:
    encoder = Rows()
    for key, row in rows.items():
        encoder.adopt(key, row)
    return dict(encoder.records())
