"""Keys and their rows in many tables; what is written while a snapshot reads them is kept apart from them.

A row rests as its *record*: the hash that it adds to the digest, then its MessagePack bytes. So a write encodes and
hashes once, the hash of what it replaces is at hand, a snapshot is written and loaded without looking into it, and only
a reader decodes; and one object of bytes takes less than a row's two or three (with values of 100 bytes 170 for 240).

While a snapshot runs the tables stand still and changes go into one dict beside them, which is asked first; afterwards
they are merged, a few with each entry. So a write under a snapshot costs no more than any other, and nobody waits. Many
tables by the key's hash, because a single dict of a million rows would stand still while it grows; the few system keys
apart, and copied for a snapshot. Dicts that hold nothing but text and bytes are invisible to the cyclic collector: a
million rows cost it nothing. (Which hash picks the table may differ from process to process: tables are never seen
outside.)
"""

from __future__ import annotations

from collections.abc import ItemsView, Iterator, Mapping
from functools import partial
from itertools import chain, islice
from operator import add, itemgetter
from types import MappingProxyType
from typing import Final

import msgspec

from dkv.kv import deletions
from dkv.kv.commands import Dates, Row, Value, utf8_bytes
from dkv.kv.deferred_free import DeferredFree
from dkv.kv.deletions import EXPIRED_KEYS_MAX, Deletion
from dkv.kv.digest import DIGEST_BYTES, hash_row_bytes, number, sum_of
from dkv.kv.expiries import Expiries
from dkv.kv.history import DELETED, EXPIRED, History
from dkv.kv.key_order import KeyOrder, end_of
from dkv.kv.read_views import ReadView

TABLES = 127
"""With 1e6 rows 8,000 each: one that grows takes a quarter of a millisecond. With 4096 small ones a checkpoint of 1e6
rows took a fifth longer to load, for want of room in the processor's caches. A prime: the remainder of the hash then
tells nothing of its low bits, by which a table finds its rows (were it a power of two, all keys of a table would
collide)."""

UNCOUNTED_MAX: Final = 256
"""Hashes that are summed together: enough to make it cheap, and still in the processor's cache."""

MERGE_STEP = 256
"""Changes merged with an entry, beside one for each of its commands: some 0.2 ms. A checkpoint comes after many
thousand entries, or as many bytes of commands, so nearly always everything is merged before the next one begins."""


_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(Row).decode
_decode_dates = msgspec.msgpack.Decoder(Dates).decode

Record = bytes
"""``hash_row`` of a row, then its MessagePack: an array of value and revision; of when it expires, if it does; and of
its creation, if that was earlier."""

# How an array begins, at ``DIGEST_BYTES`` of a record, tells whether the row expires: one that is written with four
# elements and does, has the longer header that MessagePack allows as well.
_PLAIN: Final = 0x92
_AGED: Final = 0x94
"""Of rows that never expire: with two elements, and with four, the last of which is when its key was created."""
_EXPIRES: Final = b"\xdc\x00\x04"
_AGED_HEADER: Final = b"\x94"
_ETERNAL: Final = (b"\x92", _AGED_HEADER)
_AGE_BYTES: Final = 10
"""How an aged row ends: with 0, for it never expires, and a revision of eight bytes and their type. So the next value
of the key takes over these bytes as they are: to read them was a tenth of what a set in a batch costs."""

_hash_of = itemgetter(slice(DIGEST_BYTES))
_data_of = itemgetter(slice(DIGEST_BYTES, None))

Table = dict[str, Record]


def hash_row(key: str, data: bytes) -> bytes:
    """``data``: the row's MessagePack, which says where it ends, so that the key behind it is told apart."""
    return hash_row_bytes(data + key.encode())


def rehashed(records: Table) -> tuple[Table, int]:
    """Records with any other hash → with ours, and by how much the digest was greater with theirs."""
    ours = {key: hash_row(key, _data_of(record)) + _data_of(record) for key, record in records.items()}
    return ours, _sum(records) - _sum(ours)


def _sum(records: Table) -> int:
    return sum_of(map(_hash_of, records.values()))


def _row(record: Record) -> Row:
    return _decode(record[DIGEST_BYTES:])


def _expires_ms(record: Record) -> int:
    if record[DIGEST_BYTES : DIGEST_BYTES + 1] in _ETERNAL:
        return 0
    return _decode_dates(record[DIGEST_BYTES:]).expires_ms


def _encoded(value: Value | msgspec.Raw, revision: int, expires_ms: int, created: int) -> bytes:
    """A row as MessagePack. ``created`` 0: by this very entry."""
    if not created:
        return _encode((value, revision, expires_ms) if expires_ms else (value, revision))
    data = _encode((value, revision, expires_ms))[1:] + b"\xcf" + created.to_bytes(8, "big")
    return (_EXPIRES if expires_ms else _AGED_HEADER) + data


class Rows:
    """``digest``: sum of all rows' hashes. ``size_bytes``: of their encoded sizes. ``count``: of users' rows."""

    __slots__ = (
        "_came",
        "_changes",
        "_digest",
        "_shared",
        "_system",
        "_system_rows",
        "_tables",
        "_went",
        "count",
        "deferred_free",
        "deletions",
        "expiries",
        "history",
        "holds",
        "keeps_created",
        "order",
        "size_bytes",
    )

    def __init__(self) -> None:
        self._tables: list[Table] = [{} for _ in range(TABLES)]
        self._system: Table = {}
        self._system_rows: Mapping[str, Row] | None = None
        """The same, decoded, until one of them changes."""
        self._changes: dict[str, Record | None] = {}
        """Newer than the tables; None: removed."""
        self._shared = False
        """Whether a running snapshot reads the tables."""
        self.count = 0
        self.expiries = Expiries()
        self.history = History()
        self.order = KeyOrder()
        """Of users' keys that no deletion hides."""
        self.deletions: list[Deletion] = []
        """Of prefixes, those that are not cleared yet, oldest first."""
        self.holds: list[ReadView] = []
        """Those that are open: each is told what a key had before it changes."""
        self.deferred_free = DeferredFree()
        self._digest = 0
        self._came: list[bytes] = []
        self._went: list[bytes] = []
        """Hashes that the digest does not count yet."""
        self.size_bytes = 0
        self.keeps_created = False
        """Whether rows tell when their key was created: from feature level 2 on."""

    @property
    def digest(self) -> int:
        self._count_hashes()
        return self._digest

    def _count_hashes(self) -> None:
        self._digest += sum_of(self._came) - sum_of(self._went)
        self._came, self._went = [], []

    def settle(self) -> None:
        """After each entry."""
        if len(self._came) >= UNCOUNTED_MAX:
            self._count_hashes()
        self.order.settle(self.all_of)

    def get(self, key: str) -> Row | None:
        record = self._find(key) if self._changes or key < "\x01" else self._tables[hash(key) % TABLES].get(key)
        return None if record is None else _decode(record[DIGEST_BYTES:])

    def all_of(self, keys: list[str]) -> list[str]:
        """Those that have a row, which may have expired."""
        if self._changes:
            return [key for key in keys if self._find(key) is not None]
        tables = self._tables  # users' keys: dkv's own are in no order
        return [key for key in keys if key in tables[hash(key) % TABLES]]

    def record(self, key: str) -> Record | None:
        """As it rests, expired or not."""
        return self._find(key)

    def _find(self, key: str) -> Record | None:
        if key in self._changes:
            return self._changes[key]
        # System keys begin with NUL, so they alone (and "", which is no key) sort before "\x01".
        return (self._system if key < "\x01" else self._tables[hash(key) % TABLES]).get(key)

    def put(self, key: str, value: Value, revision: int, expires_ms: int, clock_ms: int) -> bool:
        """Whether it replaces a row that had not expired at ``clock_ms``."""
        # Nearly every set is of a key of a user that never expires, and was set before or is new. Everything else goes
        # the long way, which would do for these as well; in a batch it would cost a third more.
        if expires_ms or self._shared or self._changes or self.holds or key < "\x01":
            return self._put(key, value, revision, expires_ms, clock_ms)
        table = self._tables[hash(key) % TABLES]
        old = table.get(key)
        data = _encode((value, revision))
        if old is not None:
            if old[DIGEST_BYTES] == _AGED:
                data = _AGED_HEADER + data[1:] + old[len(old) - _AGE_BYTES :]
            elif self.keeps_created or old[DIGEST_BYTES] != _PLAIN:
                return self._put(key, value, revision, expires_ms, clock_ms)
        # hash_row is spelled out here: as a call it was a part of what an entry costs.
        name = key.encode()
        hashed = hash_row_bytes(data + name)
        table[key] = record = hashed + data
        history = self.history
        history.keys.append(key)
        history.records.append(record)
        self._came.append(hashed)
        if old is None:
            self.size_bytes += len(data) + len(name)
            self.count += 1
            self.order.fresh.append(key)
            return False
        self._went.append(old[:DIGEST_BYTES])
        self.size_bytes += len(record) - len(old)
        return True

    def _put(self, key: str, value: Value, revision: int, expires_ms: int, clock_ms: int) -> bool:
        """Any."""
        old = self._find(key)
        found, created = (False, 0) if old is None else self._give_way(key, old, clock_ms)
        data = _encoded(value, revision, expires_ms, created)
        hashed = hash_row(key, data)
        record = hashed + data
        self._put_aside(key, record)
        if self.holds:
            self._note(key, old)
        if old is None:
            self._digest += number(hashed)
            self.size_bytes += len(data) + utf8_bytes(key)
            if key >= "\x01":
                self.count += 1
                self.order.fresh.append(key)
        else:
            self._digest += number(hashed) - number(old[:DIGEST_BYTES])
            self.size_bytes += len(record) - len(old)
        if expires_ms:
            self.expiries.add(key, expires_ms)
        self.history.note(key, record)
        return found

    def _note(self, key: str, record: Record | None) -> None:
        """For the holds that are open: ``key`` had this."""
        if key < "\x01":
            return
        for hold in self.holds:
            hold.note(key, record)
        if any(hold.is_lost for hold in self.holds):
            self.holds = [hold for hold in self.holds if not hold.is_lost]

    def _put_aside(self, key: str, record: Record) -> None:
        """For a key whose table is not all there is to it."""
        if key < "\x01":
            self._system[key], self._system_rows = record, None
        elif self._shared:
            self._changes[key] = record
        else:
            self._changes.pop(key, None)
            self._tables[hash(key) % TABLES][key] = record

    def _give_way(self, key: str, old: Record, clock_ms: int) -> tuple[bool, int]:
        """A row is replaced → whether it had not expired; and when its key was created, if the next row tells it."""
        dates = _decode_dates(old[DIGEST_BYTES:])
        if dates.expires_ms:
            self.expiries.discard(key, dates.expires_ms)
            if dates.expires_ms <= clock_ms:
                self.history.note(key, EXPIRED)
                return False, 0
        return True, (dates.created or dates.revision) if self.keeps_created else 0

    def renew(self, key: str, expires_ms: int) -> None:
        """A key that has a row lives until then; its value and revision stay."""
        old = self._find(key)
        assert old is not None, f"{key!r} is to live longer, and has no row"
        dates = _decode_dates(old[DIGEST_BYTES:])
        if dates.expires_ms:
            self.expiries.discard(key, dates.expires_ms)
        data = _encoded(dates.value, dates.revision, expires_ms, dates.created)
        record = hash_row(key, data) + data
        self._put_aside(key, record)
        if self.holds:
            self._note(key, old)
        self._digest += number(record[:DIGEST_BYTES]) - number(old[:DIGEST_BYTES])
        self.size_bytes += len(record) - len(old)
        self.expiries.add(key, expires_ms)

    def remove(self, key: str) -> None:
        """A key that has a row."""
        self._unlist(key, self._clear(key))
        self.history.note(key, DELETED)

    def sweep(self, clock_ms: int, count_max: int) -> None:
        """Remove up to ``count_max`` rows that expired."""
        keys = self.expiries.take(clock_ms, count_max)
        if keys:
            self.expire(keys)

    def expire(self, keys: list[str]) -> None:
        """Remove rows that were taken from the calendar."""
        self.history.expire([key for key in keys if self._unlist(key, self._sweep_away(key))])

    def _sweep_away(self, key: str) -> Record:
        record = self._delete(key)
        self.deferred_free.keep(key, record)
        return record

    def _clear(self, key: str) -> Record:
        record = self._delete(key)
        if (expires_ms := _expires_ms(record)) != 0:
            self.expiries.discard(key, expires_ms)
        return record

    def _unlist(self, key: str, record: Record) -> bool:
        """``key`` had this record, and has none any more. Whether readers saw it until then."""
        if key < "\x01":
            return False
        deletion = self._hidden_by(key, record) if self.deletions else None
        (self.order if deletion is None else deletion.order).lost.append(key)
        return deletion is None

    # Rows on their way between groups. To watchers they do not change.

    def adopt(self, key: str, row: Row) -> None:
        """Keep a user's row as another group had it."""
        if self._find(key) is None:
            self.order.fresh.append(key)
            self._note(key, None)
        else:
            self._clear(key)
        data = _encoded(row.value, row.revision, row.expires_ms, row.created)
        hashed = hash_row(key, data)
        self._put_aside(key, hashed + data)
        self._digest += number(hashed)
        self.size_bytes += len(data) + utf8_bytes(key)
        self.count += 1
        if row.expires_ms:
            self.expiries.add(key, row.expires_ms)

    def disown(self, key: str) -> None:
        """Remove the key's row, if it has one."""
        if self._find(key) is not None:
            self._unlist(key, self._clear(key))

    def reprieve(self, key: str, expires_ms: int) -> None:
        """A row that was taken from the calendar lives until then after all."""
        record = self._find(key)
        assert record is not None, f"the calendar of expiries named {key!r}, which has no row"
        self.expiries.add(key, _expires_ms(record))
        self.renew(key, expires_ms)

    # Deleted prefixes

    def delete_prefix(self, prefix: str, index: int, clock_ms: int, count_max: int) -> int:
        """Hide all keys that begin so → how many of them had not expired. ``index``: of the entry. Up to ``count_max``
        rows are removed at once."""
        due = [key for key in self.expiries.due(clock_ms, EXPIRED_KEYS_MAX) if key.startswith(prefix)]
        expired = sum(self._is_expired(key, clock_ms) for key in due)
        deletion = Deletion(prefix, index, self.order.cut(prefix, end_of(prefix), self.all_of))
        count = len(deletion.order)
        if count:
            self.history.clear(prefix)
        if count > count_max:
            self.deletions.append(deletion)
        else:
            for key in deletion.order.take(count, self.all_of):
                self._clear(key)
        return count - expired

    def clear(self, count_max: int) -> None:
        """Remove up to so many rows that deletions hide: of the oldest one first, in the order of their keys."""
        while self.deletions and count_max:
            deletion = self.deletions[0]
            for key in deletion.order.take(count_max, partial(self._all_hidden_by, deletion)):
                self.deferred_free.keep(key, self._clear(key))
                count_max -= 1
            if not deletion.order:
                self.deletions.pop(0)

    def uncover(self, key: str) -> None:
        """Before ``key`` is written: a row that is hidden makes room, as if it had gone with its prefix."""
        record = self._find(key)
        if record is not None and self._hidden_by(key, record) is not None:
            self._unlist(key, self._clear(key))

    def _hidden_by(self, key: str, record: Record) -> Deletion | None:
        return deletions.find(self.deletions, key, _decode_dates(record[DIGEST_BYTES:]).revision)

    def _all_hidden_by(self, deletion: Deletion, keys: list[str]) -> list[str]:
        records = zip(keys, map(self._find, keys), strict=True)
        return [key for key, record in records if record is not None and self._hidden_by(key, record) is deletion]

    def _is_expired(self, key: str, clock_ms: int) -> bool:
        """Whether it is one that readers would see if it had not."""
        record = self._find(key)
        return record is not None and _expires_ms(record) <= clock_ms and self._hidden_by(key, record) is None

    def _delete(self, key: str) -> Record:
        record = self._find(key)
        assert record is not None, f"{key!r} is to be removed, or the calendar of expiries names it, and has no row"
        if key < "\x01":
            del self._system[key]
            self._system_rows = None
        elif self._shared:
            self._changes[key] = None
        else:
            self._changes.pop(key, None)
            self._tables[hash(key) % TABLES].pop(key, None)
        if self.holds:
            self._note(key, record)
        self._digest -= number(record[:DIGEST_BYTES])
        self.size_bytes -= len(record) - DIGEST_BYTES + utf8_bytes(key)
        if key >= "\x01":
            self.count -= 1
        return record

    def restore(self, records: Table) -> None:
        """Many at once, none of them present yet (a key that comes twice shows in the digest).

        They are believed to be what their hashes say: ``share`` saw to it, and what carries them (a checkpoint) vouches
        for each bit; to hash them again would make a start half as long again. Raises ``commands.UNREADABLE`` for one
        that expires and is no record.
        """
        tables, fresh = self._tables, self.order.fresh
        before = len(fresh)
        for key, record in records.items():
            if key >= "\x01":
                tables[hash(key) % TABLES][key] = record
                fresh.append(key)
            else:
                self._system[key], self._system_rows = record, None
            if (expires_ms := _expires_ms(record)) != 0:
                self.expiries.add(key, expires_ms)
        self.count += len(fresh) - before
        if self.deletions:
            self._sort_out(records, before)
        self.order.settle(self.all_of)
        self._digest += _sum(records)
        self.size_bytes += sum(map(len, records.values())) - DIGEST_BYTES * len(records) + utf8_bytes("".join(records))

    def _sort_out(self, records: Table, first: int) -> None:
        """Keys that are hidden go where they belong: of the fresh ones, those from ``first`` on are new."""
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
        """All of them, while nobody writes."""
        for table in (self._system, *self._tables):
            for key, record in table.items():
                if key not in self._changes:
                    yield key, record
        for key, changed in self._changes.items():
            if changed is not None:
                yield key, changed

    def current(self, key: str) -> Record | None:
        """The record of a key; while ``share`` goes on, the one that it tells of."""
        return self._tables[hash(key) % TABLES].get(key)

    def share(self, step: int) -> Iterator[Table]:
        """All records as of this call, up to ``step`` at a time, while writes go on. ``unshare`` is owed at its end.

        Raises ``AssertionError`` for a row that is not what its hash says: nobody looks again when they are loaded.
        """
        self.merge(len(self._changes))
        self._shared = True
        return _checked(_one_by_one([self._system.copy(), *self._tables]), step)

    def unshare(self) -> None:
        """Nobody reads what ``share`` returned any more."""
        self._shared = False

    @property
    def is_merged(self) -> bool:
        """Whether the tables are all there is."""
        return not self._changes

    def merge(self, count_max: int) -> None:
        """Take up to so many changes into the tables, unless a snapshot reads them."""
        if self._shared or not self._changes:
            return
        for _ in range(min(count_max, len(self._changes))):
            key, record = self._changes.popitem()
            table = self._tables[hash(key) % TABLES]
            if record is None:
                table.pop(key, None)
            else:
                table[key] = record
        if not self._changes:
            self._changes = {}  # a dict that was emptied keeps the room of its largest size

    def retire(self, step: int) -> Iterator[None]:
        """Drop everything, ``step`` rows at a time; tables that a snapshot reads are left to it."""
        tables: list[Table | dict[str, Record | None]] = [self._system, self._changes]
        if not self._shared:
            tables += self._tables
        self._tables, self._system, self._changes, self.count = [{} for _ in range(TABLES)], {}, {}, 0
        self._system_rows = None
        for hold in self.holds:
            hold.is_lost = True
        self.holds = []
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


def _one_by_one(tables: list[Table]) -> Iterator[ItemsView[str, Record]]:
    # Nobody else may hold the tables any more (``retire``): each is dropped when it was read, not all at the end.
    while tables:
        yield tables.pop().items()


def _checked(tables: Iterator[ItemsView[str, Record]], step: int) -> Iterator[Table]:
    # No line of Python for each row: a checkpoint looks at all of them, and the node does nothing else meanwhile.
    pairs = chain.from_iterable(tables)
    while part := dict(islice(pairs, step)):
        records = part.values()
        hashes = map(hash_row_bytes, map(add, map(_data_of, records), map(str.encode, part)))
        if list(hashes) != list(map(_hash_of, records)):
            raise AssertionError(f"the row of {_spoilt(part)!r} is not what its hash says")
        yield part


def _spoilt(part: Table) -> str:
    return next(key for key, record in part.items() if hash_row(key, _data_of(record)) != _hash_of(record))
