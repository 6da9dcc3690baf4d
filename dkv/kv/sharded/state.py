"""The part of a Raft group's state machine that exists only in a sharded cluster.

``KeyValue`` asks ``Shard`` whether a request may run, and passes it the steps of two-phase commits and slot moves (see
``entries``).

Invariant: the placement table, which maps slots (hash classes of keys) to groups, is used only for routing. Whether a
group serves a key is decided here, when an entry is applied and when a read is answered. So an outdated table causes a
retry, but never a wrong answer.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final, Protocol

import msgspec
from msgspec.structs import replace

from dkv.kv import transactions
from dkv.kv.barriers import Cleared
from dkv.kv.commands import (
    FINGERPRINT_BYTES,
    FIRST_USER_KEY,
    NO_MARK,
    Code,
    Command,
    MarkedId,
    Op,
    Result,
    Row,
    note_of,
    unmarked,
    utf8_bytes,
    with_note,
)
from dkv.kv.deletions import DELETIONS_MAX, EXPIRED_KEYS_MAX
from dkv.kv.digest import hash_part
from dkv.kv.expiries import SLOT_MS
from dkv.kv.idempotency import IdempotencyTable, fingerprint
from dkv.kv.properties import KEYED
from dkv.kv.rows import Rows
from dkv.kv.sharded import entries, votes
from dkv.kv.sharded.entries import Anchor, Branch, Finish, Ownership, Part, Placed, Prepare, Record, Vote, VoteKind
from dkv.kv.sharded.key_sets import KeySet, key_set_of
from dkv.kv.sharded.migration import Migration
from dkv.kv.sharded.prepared import Prepared
from dkv.kv.structs import Answer
from dkv.kv.versions import recording
from dkv.slots import SLOTS, slot_of

REFUSED: Final = Result(Code.ELSEWHERE, 0, False)
"""The result of each command of a request that this group cannot serve now."""


class Machine(Protocol):
    """What ``Shard`` needs of the state machine while an entry is applied."""

    clock_ms: int

    def get(self, key: str) -> Row | None: ...

    def execute(self, command: Command) -> Result: ...


class Shard:
    """The sharding state of one Raft group: the slots that it owns, and its keys that transactions have locked."""

    def __init__(self, rows: Rows, answered: IdempotencyTable) -> None:
        self._rows = rows
        self._answered = answered
        self.migration = Migration(rows, answered, Ownership())
        self.prepared = Prepared()

    # ---- what may be served

    def owns(self, keys: Sequence[str] | frozenset[str]) -> bool:
        owned = self.migration.ownership.owned
        return all([owned[slot_of(key)] or key < FIRST_USER_KEY for key in keys])  # noqa: C419 - faster for one key

    def admits_all(self, commands: Sequence[Command]) -> bool:
        """A fast check of whether all commands of a log entry may run in this Raft group.

        It returns True if each command acts on a single key that this group owns, and no transaction has locked any
        key. If it returns False, call ``admits`` for each request of the entry.
        """
        keys = [command.key for command in commands if command.op in KEYED]
        return len(keys) == len(commands) and not self.prepared.taken and self.owns(keys)

    def admits(self, commands: Sequence[Command]) -> bool:
        """Return whether this Raft group may run all commands of one request now.

        A plain prefix deletion is always refused, because it needs all groups.
        """
        if any(command.op is Op.SHARD for command in commands):
            return len(commands) == 1  # A step must be alone, since it changes what later commands may do.
        key_set = key_set_of(commands)
        return not key_set.clears and self.owns(key_set.keys) and not self.prepared.blocks(key_set)

    def shows(self, keys: Sequence[str]) -> bool:
        """Return whether this Raft group may serve a read of these keys now.

        The group must own the keys, and no transaction that is prepared in a two-phase commit may be about to write
        them. Another group may already have committed that transaction, so a reader could otherwise see only a part of
        it.
        """
        return self.owns(keys) and not (self.prepared.taken and self.prepared.blocks(KeySet(frozenset(keys))))

    @property
    def visible(self) -> bytes:
        """Tells a scan which keys it may show while slots (hash classes of keys) are moving between Raft groups.

        The value has one byte per slot, which is 1 if this group owns the slot. If no slots are moving, the value is
        empty, and all keys may be shown.
        """
        return self.migration.ownership.owned if self.migration.moving else b""

    # ---- time

    def pass_time(self, before_ms: int, clock_ms: int) -> None:
        """Postpone the expiry of keys that prepared transactions have locked. Call this before the state's clock
        advances.

        Those keys must not expire, because the group's votes on the transactions depend on them.
        """
        for key_set in self.prepared.taken.values():
            for key in self._expiring_in(key_set, before_ms, clock_ms):
                self._rows.renew(key, clock_ms + 1)
                self.migration.note((key,))

    def _expiring_in(self, key_set: KeySet, after_ms: int, until_ms: int) -> list[str]:
        """The keys of ``key_set`` that expire after ``after_ms``, up to ``until_ms``."""
        first_ms = self._rows.expiries.next_ms()
        if first_ms is None or first_ms > until_ms + SLOT_MS:
            return []
        return self._expiring(sorted(key_set.keys), after_ms, until_ms)

    def has_expired(self, is_meant: Callable[[str], bool], after_ms: int, until_ms: int) -> bool:
        """Return whether any key for which ``is_meant`` is true has expired but is still stored.

        Only expiry times after ``after_ms`` and up to ``until_ms`` count. The change history does not show such an
        expiry until the key is removed.
        """
        keys = filter(is_meant, self._rows.expiries.due(until_ms, EXPIRED_KEYS_MAX))
        return bool(self._expiring(keys, after_ms, until_ms))

    def _expiring(self, keys: Iterable[str], after_ms: int, until_ms: int) -> list[str]:
        rows = {key: self._rows.get(key) for key in keys}
        return [key for key, row in rows.items() if row is not None and after_ms < row.expires_ms <= until_ms]

    # ---- steps

    def take(self, command: Command, machine: Machine) -> Result:
        """Apply a step of a two-phase commit or a slot move. The result's ``value`` holds the step's answer.

        Raises ``BadBatch`` if the step cannot be decoded.
        """
        answer: object = None
        match step := entries.step_of(command):
            case entries.Begin():
                if self.migration.ownership == Ownership():
                    self.migration.set_ownership(Ownership(b"\x01" * SLOTS))
            case Prepare():
                self.prepared.forget(step.forget)
                if (answer := self.prepared.vote_on(step.txn) or self._prepare(step, machine)) is None:
                    return REFUSED
            case entries.Resolve():
                against = Record(step.txn, step.groups, Vote(VoteKind.BLOCKED))
                answer = self.prepared.vote_on(step.txn) or self.prepared.add(against)
            case Finish():
                answer = self._finish(step, machine)
            case entries.Forget():
                self.prepared.forget(step.txns)
            case _:
                needed = entries.needs(step)
                if (needed and self.prepared.blocks(needed)) or not self.migration.can_take(step, machine.clock_ms):
                    return REFUSED
                answer = self.migration.take(step, machine.clock_ms)
        return Result(Code.OK, 0, False, answer)

    def _prepare(self, step: Prepare, machine: Machine) -> Vote | None:
        key_set = step.part.key_set()
        cannot_clear = self.migration.moving or len(self._rows.deletions) >= DELETIONS_MAX
        if not self.owns(key_set.keys) or (key_set.clears and cannot_clear):
            return self.prepared.add(Record(step.txn, step.groups, Vote(VoteKind.ELSEWHERE)))
        # If a key's expiry is being postponed for other transactions, no further one may lock it, or it might never
        # expire.
        if self.prepared.blocks(key_set) or self._expiring_in(key_set, machine.clock_ms, machine.clock_ms + 1):
            return None if step.is_patient else self.prepared.add(Record(step.txn, step.groups, Vote(VoteKind.BLOCKED)))
        answered, expired = self._answered_before(step.part, machine.clock_ms)
        earlier = expired or self._earlier_result(step.part.anchor, machine.clock_ms)
        vote = Vote(
            VoteKind.READY,
            failure=_first_failure(step.part, machine),
            is_final=step.part.otherwise is None,
            is_anchor=step.part.anchor is not None,
            earlier=earlier or (self._refusal_to_record(step.part, machine) if key_set.clears else None),
            slots=sum(self.migration.ownership.owned) if key_set.clears else None,
            cleared=self.migration.ownership.cleared,
        )
        return self.prepared.add(Record(step.txn, step.groups, vote, step.part, answered), key_set)

    def _refusal_to_record(self, deletion: Part, machine: Machine) -> Result | None:
        """Refuse a prefix deletion that is too large to record. In phase two, other groups may have committed it."""
        (command,) = deletion.commands()
        note = note_of(command)
        if note is None:
            return None
        return recording.refusal(command, note, self._rows, machine.get, sum(self.migration.ownership.owned))

    def _earlier_result(self, anchor: Anchor | None, clock_ms: int) -> Result | None:
        """Look up an idempotency id. Return the result to use instead of running the command, or None if it may run."""
        if anchor is None:
            return None
        id = anchor.id
        answer = self._answered.recall(unmarked(id), anchor.fingerprint)
        if answer is None:
            has_expired = isinstance(id, MarkedId) and self._answered.has_expired(id.id, id.mark)
            return self._answered.refusal(unmarked(id), clock_ms) if has_expired else None
        is_same = answer.fingerprint[:FINGERPRINT_BYTES] == anchor.fingerprint[:FINGERPRINT_BYTES]
        return answer.result if is_same else Result(Code.ID_REUSED, 0, False)

    def _answered_before(self, part: Part, clock_ms: int) -> tuple[Placed, Result | None]:
        """Check which commands of ``part`` an earlier attempt of the request has already run.

        Only commands with a ``MarkedId`` (an idempotency id with a call timestamp) are checked. The normal result is
        ``(stored results, None)``. If a timestamp is so old that its id may have been forgotten, the result is ``([],
        refusal)``, where ``refusal`` is a ``MARK_EXPIRED`` result.

        This check runs when the group votes. Phase two of the commit would be too late: the table may have forgotten
        more ids by then, but the group could not refuse any more, because other groups may have committed.
        """
        answered: Placed = []
        for place, command in part.then:
            if isinstance(command.id, MarkedId) and command.id.mark != NO_MARK:
                earlier = self._earlier_result(Anchor(command.id, fingerprint(command)), clock_ms)
                if earlier is not None and earlier.code is Code.MARK_EXPIRED:
                    return [], earlier
                if earlier is not None:
                    answered.append((place, earlier))
        return answered, None

    def _without_mark(self, command: Command) -> Command:
        """Remove the call timestamp (*mark*) from the idempotency id of a command that the group has voted to commit.

        Without the mark, the command cannot be refused as too old in phase two of the commit. The idempotency table
        still records the mark.
        """
        id = command.id
        if not isinstance(id, MarkedId):
            return command
        plain = replace(command, id=self._answered.note(id))
        note = note_of(command)
        return plain if note is None else with_note(plain, note)

    def _result_of(self, command: Command, earlier: Result | None, machine: Machine) -> Result:
        """Return a command's result in phase two of a two-phase commit.

        ``earlier`` is the stored result if an earlier attempt has already run the command. The command is executed only
        if ``earlier`` is None.
        """
        if earlier is None:
            return machine.execute(self._without_mark(command))
        return transactions.repeated(earlier, command, machine.get)

    def _finish(self, step: Finish, machine: Machine) -> Placed | None:
        record = self.prepared.records.get(step.txn)
        branch = step.verdict.branch
        if record is None:
            return None
        assert branch is Branch.NONE or record.vote.kind is VoteKind.READY, f"{step.txn} commits against a vote"
        if (part := record.part) is None:
            return record.results
        commands = {Branch.NONE: [], Branch.THEN: part.then, Branch.OTHERWISE: part.otherwise or []}[branch]
        answered = dict(record.results)
        results = [(place, self._result_of(each, answered.get(place), machine)) for place, each in commands]
        history = self._rows.history
        number = step.verdict.cleared
        history.add_bytes(sum([utf8_bytes(command.key) + utf8_bytes(command.value) for _, command in commands]))
        if number:
            self.migration.barrier = Cleared(number, record.groups, commands[0][1].key, history.withdraw_clear())
            self.migration.set_ownership(replace(self.migration.ownership, cleared=number))
        self.prepared.finish(record, step.verdict, results)
        anchor = part.anchor
        if anchor is not None and branch is not Branch.NONE and self._answered.find(unmarked(anchor.id)) is None:
            whole = votes.combined_result(step.verdict, results + step.others, clears=record.vote.slots is not None)
            self._answered.record(
                Answer(self._answered.note(anchor.id), anchor.fingerprint, transactions.remembered(whole))
            )
        return results

    def close(self, index: int, changed: Sequence[str]) -> None:
        """End the entry at ``index``, which has changed the keys ``changed``."""
        if self.migration.moving:
            self.migration.note(changed)
            self.migration.close(index)
        if self.migration.barrier is not None:
            self._rows.history.add_barrier(self.migration.barrier)
            self.migration.barrier = None
        self.prepared.close()

    # ---- checkpoints

    def digest(self) -> int:
        """Return the contribution of the sharding state to the state's hash.

        The list of keys changed during a slot move may be long, so only its length and its last sequence number are
        hashed.
        """
        migration = self.migration
        prepared = self.prepared
        records = list(prepared.records.values())
        parts = (migration.ownership, prepared.floors, records, len(migration.journal), migration.last_change)
        return hash_part(msgspec.msgpack.encode(parts))

    def freeze(self) -> tuple[entries.ShardBlock, list[Record], dict[str, int]]:
        """Capture the shard's state for a checkpoint, as the arguments of ``blocks.shard_blocks``."""
        first = entries.ShardBlock(self.migration.ownership, dict(self.prepared.floors))
        return first, list(self.prepared.records.values()), self.migration.journal.copy()

    def restore(self, block: entries.ShardBlock) -> None:
        if block.ownership is not None:
            self.migration.set_ownership(block.ownership)
        self.migration.journal.update(block.journal)
        self.prepared.floors.update(block.floors)
        for record in block.records:
            self.prepared.add(record)


def _first_failure(part: Part, machine: Machine) -> Result | None:
    failed = transactions.first_failure([compare for _, compare in part.compares], machine.get)
    if failed is None:
        return None
    place, compare = part.compares[failed]
    return transactions.failure(place, machine.get(compare.key))
