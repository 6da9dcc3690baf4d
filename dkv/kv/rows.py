"""The in-memory storage of keys and their rows, which a snapshot can read while writes continue.

A row is stored as a *record*: one bytes object with the row's hash, followed by the row in MessagePack. The hash is the
row's contribution to the state's digest (see ``digest``). So a write encodes and hashes only once, and the hash of the
replaced row need not be recomputed. A snapshot is written and loaded without decoding; only reads decode. A record is
also smaller than a decoded row: 170 bytes instead of 240, for a value of 100 bytes.

Keys are spread over many dicts (*tables*) by their hash, because resizing a single dict of a million rows would stall
the node. No other code depends on which table holds a key, so that hash may differ between processes.

While a snapshot runs, the tables are left unchanged. Changes go into a separate dict, the *overlay*, which lookups
check first. After the snapshot, each log entry merges a few of those changes into the tables. So a write during a
snapshot costs no more than any other write, and never waits. The few system keys have their own table, which is copied
for a snapshot.
"""

from collections.abc import ItemsView, Iterator, Mapping
from functools import partial
from itertools import chain, islice
from operator import add, itemgetter
from types import MappingProxyType
from typing import Final

import msgspec

from dkv.kv import deletions
from dkv.kv.commands import FIRST_USER_KEY, VERSION_PREFIX, Dates, Row, Value, utf8_bytes
from dkv.kv.deferred_free import DeferredFree
from dkv.kv.deletions import EXPIRED_KEYS_MAX, Deletion
from dkv.kv.digest import DIGEST_BYTES, hash_row_bytes, number, sum_of
from dkv.kv.expiries import SLOT_MS, Expiries
from dkv.kv.history import DELETED, EXPIRED, History
from dkv.kv.key_order import KeyOrder, end_of
from dkv.kv.read_views import ReadView

TABLES = 127
"""The number of dicts over which users' keys are spread, by ``hash(key) % TABLES``.

With a million rows, each dict has 8,000 rows, and resizing one takes a quarter of a millisecond. More dicts would be
slower: with 4096, a checkpoint of a million rows took a fifth longer to load, because of cache misses.

The number is prime, because a dict locates a key by the low bits of its hash. With a power of two, all keys in one dict
would have the same low bits, and would collide.
"""

UNCOUNTED_MAX: Final = 256
"""The approximate number of row hashes that are collected before they are added to the state's digest together.

A batch of this size is large enough to be cheap per row, and small enough to stay in the CPU cache.
"""

MERGE_STEP = 256
"""The number of buffered writes that each log entry merges into the main tables after a snapshot has ended.

While a snapshot runs, writes are buffered in a separate dict, the *overlay*. Merging this many takes about 0.2 ms. An
entry also merges one further write for each of its commands. Checkpoints are many thousand entries or many megabytes of
commands apart, so the overlay is nearly always empty before the next one begins.
"""


_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(Row).decode
_decode_dates = msgspec.msgpack.Decoder(Dates).decode

Record = bytes
"""The stored form of a row: its hash (``hash_row``), followed by the row as a MessagePack array.

The array holds the value and the revision. It also holds the expiry time if there is one, and the revision at which the
key was created if that differs from the row's revision.
"""

# The array's header, at offset ``DIGEST_BYTES`` of a record, tells whether the row expires. An expiring row with four
# elements is therefore written with the longer header that MessagePack also allows.
_PLAIN: Final = 0x92
_AGED: Final = 0x94
"""The first byte of a row that is encoded as a MessagePack array of four elements.

This form is used for a row that never expires and stores its key's creation revision, which is the last element.
``_PLAIN`` is the first byte of a row that has only two elements, the value and the revision.
"""
_EXPIRES: Final = b"\xdc\x00\x04"
_AGED_HEADER: Final = b"\x94"
_NO_EXPIRY_HEADERS: Final = (b"\x92", _AGED_HEADER)
_AGE_BYTES: Final = 10
"""The size of the tail of an encoded row that never expires and stores its key's creation revision.

The tail is one byte for the expiry time (0, meaning never), and nine bytes for the creation revision. When the key is
overwritten, the tail is copied to the new row without being decoded. Decoding it would cost a tenth of the time of a
set in a batch.
"""

_hash_of = itemgetter(slice(DIGEST_BYTES))
_data_of = itemgetter(slice(DIGEST_BYTES, None))

Table = dict[str, Record]


def hash_row(key: str, data: bytes) -> bytes:
    """Hash a row together with its key. ``data`` is the row encoded as MessagePack.

    The two are concatenated without a separator. That is unambiguous, because MessagePack data determines its own
    length.
    """
    return hash_row_bytes(data + key.encode())


def rehashed(records: Table) -> tuple[Table, int]:
    """Recompute the row hashes in ``records``, which come from an older checkpoint format with another hash function.

    Returns the new records, and the difference ``sum(old hashes) - sum(new hashes)``.
    """
    ours = {key: hash_row(key, _data_of(record)) + _data_of(record) for key, record in records.items()}
    return ours, _sum(records) - _sum(ours)


def _sum(records: Table) -> int:
    return sum_of(map(_hash_of, records.values()))


def _row(record: Record) -> Row:
    return _decode(record[DIGEST_BYTES:])


def _expires_ms(record: Record) -> int:
    if record[DIGEST_BYTES : DIGEST_BYTES + 1] in _NO_EXPIRY_HEADERS:
        return 0
    return _decode_dates(record[DIGEST_BYTES:]).expires_ms


def _encoded(value: Value | msgspec.Raw, revision: int, expires_ms: int, created: int) -> bytes:
    """Encode a row as MessagePack. ``created`` is the key's creation revision, or 0 if that equals ``revision``."""
    if not created:
        return _encode((value, revision, expires_ms) if expires_ms else (value, revision))
    data = _encode((value, revision, expires_ms))[1:] + b"\xcf" + created.to_bytes(8, "big")
    return (_EXPIRES if expires_ms else _AGED_HEADER) + data


class Rows:
    """All rows of one state, with their sorted index (``order``), expiries and history.

    ``digest`` is the sum of the rows' hashes, ``size_bytes`` the sum of their encoded sizes, and ``count`` the number
    of rows other than system rows. ``versions`` and ``versions_bytes`` are the parts of these that hold the history of
    kept keys. Those rows are in the tables and the sorted index like users' keys, but are not in ``history`` or in read
    views.
    """

    __slots__ = (
        "_added_hashes",
        "_digest",
        "_overlay",
        "_removed_hashes",
        "_shared",
        "_system",
        "_system_rows",
        "_tables",
        "count",
        "deferred_free",
        "deletions",
        "expiries",
        "history",
        "keeps_created",
        "order",
        "size_bytes",
        "versions",
        "versions_bytes",
        "views",
    )

    def __init__(self) -> None:
        self._tables: list[Table] = [{} for _ in range(TABLES)]
        self._system: Table = {}
        self._system_rows: Mapping[str, Row] | None = None
        """A cache of the decoded system rows, until one of them changes."""
        self._overlay: dict[str, Record | None] = {}
        """A buffer for the writes made while a snapshot is reading the main tables, until they are merged into those.

        A value of None means that the key was removed.
        """
        self._shared = False
        """Whether a running snapshot reads the tables."""
        self.count = 0
        self.expiries = Expiries()
        self.history = History()
        self.order = KeyOrder()
        """The sorted index of the users' keys. It omits keys whose prefix was deleted but whose rows are
        still stored.
        """
        self.deletions: list[Deletion] = []
        """The deleted prefixes whose rows are not all removed yet, oldest first."""
        self.views: list[ReadView] = []
        """The open point-in-time views of the state. When a key changes, each view is given the key's old row."""
        self.deferred_free = DeferredFree()
        self._digest = 0
        self._added_hashes: list[bytes] = []
        self._removed_hashes: list[bytes] = []
        """The hashes of replaced rows that have not been subtracted from ``_digest`` yet.

        ``_added_hashes`` likewise holds the hashes of new rows that have not been added yet.
        """
        self.size_bytes = 0
        self.versions = 0
        self.versions_bytes = 0
        self.keeps_created = False
        """Whether rows record when their key was created, which they do from feature level 2 on."""

    @property
    def digest(self) -> int:
        self._count_hashes()
        return self._digest

    def _count_hashes(self) -> None:
        self._digest += sum_of(self._added_hashes) - sum_of(self._removed_hashes)
        self._added_hashes = []
        self._removed_hashes = []

    def settle(self) -> None:
        """Do the deferred updates of the state's digest and of the sorted key index. Called after each log entry."""
        if len(self._added_hashes) >= UNCOUNTED_MAX:
            self._count_hashes()
        self.order.settle(self.with_rows)

    def get(self, key: str) -> Row | None:
        record = self._find(key) if self._overlay or key < VERSION_PREFIX else self._tables[hash(key) % TABLES].get(key)
        return None if record is None else _decode(record[DIGEST_BYTES:])

    def with_rows(self, keys: list[str]) -> list[str]:
        """Return those of ``keys`` that have a row, expired or not."""
        if self._overlay:
            return [key for key in keys if self._find(key) is not None]
        tables = self._tables  # No sorted index has system keys, so they are never passed in.
        return [key for key in keys if key in tables[hash(key) % TABLES]]

    def record(self, key: str) -> Record | None:
        """The key's stored record, expired or not."""
        return self._find(key)

    def live_records(self, keys: list[str], clock_ms: int) -> list[Record] | None:
        """Return the encoded rows of ``keys``, or None if any key is missing or has expired. Only for users' keys."""
        tables = self._tables
        has_overlay = bool(self._overlay)
        next_ms = self.expiries.next_ms()
        may_be_expired = next_ms is not None and next_ms <= clock_ms + SLOT_MS
        records: list[Record] = []
        for key in keys:
            record = self._find(key) if has_overlay else tables[hash(key) % TABLES].get(key)
            if record is None:
                return None
            header = record[DIGEST_BYTES]
            if may_be_expired and header != _PLAIN and header != _AGED and 0 < _expires_ms(record) <= clock_ms:
                return None
            records.append(record)
        return records

    def _find(self, key: str) -> Record | None:
        if key in self._overlay:
            return self._overlay[key]
        return (self._system if key < VERSION_PREFIX else self._tables[hash(key) % TABLES]).get(key)

    def put(self, key: str, value: Value, revision: int, expires_ms: int, clock_ms: int) -> bool:
        """Set a key, and return whether that replaces a row that had not expired at ``clock_ms``."""
        # The fast path, for a user's key without a time to live. That is nearly every set. ``_put_general`` handles
        # all other cases, and would handle this one too, but in a batch it would cost a third more.
        if expires_ms or self._shared or self._overlay or self.views or key < FIRST_USER_KEY:
            return self._put_general(key, value, revision, expires_ms, clock_ms)
        table = self._tables[hash(key) % TABLES]
        old = table.get(key)
        data = _encode((value, revision))
        if old is not None:
            if old[DIGEST_BYTES] == _AGED:
                data = _AGED_HEADER + data[1:] + old[len(old) - _AGE_BYTES :]
            elif self.keeps_created or old[DIGEST_BYTES] != _PLAIN:
                return self._put_general(key, value, revision, expires_ms, clock_ms)
        # hash_row is inlined, because the call was a measurable part of an entry's cost.
        name = key.encode()
        hashed = hash_row_bytes(data + name)
        table[key] = record = hashed + data
        history = self.history
        history.keys.append(key)
        history.records.append(record)
        self._added_hashes.append(hashed)
        if old is None:
            self.size_bytes += len(data) + len(name)
            self.count += 1
            self.order.fresh.append(key)
            return False
        self._removed_hashes.append(old[:DIGEST_BYTES])
        self.size_bytes += len(record) - len(old)
        return True

    def _put_general(self, key: str, value: Value, revision: int, expires_ms: int, clock_ms: int) -> bool:
        """The general case of ``put``."""
        old = self._find(key)
        found, created = (False, 0) if old is None else self._prepare_to_replace(key, old, clock_ms)
        data = _encoded(value, revision, expires_ms, created)
        hashed = hash_row(key, data)
        record = hashed + data
        self._store(key, record)
        if self.views:
            self._notify_views(key, old)
        if old is None:
            self._digest += number(hashed)
            self.size_bytes += len(data) + utf8_bytes(key)
            if key >= FIRST_USER_KEY:
                self.count += 1
                self.order.fresh.append(key)
        else:
            self._digest += number(hashed) - number(old[:DIGEST_BYTES])
            self.size_bytes += len(record) - len(old)
        if expires_ms:
            self.expiries.add(key, expires_ms)
        self.history.note(key, record)
        return found

    def _notify_views(self, key: str, record: Record | None) -> None:
        """Pass the old encoded row of ``key`` to each open read view, so that the view can keep showing that row."""
        if key < FIRST_USER_KEY:
            return
        for view in self.views:
            view.note(key, record)
        if any(view.is_lost for view in self.views):
            self.views = [view for view in self.views if not view.is_lost]

    def _store(self, key: str, record: Record) -> None:
        """Store an encoded row in the right dict.

        A system key goes into the system table. A user's key normally goes into its main table. While a snapshot is
        reading the main tables, it goes into the write buffer (``_overlay``) instead.
        """
        if key < VERSION_PREFIX:
            self._system[key] = record
            self._system_rows = None
        elif self._shared:
            self._overlay[key] = record
        else:
            self._overlay.pop(key, None)
            self._tables[hash(key) % TABLES][key] = record

    def _prepare_to_replace(self, key: str, old: Record, clock_ms: int) -> tuple[bool, int]:
        """Prepare to overwrite the encoded row ``old``, by removing its key from the expiry index.

        Returns ``(found, created)``. ``found`` is true if the old row had not expired. ``created`` is the key's
        creation revision, to be stored in the new row.
        """
        dates = _decode_dates(old[DIGEST_BYTES:])
        if dates.expires_ms:
            self.expiries.discard(key, dates.expires_ms)
            if dates.expires_ms <= clock_ms:
                self.history.note(key, EXPIRED)
                return False, 0
        return True, (dates.created or dates.revision) if self.keeps_created else 0

    def renew(self, key: str, expires_ms: int) -> None:
        """Give an existing row a new time of expiry. Its value and revision stay."""
        old = self._find(key)
        assert old is not None, f"{key!r} is to be renewed but has no row"
        dates = _decode_dates(old[DIGEST_BYTES:])
        if dates.expires_ms:
            self.expiries.discard(key, dates.expires_ms)
        data = _encoded(dates.value, dates.revision, expires_ms, dates.created)
        record = hash_row(key, data) + data
        self._store(key, record)
        if self.views:
            self._notify_views(key, old)
        self._digest += number(record[:DIGEST_BYTES]) - number(old[:DIGEST_BYTES])
        self.size_bytes += len(record) - len(old)
        if key < FIRST_USER_KEY:
            self.versions_bytes += len(record) - len(old)
        self.expiries.add(key, expires_ms)

    def remove(self, key: str) -> None:
        """Delete a key, which must have a row."""
        self._remove_from_order(key, self._delete_with_expiry(key))
        self.history.note(key, DELETED)

    def sweep(self, clock_ms: int, count_max: int) -> None:
        """Remove up to ``count_max`` expired rows."""
        keys = self.expiries.take(clock_ms, count_max)
        if keys:
            self.expire(keys)

    def expire(self, keys: list[str]) -> None:
        """Remove the rows of these expired keys. The caller has already removed the keys from the index
        ``expiries``.
        """
        self.history.expire([key for key in keys if self._remove_from_order(key, self._delete_expired(key))])

    def _delete_expired(self, key: str) -> Record:
        record = self._delete(key)
        self.deferred_free.keep(key, record)
        return record

    def _delete_with_expiry(self, key: str) -> Record:
        """Remove a row and its item in the expiry index, and return the encoded row.

        The caller must update the sorted key index and the change history.
        """
        record = self._delete(key)
        if (expires_ms := _expires_ms(record)) != 0:
            self.expiries.discard(key, expires_ms)
        return record

    def _remove_from_order(self, key: str, record: Record) -> bool:
        """Remove ``key`` from the sorted key index. Call this after the key's row, ``record``, has been removed.

        If a prefix deletion covers the row, the key is removed from that deletion's own index instead. Returns whether
        the key was visible to readers, that is, a user's key that no prefix deletion covers.
        """
        if key < VERSION_PREFIX:
            return False
        deletion = self._hidden_by(key, record) if self.deletions else None
        (self.order if deletion is None else deletion.order).lost.append(key)
        return deletion is None and key >= FIRST_USER_KEY

    # Rows that move between Raft groups, and versions. Watchers do not see these changes.

    def adopt(self, key: str, row: Row) -> None:
        """Store a row with the revisions that it has, such as one that was moved here from another Raft group."""
        if self._find(key) is None:
            self.order.fresh.append(key)
            self._notify_views(key, None)
        else:
            self._delete_with_expiry(key)
        data = _encoded(row.value, row.revision, row.expires_ms, row.created)
        hashed = hash_row(key, data)
        record = hashed + data
        self._store(key, record)
        self._count_if_version(key, record, 1)
        self._digest += number(hashed)
        self.size_bytes += len(data) + utf8_bytes(key)
        self.count += 1
        if row.expires_ms:
            self.expiries.add(key, row.expires_ms)

    def _count_if_version(self, key: str, record: Record, sign: int) -> None:
        if key < FIRST_USER_KEY and key >= VERSION_PREFIX:
            self.versions += sign
            self.versions_bytes += sign * (len(record) - DIGEST_BYTES + len(key))

    def disown(self, key: str) -> None:
        """Remove the key's row, if it has one, without recording a change in the history."""
        if self._find(key) is not None:
            self._remove_from_order(key, self._delete_with_expiry(key))

    def postpone_expiry(self, key: str, expires_ms: int) -> None:
        """Give an expired row a later expiry time. The caller has already removed its key from the index
        ``expiries``.
        """
        record = self._find(key)
        assert record is not None, f"the calendar of expiries named {key!r}, which has no row"
        self.expiries.add(key, _expires_ms(record))
        self.renew(key, expires_ms)

    # Deleted prefixes

    def delete_prefix(self, prefix: str, index: int, clock_ms: int, count_max: int) -> int:
        """Delete all keys with this prefix, and return how many of them had not expired.

        ``index`` is the log index of the deletion. If there are at most ``count_max`` keys, their rows are removed at
        once. Otherwise the keys only become invisible now, and ``clear`` removes their rows later.
        """
        due = [key for key in self.expiries.due(clock_ms, EXPIRED_KEYS_MAX) if key.startswith(prefix)]
        expired = sum(self._is_expired(key, clock_ms) for key in due)
        deletion = Deletion(prefix, index, self.order.cut(prefix, end_of(prefix), self.with_rows))
        count = len(deletion.order)
        if count and prefix >= FIRST_USER_KEY:
            self.history.clear(prefix)
        if count > count_max:
            self.deletions.append(deletion)
        else:
            for key in deletion.order.take(count, self.with_rows):
                self._delete_with_expiry(key)
        return count - expired

    def count_between(self, first: str, end: str | None, clock_ms: int) -> int | None:
        """Return the number of visible keys from ``first`` up to but excluding ``end``.

        Returns None if more than ``EXPIRED_KEYS_MAX`` rows have expired but are still stored, because each of those
        would have to be examined.
        """
        due = self.expiries.due(clock_ms, EXPIRED_KEYS_MAX)
        next_ms = self.expiries.next_ms()
        if not due and next_ms is not None and next_ms <= clock_ms + SLOT_MS:
            return None
        expired = [
            key for key in due if key >= first and (end is None or key < end) and self._is_expired(key, clock_ms)
        ]
        return self.order.count(first, end, self.with_rows) - len(expired)

    def clear(self, count_max: int) -> None:
        """Remove up to ``count_max`` rows whose prefix has been deleted, but which are still stored.

        The oldest prefix deletion is processed first, and its rows are removed in key order.
        """
        while self.deletions and count_max:
            deletion = self.deletions[0]
            for key in deletion.order.take(count_max, partial(self._all_hidden_by, deletion)):
                self.deferred_free.keep(key, self._delete_with_expiry(key))
                count_max -= 1
            if not deletion.order:
                self.deletions.pop(0)

    def remove_if_hidden(self, key: str) -> None:
        """Remove the key's row if it is left over from a prefix deletion. Called before the key is written."""
        record = self._find(key)
        if record is not None and self._hidden_by(key, record) is not None:
            self._remove_from_order(key, self._delete_with_expiry(key))

    def _hidden_by(self, key: str, record: Record) -> Deletion | None:
        return deletions.find(self.deletions, key, _decode_dates(record[DIGEST_BYTES:]).revision)

    def _all_hidden_by(self, deletion: Deletion, keys: list[str]) -> list[str]:
        records = zip(keys, map(self._find, keys), strict=True)
        return [key for key, record in records if record is not None and self._hidden_by(key, record) is deletion]

    def _is_expired(self, key: str, clock_ms: int) -> bool:
        """Return whether the key has a stored row that has expired and is not covered by a prefix deletion."""
        record = self._find(key)
        return record is not None and _expires_ms(record) <= clock_ms and self._hidden_by(key, record) is None

    def _delete(self, key: str) -> Record:
        record = self._find(key)
        assert record is not None, f"{key!r} is to be removed, or the calendar of expiries names it, and has no row"
        if key < VERSION_PREFIX:
            del self._system[key]
            self._system_rows = None
        elif self._shared:
            self._overlay[key] = None
        else:
            self._overlay.pop(key, None)
            self._tables[hash(key) % TABLES].pop(key, None)
        if self.views:
            self._notify_views(key, record)
        self._digest -= number(record[:DIGEST_BYTES])
        self.size_bytes -= len(record) - DIGEST_BYTES + utf8_bytes(key)
        if key >= VERSION_PREFIX:
            self.count -= 1
            self._count_if_version(key, record, -1)
        return record

    def restore(self, records: Table) -> None:
        """Add encoded rows from a checkpoint.

        None of the keys may exist yet. A duplicate key is detected later, as a mismatch of the state's digest. Raises
        ``commands.UNREADABLE`` if a row with an expiry time is malformed.

        The rows' stored hashes are not verified, because that would make a node's startup 50 % slower. They were
        verified by ``share`` when the checkpoint was written, and the checkpoint has its own checksums.
        """
        tables = self._tables
        fresh = self.order.fresh
        before = len(fresh)
        for key, record in records.items():
            if key >= VERSION_PREFIX:
                tables[hash(key) % TABLES][key] = record
                fresh.append(key)
            else:
                self._system[key] = record
                self._system_rows = None
            if (expires_ms := _expires_ms(record)) != 0:
                self.expiries.add(key, expires_ms)
                self._count_if_version(key, record, 1)
        self.count += len(fresh) - before
        if self.deletions:
            self._assign_hidden_keys(records, before)
        self.order.settle(self.with_rows)
        self._digest += _sum(records)
        self.size_bytes += sum(map(len, records.values())) - DIGEST_BYTES * len(records) + utf8_bytes("".join(records))

    def _assign_hidden_keys(self, records: Table, first: int) -> None:
        """Hide the keys just loaded from a checkpoint that a pending prefix deletion has already deleted.

        Each such key is moved from the main key index to the index of that deletion. The keys just loaded are
        ``order.fresh[first:]``.
        """
        new = self.order.fresh[first:]
        del self.order.fresh[first:]
        for key in new:
            deletion = self._hidden_by(key, records[key])
            (self.order if deletion is None else deletion.order).fresh.append(key)
        for deletion in self.deletions:
            deletion.order.settle(partial(self._all_hidden_by, deletion))

    @property
    def system(self) -> Mapping[str, Row]:
        if self._system_rows is None:
            self._system_rows = MappingProxyType({key: _row(record) for key, record in self._system.items()})
        return self._system_rows

    def records(self) -> Iterator[tuple[str, Record]]:
        """Yield all keys with their records. The rows must not change meanwhile."""
        for table in (self._system, *self._tables):
            for key, record in table.items():
                if key not in self._overlay:
                    yield key, record
        for key, changed in self._overlay.items():
            if changed is not None:
                yield key, changed

    def current(self, key: str) -> Record | None:
        """Return the key's encoded row as the running snapshot sees it, ignoring writes made since the
        snapshot began.
        """
        return self._tables[hash(key) % TABLES].get(key)

    def share(self, step: int) -> Iterator[Table]:
        """Begin a snapshot: return all encoded rows as of this call, in dicts of up to ``step`` rows.

        Writes may continue while the iterator is consumed. The caller must call ``unshare`` at the end. Each row's hash
        is verified here, because it is not checked again when the checkpoint is loaded. A mismatch raises
        ``AssertionError``.
        """
        self.merge(len(self._overlay))
        self._shared = True
        return _checked(_popped_items([self._system.copy(), *self._tables]), step)

    def unshare(self) -> None:
        """End the snapshot that ``share`` began."""
        self._shared = False

    @property
    def is_merged(self) -> bool:
        """Whether all writes that were buffered during a snapshot have been merged into the main tables."""
        return not self._overlay

    def merge(self, count_max: int) -> None:
        """Merge up to ``count_max`` writes that were buffered during a snapshot into the main tables.

        This does nothing while a snapshot is still reading the tables.
        """
        if self._shared or not self._overlay:
            return
        for _ in range(min(count_max, len(self._overlay))):
            key, record = self._overlay.popitem()
            table = self._tables[hash(key) % TABLES]
            if record is None:
                table.pop(key, None)
            else:
                table[key] = record
        if not self._overlay:
            self._overlay = {}  # An emptied dict keeps the memory of its largest size.

    def retire(self, step: int) -> Iterator[None]:
        """Free all rows, yielding after each ``step`` rows. Tables that a running snapshot still reads are
        not emptied.
        """
        tables: list[Table | dict[str, Record | None]] = [self._system, self._overlay]
        if not self._shared:
            tables += self._tables
        self._tables = [{} for _ in range(TABLES)]
        self._system = {}
        self._overlay = {}
        self.count = self.versions = self.versions_bytes = 0
        self._system_rows = None
        for view in self.views:
            view.is_lost = True
        self.views = []
        left = step
        for table in tables:
            while table:
                table.popitem()
                left -= 1
                if not left:
                    yield
                    left = step
        for order in (self.order, *[deletion.order for deletion in self.deletions]):
            yield from order.retire()


def _popped_items(tables: list[Table]) -> Iterator[ItemsView[str, Record]]:
    # After ``retire`` this may be the last reference to the tables. So each is dropped once it is read, not all at the
    # end.
    while tables:
        yield tables.pop().items()


def _checked(tables: Iterator[ItemsView[str, Record]], step: int) -> Iterator[Table]:
    # Built from ``map`` calls so that no Python code runs per row: a checkpoint checks all rows, and blocks the event
    # loop while it does.
    pairs = chain.from_iterable(tables)
    while part := dict(islice(pairs, step)):
        records = part.values()
        hashes = map(hash_row_bytes, map(add, map(_data_of, records), map(str.encode, part)))
        if list(hashes) != list(map(_hash_of, records)):
            raise AssertionError(f"the row of {_first_corrupt_key(part)!r} is not what its hash says")
        yield part


def _first_corrupt_key(part: Table) -> str:
    return next(key for key, record in part.items() if hash_row(key, _data_of(record)) != _hash_of(record))
