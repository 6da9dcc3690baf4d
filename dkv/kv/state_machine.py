"""The replicated state machine: keys, locks, stored results of idempotency ids, and a clock.

It implements ``dkv.raft.contracts.StateMachine``, and only log entries change it. Invariant: the same entries give the
same results and the same ``digest`` on every node. This holds whether the node applied all entries, or loaded a
snapshot and applied the rest.

The state's clock is the greatest ``time_ms`` of any entry. A key becomes invisible as soon as that clock reaches its
``expires_ms``. Its row is removed (*swept*) a little later: each entry begins by removing up to ``SWEEP_ROWS_MAX``
expired rows. The order of removal depends only on the state, so it is the same on every node.
"""

from collections.abc import Callable, Iterator, Mapping
from itertools import chain
from typing import Any, ClassVar, Final

from msgspec.structs import astuple
from mypy_extensions import mypyc_attr

from dkv.errors import FatalError
from dkv.kv import blocks, counters, deletions, features, settings, transactions
from dkv.kv.blocks import BadBlocks
from dkv.kv.commands import (
    ANY_REVISION,
    FINGERPRINT_BYTES,
    FIRST_USER_KEY,
    NO_MARK,
    UNREADABLE,
    VALUE_BYTES_MAX,
    VALUE_BYTES_MOST,
    BadBatch,
    Batch,
    Code,
    Command,
    Id,
    MarkedId,
    Note,
    Op,
    Result,
    Row,
    Value,
    decode_batch,
    unmarked,
    with_note,
)
from dkv.kv.deletions import CLEARED_ROWS_MAX, DELETIONS_MAX, Deletion
from dkv.kv.digest import DIGEST_BYTES, digest_hex, hash_part, number
from dkv.kv.history import History
from dkv.kv.idempotency import IdempotencyTable, fingerprint, fingerprint_of, hash_horizon
from dkv.kv.key_order import KeyOrder, end_of
from dkv.kv.locks import Locks
from dkv.kv.pages import count_keys, read_page, read_stored_page
from dkv.kv.properties import ON_LOCKS
from dkv.kv.read_views import ReadView
from dkv.kv.rows import MERGE_STEP, Rows, hash_row, rehashed
from dkv.kv.sharded.entries import ShardBlock
from dkv.kv.sharded.key_sets import anchor_slot
from dkv.kv.sharded.state import REFUSED, Shard
from dkv.kv.sizes import StoredFolder, read_sizes
from dkv.kv.stored_page import StoredPage
from dkv.kv.structs import Answer, Page, Query
from dkv.kv.versions import names, recording
from dkv.slots import SLOTS, slot_of

SWEEP_ROWS_MAX = 1000
"""The most expired rows that one entry removes, which takes two to three milliseconds."""

PREPARE_STEP = 2000
"""How many writes one ``prepare`` call merges into the main tables, which takes about 2 ms.

These are writes that were buffered while the last snapshot was running.
"""

RETIRE_STEP: Final = 2000
"""The number of rows or ids that ``retire`` drops in one step, which takes well under a millisecond."""

DIGEST_INTERVAL_ENTRIES: Final = 256
DIGESTS_KEPT: Final = 16
"""How many past digests (hashes of the state) a replica keeps for comparison with other replicas.

A digest is saved after every ``DIGEST_INTERVAL_ENTRIES`` log entries. Busy replicas are rarely at the same log index,
so they compare these saved digests instead of their current ones. Two replicas have a saved index in common as long as
they are at most a few seconds apart.
"""

_fields: Final[Callable[[Command], tuple[object, str, Value, int, int, Any]]] = astuple
"""Returns all fields of a command as a tuple. In compiled code this is as fast as reading one field by name."""
_SLOT_BYTES: Final = [bytes((slot,)) for slot in range(SLOTS)]
_SET: Final = Op.SET
_GET: Final = Op.GET
_CLOCK: Final = Op.CLOCK
_BUSY: Final = Code.BUSY
_OK: Final = Code.OK
_NOT_FOUND: Final = Code.NOT_FOUND
_CAS_MISMATCH: Final = Code.CAS_MISMATCH
_ID_REUSED: Final = Code.ID_REUSED


@mypyc_attr(allow_interpreted_subclasses=True)  # The simulator wraps ``apply``.
class KeyValue:
    """The state of one Raft group.

    It is not thread-safe: ``apply``, reads and the steps of a snapshot all run on one event loop.
    """

    __slots__ = (
        "_answered",
        "_freezing",
        "_rows",
        "_set_results",
        "_system",
        "applied_index",
        "clock_ms",
        "feature_level",
        "locks",
        "purged_index",
        "recent_digests",
        "revision",
        "shard",
        "value_bytes_max",
    )

    cleared_rows_max: ClassVar[int] = CLEARED_ROWS_MAX
    """The most rows of deleted prefixes that one entry removes. It must be the same on all nodes of a cluster."""

    def __init__(self) -> None:
        self.applied_index = 0
        """The index of the last entry that ``apply`` saw, 0 for none."""
        self.revision = 0
        """The revision given to the writes of the last applied log entry.

        It is the entry's index. Once keys have moved here from another Raft group, an offset is added.
        """
        self.shard: Shard | None = None
        """The group's sharding state. None as long as the cluster is not sharded, or this group is new."""
        self.clock_ms = 0
        self._rows = Rows()
        self._answered = IdempotencyTable()
        self.locks = Locks()
        """The locks. Only ``apply`` may change them."""
        self.recent_digests: dict[int, str] = {}
        """The latest saved hashes of the state (``digest``), by log index, for comparison with other replicas.

        A hash is saved at each index that is a multiple of ``DIGEST_INTERVAL_ENTRIES``. Checkpoints do not include
        them.
        """
        self.purged_index = 0
        """The index of the last entry that purged versions or removed their rows. Older checkpoints may hold them.

        Checkpoints do not include it, because a node replays the entries after its checkpoint.
        """
        self._freezing = False
        self._set_results = (Result(_OK, 0, False), Result(_OK, 0, True))
        """The two results that a set can have in the current log entry, built once and reused.

        The first is for a key that did not exist, and the second for a key that is overwritten.
        """
        self._system: Mapping[str, Row] = {}
        self.feature_level = features.FIRST
        """The cluster's feature level (``features``). A new level takes effect with the entry after the one that wrote
        it.
        """
        self.value_bytes_max = VALUE_BYTES_MAX
        """The size limit of a value (``settings``)."""

    # Writing

    def apply(self, index: int, payload: bytes) -> list[Result]:
        """Apply the log entry at ``index``, and return a result for each command in its payload.

        Raises ``FatalError`` if the payload cannot be decoded as a ``Batch``. Only valid batches are proposed, so that
        means that the log is damaged.
        """
        assert index > self.applied_index, f"entry {index} comes after {self.applied_index} was applied"
        try:
            batch = decode_batch(payload)
        except BadBatch as error:
            raise FatalError(f"Log entry {index} holds no batch of commands ({error}): the log is corrupted.") from None
        self.applied_index = index
        if batch.time_ms > self.clock_ms:
            if self.shard is not None:
                self.shard.pass_time(self.clock_ms, batch.time_ms)
            self.clock_ms = batch.time_ms
        rows = self._rows
        clock_ms = self.clock_ms
        shard = self.shard
        self.revision = index if shard is None else index + shard.migration.ownership.revision_offset
        known = len(rows.history.keys)
        if shard is not None and shard.migration.moving:
            shard.migration.sweep(clock_ms, SWEEP_ROWS_MAX)
        else:
            rows.sweep(clock_ms, SWEEP_ROWS_MAX)
        if self.locks.count:
            self.locks.sweep(index, clock_ms, SWEEP_ROWS_MAX)
        if rows.deletions:
            if self.purged_count:
                self.purged_index = index
            rows.clear(self.cleared_rows_max)
        rows.merge(MERGE_STEP + len(batch.commands))
        self._set_results = (Result(_OK, self.revision, False), Result(_OK, self.revision, True))
        results = self._run(batch.commands) if shard is None else self._run_admitted(batch, shard)
        if self.shard is not None:
            self.shard.close(index, rows.history.keys[known:])
        self._answered.close(index, clock_ms)
        rows.history.close(self.revision, len(payload))
        rows.settle()
        if shard is not None:
            self.revision = index + shard.migration.ownership.revision_offset
        if self._system is not rows.system or shard is not self.shard:
            self._follow_system()
        if index % DIGEST_INTERVAL_ENTRIES == 0:
            self.recent_digests = dict([*self.recent_digests.items(), (index, self.digest())][-DIGESTS_KEPT:])
        return results

    def _run(self, commands: list[Command]) -> list[Result]:
        rows = self._rows
        revision = self.revision
        clock_ms = self.clock_ms
        created, replaced = self._set_results
        results = []
        for command in commands:
            op, key, value, cas, ttl_ms, command_id = _fields(command)
            if op is not _SET:
                results.append(self.execute(command))
            elif command_id:
                results.append(self._execute_once(command))
            elif cas != ANY_REVISION or ttl_ms or rows.deletions:
                results.append(self._set(command))
            else:  # Most commands come here, and calling ``_set`` would add a tenth to their cost.
                results.append(replaced if rows.put(key, value, revision, 0, clock_ms) else created)
        return results

    def _run_admitted(self, batch: Batch, shard: Shard) -> list[Result]:
        """Apply a batch in a sharded cluster. Each request in it is either run completely or refused completely.

        A batch without ``lengths`` comes from a leader that did not know yet that the cluster is sharded. It is treated
        as one request.
        """
        commands = batch.commands
        if shard.admits_all(commands):
            return self._run(commands)
        results: list[Result] = []
        for length in batch.lengths or [len(commands)]:
            request = commands[len(results) : len(results) + length]
            results += self._run(request) if shard.admits(request) else [REFUSED] * length
        return results

    def _follow_system(self) -> None:
        """Update the feature level and the settings from the system rows."""
        self._system = self._rows.system
        self.feature_level = max(features.level_in(self._system), 0 if self.shard is None else features.SHARDED)
        self._rows.keeps_created = self.feature_level >= features.TRANSACTIONS
        self.locks.must_be_claimed = self.feature_level >= features.REVOCABLE_LOCKS
        self.locks.keeps_grants = self.feature_level >= features.LASTING_GRANTS
        # Only the home group (group 1) stores the settings. Values for other groups are checked against its limit
        # before they are sent there.
        is_home = self.shard is None or bool(self._system)
        self.value_bytes_max = settings.value_bytes_max(self._system) if is_home else VALUE_BYTES_MOST

    def execute(self, command: Command) -> Result:
        """Execute one command of the entry that is being applied."""
        if command.op is _GET:
            return self._execute_once(command) if command.id else self._get(command)
        if command.op is _CLOCK:
            return Result(_OK, 0, False)
        return self._execute_once(command) if command.id else self._change(command)

    def _execute_once(self, command: Command) -> Result:
        """Execute a command that has an idempotency id. If a result is already stored for that id, return it
        instead.
        """
        op, key, value, cas, ttl_ms, sent_id = _fields(command)
        mark: int = NO_MARK
        if isinstance(sent_id, MarkedId):
            if (note := sent_id.note or sent_id.sparse_note) is not None:
                return self._execute_noted(with_note(command, None), note)
            mark = sent_id.mark
            sent_id = sent_id.id
            self._answered.note_mark(mark)
        command_id: Id = sent_id
        what = fingerprint_of(op, key, value, cas, ttl_ms)
        if self.shard is not None:  # ``votes.slotted_fingerprint``, inlined.
            what += _SLOT_BYTES[slot_of(key) if op is _SET else anchor_slot(command)]
        answer = self._answered.recall(command_id, what)
        if answer is None and self._answered.has_expired(command_id, mark):
            return self._answered.refusal(command_id, self.clock_ms)
        if answer is None and op is _SET and cas == ANY_REVISION and not ttl_ms and not self._rows.deletions:
            # Every plain set of dkv's clients comes here, and the general path would double the cost of its id.
            created, replaced = self._set_results
            result = replaced if self._rows.put(key, value, self.revision, 0, self.clock_ms) else created
            self._answered.record(Answer(command_id, what, result))
            return result
        if answer is None:
            result = self._get(command) if op is _GET else self._change(command)
            if result.code is not _BUSY:
                self._answered.record(Answer(command_id, what, transactions.remembered(result)))
            return result
        if answer.fingerprint[:FINGERPRINT_BYTES] != what[:FINGERPRINT_BYTES]:
            return Result(_ID_REUSED, 0, False)
        return transactions.repeated(answer.result, command, self.get)

    def _execute_noted(self, command: Command, note: Note) -> Result:
        """Execute a command, and store a version of each kept key that it changes."""
        rows = self._rows
        get = self.get
        if (refusal := recording.refusal(command, note, rows, get)) is not None:
            return self.execute(command) if command.id and self.has_answered(command) else refusal
        before = {key: get(key) for key in recording.keys_at_risk(command, note, rows)}
        result = self.execute(command)
        sequence = 0 if self.shard is None else self.shard.migration.ownership.owned.find(1)
        recorder = recording.Recorder(note, rows, get, self.revision, self.clock_ms, sequence)
        for key, old in before.items():
            new = get(key)
            if recording.is_change(command.op, note, old, new):
                recorder.record(command.op, key, old, new)
        if self.shard is not None and self.shard.migration.moving:
            # A move learns of changed keys from the watches' history, which omits versions.
            self.shard.migration.note(recorder.changed)
        return result

    def _change(self, command: Command) -> Result:
        if command.op is _SET:
            return self._set(command)
        if command.op is Op.INCR or command.op is Op.SET_KEEPING_TTL:
            return self._update(command)
        if command.op is Op.RENEW:
            return self._renew(command)
        if command.op is Op.DELETE_PREFIX:
            return self._delete_prefix(command)
        if command.op is Op.DELETE:
            return self._delete(command)
        return self._transact(command) if command.op is Op.TXN else self._execute_lock_or_step(command)

    def _execute_lock_or_step(self, command: Command) -> Result:
        try:
            if command.op is Op.SHARD:
                return self._own_shard().take(command, self)
            assert command.op in ON_LOCKS, f"entry {self.applied_index} has a {command.op.name}, which nothing executes"
            return self.locks.execute(command, self.applied_index, self.clock_ms)
        except BadBatch as error:
            raise FatalError(f"Log entry {self.applied_index} is invalid ({error}): the log is corrupted.") from None

    def _own_shard(self) -> Shard:
        if self.shard is None:
            self.shard = Shard(self._rows, self._answered)
        return self.shard

    def _delete_prefix(self, command: Command) -> Result:
        if len(self._rows.deletions) >= DELETIONS_MAX:
            return Result(Code.BUSY, 0, False)
        if command.key < FIRST_USER_KEY:
            self.purged_index = self.applied_index
        count = self._rows.delete_prefix(command.key, self.revision, self.clock_ms, self.cleared_rows_max)
        return Result(_OK, self.revision if count else 0, count > 0, count)

    def _transact(self, command: Command) -> Result:
        try:
            transaction = transactions.transaction_of(command)
        except BadBatch as error:
            raise FatalError(f"Log entry {self.applied_index} is invalid ({error}): the log is corrupted.") from None
        failed = transactions.first_failure(transaction.compares, self.get)
        branch = transaction.then if failed is None else transaction.otherwise
        if branch is None:
            assert failed is not None, "all comparisons hold, but the transaction has no then branch"
            return transactions.failure(failed, self.get(transaction.compares[failed].key))
        self._rows.merge(len(branch))  # ``apply`` counted the whole transaction as one command when it merged.
        return Result(_OK, self.revision, failed is None, [self.execute(each) for each in branch])

    def _set(self, command: Command) -> Result:
        if self._rows.deletions:
            self._rows.remove_if_hidden(command.key)
        if command.cas != ANY_REVISION:
            row = self.get(command.key)
            revision = 0 if row is None else row.revision
            if command.cas != revision:
                return Result(_CAS_MISMATCH, revision, row is not None)
        clock_ms = self.clock_ms
        expires_ms = clock_ms + command.ttl_ms if command.ttl_ms else 0
        found = self._rows.put(command.key, command.value, self.revision, expires_ms, clock_ms)
        return self._set_results[found]

    def _update(self, command: Command) -> Result:
        """Change a key's value, and keep its time to live. The command's ``ttl_ms`` is used only if the key is new."""
        row = self.get(command.key)
        revision, found = (0, False) if row is None else (row.revision, True)
        if command.cas not in (ANY_REVISION, revision):
            return Result(_CAS_MISMATCH, revision, found)
        value = command.value
        result = self._set_results[found]
        if command.op is Op.INCR:
            code, counter = counters.add(row, counters.increment_of(command))
            if code is not _OK:
                return Result(code, revision, found, counter)
            value = str(counter)
            result = Result(_OK, self.revision, found, counter)
        if self._rows.deletions:
            self._rows.remove_if_hidden(command.key)
        first_expires_ms = self.clock_ms + command.ttl_ms if command.ttl_ms else 0
        expires_ms = first_expires_ms if row is None else row.expires_ms
        self._rows.put(command.key, value, self.revision, expires_ms, self.clock_ms)
        return result

    def _renew(self, command: Command) -> Result:
        row = self.get(command.key)
        if row is None:
            return Result(_NOT_FOUND, 0, False)
        if command.cas not in (ANY_REVISION, row.revision):
            return Result(_CAS_MISMATCH, row.revision, True)
        self._rows.renew(command.key, self.clock_ms + command.ttl_ms)
        if self.shard is not None:
            # A move learns of changed keys from the history, which omits renewals.
            self.shard.migration.note((command.key,))
        return Result(_OK, row.revision, True)

    def _delete(self, command: Command) -> Result:
        row = self.get(command.key)
        revision = 0 if row is None else row.revision
        if command.cas not in (ANY_REVISION, revision):
            return Result(_CAS_MISMATCH, revision, row is not None)
        if row is None:
            return Result(_NOT_FOUND, 0, False)
        self._rows.remove(command.key)
        return Result(_OK, self.revision, True)

    def _get(self, command: Command) -> Result:
        row = self.get(command.key)
        if row is None:
            return Result(_NOT_FOUND, 0, False)
        return Result(_OK, row.revision, True, row.value)

    # Reading

    def get(self, key: str) -> Row | None:
        """The key's row, or None if the key is absent, expired, or deleted with its prefix."""
        row = self._rows.get(key)
        if row is None or (row.expires_ms and row.expires_ms <= self.clock_ms):
            return None
        if self._rows.deletions and deletions.find(self._rows.deletions, key, row.revision) is not None:
            return None
        return row

    def stored_bytes(self, key: str) -> int:
        """The size of the key's stored record, or 0. Unlike ``get`` it does not copy the value."""
        record = self._rows.record(key)
        return 0 if record is None else len(record)

    def has_answered(self, command: Command) -> bool:
        """Return whether this command would be answered from the idempotency table instead of being executed.

        This is true if the table holds the result of an earlier attempt. It is also true if the call is so old that
        such a result may have been forgotten, because the command is then refused.
        """
        id = command.id
        if isinstance(id, MarkedId) and self._answered.has_expired(id.id, id.mark):
            return True
        return self._answered.recall(unmarked(id), fingerprint(command)) is not None

    def page(self, query: Query, view: ReadView | None = None) -> Page:
        """Read one page of a scan from the current state, or from ``view`` if given. ``view.is_lost`` must be false."""
        return read_page(query, self._rows, self.clock_ms, view, self._visible)

    def stored_page(self, query: Query) -> StoredPage | None:
        """Read one page of a scan without decoding its rows, or return None if this fast path does not apply.

        See ``pages.read_stored_page``.
        """
        return None if self._visible else read_stored_page(query, self._rows, self.clock_ms)

    def count_from(self, prefix: str, after: str, view: ReadView | None = None) -> tuple[int, str | None]:
        """Count the keys with ``prefix`` that sort after the key ``after``.

        Returns ``(count, last)``. ``last`` is None if the count is complete. Otherwise the caller must continue
        counting after that key. See ``pages.count_keys``.
        """
        return count_keys(prefix, after, self._rows, self.clock_ms, view, self._visible)

    def sizes(self, prefix: str, token: str, *, of_versions: bool) -> tuple[list[StoredFolder], str | None]:
        """Read one page of the sizes of the folders below ``prefix``. See ``sizes.read_sizes``."""
        return read_sizes(prefix, token, self._rows, self._visible, of_versions=of_versions)

    @property
    def _visible(self) -> bytes:
        return b"" if self.shard is None else self.shard.visible

    def open_view(self) -> ReadView:
        """Open a read view of the current state (``read_views``). The caller must close it with ``close_view``."""
        view = ReadView(self.clock_ms, tuple(self._rows.deletions), self._visible, self._rows.views)
        self._rows.views.append(view)
        return view

    def close_view(self, view: ReadView) -> Iterator[None]:
        """Close a read view. The caller should exhaust the returned iterator, which frees the view's memory
        in steps.
        """
        if view in self._rows.views:
            self._rows.views.remove(view)
        return view.release()

    @property
    def views(self) -> list[ReadView]:
        """The open read views."""
        return self._rows.views

    def current_history_bytes(self) -> int:
        """Estimate how many bytes of the change history take no extra memory, because they are the keys' current rows.

        The history and the store refer to the same bytes object until the key is written again.
        """
        return self.history.shared_bytes(lambda key, record: self._rows.record(key) is record)

    @property
    def ids_bytes(self) -> int:
        """The estimated memory of the idempotency ids."""
        return self._answered.memory_bytes

    @property
    def count(self) -> int:
        """The number of users' keys, including expired keys that are not swept yet."""
        rows = self._rows
        deleted = sum([len(deletion.order) for deletion in rows.deletions if deletion.prefix >= FIRST_USER_KEY])
        return rows.count - rows.versions - deleted

    @property
    def versions_count(self) -> int:
        """The number of stored versions of kept keys, including expired and purged ones that are not removed yet."""
        return self._rows.versions

    @property
    def versions_bytes(self) -> int:
        """The part of ``size_bytes`` that the versions take."""
        return self._rows.versions_bytes

    @property
    def purged_count(self) -> int:
        """The part of ``versions_count`` that is purged, but not removed yet."""
        pending = self._rows.deletions
        return sum([len(each.order) for each in pending if each.prefix < FIRST_USER_KEY]) if pending else 0

    def count_versions(self, prefix: str) -> int:
        """The number of versions of the keys with this prefix, including expired ones that are not swept yet."""
        first = names.under(prefix)
        return self._rows.order.count(first, end_of(first), self._rows.with_rows)

    @property
    def only_versions_expire(self) -> bool:
        """Whether no key and no lock has a time to live."""
        return self._rows.expiries.count == self._rows.versions and not self.locks.count

    @property
    def ids_count(self) -> int:
        """The number of idempotency ids that are remembered."""
        return len(self._answered)

    @property
    def ids(self) -> IdempotencyTable:
        """The idempotency table. Callers must not change it."""
        return self._answered

    @property
    def size_bytes(self) -> int:
        """The encoded size of all keys and rows. They take about twice this much memory.

        This is the size of a checkpoint without its idempotency ids.
        """
        return self._rows.size_bytes

    @property
    def system(self) -> Mapping[str, Row]:
        """dkv's own keys (``SYSTEM_PREFIX``) with their current rows."""
        return self._rows.system

    @property
    def history(self) -> History:
        """The newest changes of users' keys."""
        return self._rows.history

    def next_expiry_ms(self) -> int | None:
        """Return the time at which expired rows or locks next need to be removed, or None if nothing will expire.

        Only a log entry can remove them, so the leader proposes a ``CLOCK`` command if no write arrives by that time.
        The time is on the state's clock, and is up to 64 ms after the earliest expiry. It is in the past if there is
        work left already: expired items that the last entry did not remove, or rows of a deleted prefix.
        """
        if self._rows.deletions:
            return 0
        row_ms = self._rows.expiries.next_ms()
        lock_ms = self.locks.next_expiry_ms() if self.locks.count else None
        return row_ms if lock_ms is None or (row_ms is not None and row_ms < lock_ms) else lock_ms

    def digest(self) -> str:
        """The state's digest as 32 hexadecimal digits. It is equal on all nodes at the same index."""
        return digest_hex(self._hash())

    def _hash(self) -> int:
        parts = self._rows.digest + self._answered.digest + self.locks.digest + _hash_clock(self.clock_ms)
        return parts + self._hash_pending()

    def _hash_pending(self) -> int:
        pending = deletions.digest(self._rows.deletions) + hash_horizon(self._answered.horizon)
        return pending + (0 if self.shard is None else self.shard.digest())

    def recompute_digest(self) -> str:
        """Compute ``digest`` from scratch, which is slow."""
        rows = sum(number(hash_row(key, record[DIGEST_BYTES:])) for key, record in self._rows.records())
        groups = sum(hash_part(group) for group in self._answered.groups())
        others = self.locks.recompute_digest() + self._hash_pending()
        return digest_hex(rows + groups + others + _hash_clock(self.clock_ms))

    def tidy(self) -> bool:
        """Free some of the memory of removed rows, and return whether all of it is freed now.

        This is called after each iteration of the node's Raft loop.
        """
        return self._rows.deferred_free.drop()

    # Snapshots

    def prepare(self) -> bool:
        """Prepare for the next snapshot in a small step, and return whether the preparation is complete.

        Each call merges some of the writes that were buffered during the last snapshot into the main tables (see
        ``rows``). Otherwise ``freeze`` would have to merge them all at once, which takes about 0.7 s for 400,000 sets.
        """
        self._rows.merge(PREPARE_STEP)
        return self._rows.is_merged

    def freeze(self) -> Iterator[bytes]:
        """Take a snapshot: return the state as of this call, as encoded blocks. ``apply`` may be called between blocks.

        Only one snapshot may be open at a time. It ends when the iterator is exhausted, closed or garbage collected. A
        block holds at most about 128 KiB, or a single row if that is larger.
        """
        assert not self._freezing, "the state is being frozen already: exhaust or close that iterator first"
        rows = self._rows
        meta = blocks.Meta(blocks.format_at(self.feature_level), self.applied_index, self.clock_ms)
        end = blocks.End(rows.count, len(rows.system), len(self._answered), self.digest())
        waiting = deletions.described(rows.deletions)
        records = rows.share(blocks.BLOCK_ITEMS)
        groups = self._answered.groups()
        locks = blocks.locks_blocks(self.locks)
        # A group without slots keeps a little history too: watches need the barrier of its last move.
        share = 1.0 if self.shard is None else max(1, sum(self.shard.migration.ownership.owned)) / SLOTS
        changes = rows.history.saved(rows.size_bytes, share, rows.current) if meta.format == blocks.FORMAT else iter(())
        self._freezing = True
        content = chain(
            [blocks.encode(meta)],
            [] if self.shard is None else blocks.shard_blocks(*self.shard.freeze()),
            [blocks.encode(blocks.DeletionsBlock(waiting))] if waiting else [],
            blocks.rows_blocks(records),
            blocks.ids_blocks(groups, self._answered.horizon),
            locks,
            map(blocks.encode, changes),
            [blocks.encode(end)],
        )
        return blocks.followed_by(content, self._thaw)

    def _thaw(self) -> None:
        self._rows.unshare()
        self._freezing = False

    @classmethod
    def load(cls, data: Iterator[bytes]) -> KeyValue:
        """Rebuild a state from the blocks that ``freeze`` produced, and verify it. Raises ``BadBlocks``.

        Blocks in older checkpoint formats are accepted too.
        """
        machine = cls()
        meta = blocks.decode(next(data, b""))
        if not isinstance(meta, blocks.Meta) or meta.format not in blocks.FORMATS:
            raise BadBlocks(f"The snapshot is not in format {blocks.FORMAT}: its header is {meta!r:.100}.")
        machine.applied_index = meta.index
        machine.clock_ms = meta.clock_ms
        machine._begin_at(meta.index)
        rehash_offset = 0
        for item in data:
            block = blocks.decode(item)
            if isinstance(block, blocks.RowsBlock):
                records = block.records
                if meta.format == blocks.FORMAT_OF_BLAKE2:
                    records, difference = rehashed(records)
                    rehash_offset += difference
                machine._restore_rows(records)
            elif isinstance(block, ShardBlock):
                machine._own_shard().restore(block)
                machine._begin_at(meta.index + machine._own_shard().migration.ownership.revision_offset)
            elif isinstance(block, blocks.DeletionsBlock):
                machine._restore_deletions(block)
            elif isinstance(block, blocks.IdsBlock):
                machine._restore_ids(block.groups)
            elif isinstance(block, blocks.HorizonBlock):
                machine._answered.restore_horizon(block)
            elif isinstance(block, blocks.LocksBlock):
                machine.locks.restore(block.token, block.locks)
            elif isinstance(block, blocks.HistoryBlock):
                machine.history.restore(block, machine._rows.current)
            elif isinstance(block, blocks.End):
                machine._verify(block, rehash_offset)
                if next(data, None) is not None:
                    raise BadBlocks("The snapshot has extra data after its end marker.")
                machine._follow_system()
                return machine
            else:
                raise BadBlocks("The snapshot has a second header.")
        raise BadBlocks("The snapshot is truncated: its last block is missing.")

    def _begin_at(self, revision: int) -> None:
        self.revision = revision
        self.history.begin_after(revision)

    def _restore_rows(self, records: dict[str, bytes]) -> None:
        try:
            self._rows.restore(records)
        except UNREADABLE as error:
            raise BadBlocks(f"A row cannot be read: {error}.") from None

    def _restore_deletions(self, block: blocks.DeletionsBlock) -> None:
        """Restore the prefix deletions whose rows had not all been removed when the checkpoint was written.

        This block must come before all rows, because the deletions determine which of those rows are invisible.
        """
        if self._rows.count:
            raise BadBlocks("The snapshot is out of order: deleted prefixes follow the keys.")
        self._rows.deletions = [Deletion(prefix, index, KeyOrder()) for prefix, index in block.deletions]

    def _restore_ids(self, groups: list[bytes]) -> None:
        try:
            self._answered.restore(groups)
        except UNREADABLE as error:
            raise BadBlocks(f"A block of idempotency ids cannot be read: {error}.") from None

    def _verify(self, end: blocks.End, rehash_offset: int) -> None:
        """Check the loaded state against the item counts and the hash in the checkpoint's last block, ``end``.

        Rows from an older format get new hashes when they are loaded. ``rehash_offset`` is the resulting difference in
        the state's hash, and is used to correct the comparison.
        """
        loaded = blocks.End(
            self._rows.count, len(self.system), len(self._answered), digest_hex(self._hash() + rehash_offset)
        )
        if loaded != end:
            raise BadBlocks(f"The snapshot holds {loaded}, but its end marker says {end}.")

    def retire(self) -> Iterator[None]:
        """Free the state in small steps. Dropping a large state at once would stall the event loop."""
        yield from self._rows.retire(RETIRE_STEP)
        yield from self._answered.retire(RETIRE_STEP)
        yield from self.locks.retire(RETIRE_STEP)
        yield from self.history.retire()


def _hash_clock(clock_ms: int) -> int:
    return hash_part(blocks.encode(clock_ms))
