"""Generates random keys and writes for an owner, the only writer of a key prefix.

Conditions and bounds are chosen at or next to the true values, where bugs are most likely to show.
"""

import itertools
import random
from collections.abc import Iterator, Sequence

from dkv_harness.workloads.owners.model.operations import Batch, Command, Comparison, DeletePrefix, Txn, Value, Write
from dkv_harness.workloads.owners.model.timeline import Row, Timeline
from dkv_harness.workloads.owners.model.writes import COUNTERS, RELATIONS, counter_in

BYTES = "bytes/"
NUMBERS = "numbers/"
RESTING = "rest/"
BULK = "bulk/"
BUSY_NAMES = (
    *("a", "a/", "a/1", "a/10", "a/x/1", "a/x/2", "a0", "a/\U0010ffff", "a/\uffee", "é ?%+"),
    *(f"{BYTES}1", f"{BYTES}2", f"{NUMBERS}1", f"{NUMBERS}2"),
)
"""The key names that most writes use.

They are chosen to test edge cases: some lie just inside or just outside a prefix, and some need escaping in a URL.
"""
RESTING_KEYS = 40
"""The number of keys that are rarely written.

Their values stay long enough to expire, and to go through snapshots and restarts.
"""
FOLDERS = ("a", "a/", "a/1", "a/x/", BYTES, NUMBERS)
SHORT_TTLS_S = (0.05, 0.3, 0.8, 1.5)
TTLS_S = (*SHORT_TTLS_S, 600.0, 3600.0)
ODD_NUMBERS = ("0", "-1", "41", "007", "1.5", str(COUNTERS[0]), str(COUNTERS[-1]))
BULK_KEYS = (600, 1200, 1200, 2500, 2500, 10_500)
"""The possible numbers of keys with which the test fills one large folder. They exceed a node's internal batch sizes.

In one batch, a node moves 400 keys to another group, deletes 500, or lists or expires 1,000. For one page of a scan, it
examines up to 10,000.
"""
BATCH_KEYS = 1000
LARGE_VALUES_BYTES = (7_000, 70_000, 400_000, 400_000, 400_000)
"""The possible sizes of a large value. They exceed the thresholds at which a node handles data differently.

A node treats a write as large from 6 KB, and an upload as large from 64 KiB. It ends a page of a scan after 1 MiB.
"""
BETWEEN_BULKS = 25
"""The number of ordinary writes between filling the test's large folder and deleting it, and again before
refilling it.
"""


class Drawing:
    """Generates random keys and writes for the owner of ``prefix``, which is the only client that writes under it.

    With ``has_bulk``, it repeatedly fills and deletes a large folder.
    """

    def __init__(self, rng: random.Random, timeline: Timeline, prefix: str, *, has_bulk: bool = False) -> None:
        self._rng = rng
        self._timeline = timeline
        self._prefix = prefix
        self._has_bulk = has_bulk
        self._bulk_keys = 0
        self._numbers = itertools.count()

    def writes(self) -> Iterator[Write]:
        """Yield random writes without end. Each is generated from the state that the owner's keys have at
        that moment.
        """
        while not self._has_bulk:
            yield self._write()
        while True:
            yield from self._fill_bulk()
            for _ in range(BETWEEN_BULKS):
                yield self._write()
            yield DeletePrefix(self._prefix + BULK)
            yield Batch([self._command(self._bulk_key(self._bulk_keys - back)) for back in range(1, 9)])
            for _ in range(BETWEEN_BULKS):
                yield self._write()

    def key(self) -> str:
        rng = self._rng
        if self._bulk_keys and rng.random() < 0.4:
            return self._bulk_key(rng.randrange(self._bulk_keys))
        if rng.random() < 0.15:
            return f"{self._prefix}{RESTING}{rng.randrange(RESTING_KEYS)}"
        return self._prefix + rng.choice(BUSY_NAMES)

    def keys(self) -> list[str]:
        """Choose a few distinct keys at random.

        Sometimes there are more than eight, because a node treats a request with more than eight keys as large.
        """
        return [*dict.fromkeys(self.key() for _ in range(self._rng.choice((1, 2, 3, 4, 16))))]

    def folder(self) -> str:
        return self._prefix + self._rng.choice(FOLDERS)

    def _write(self) -> Write:
        rng = self._rng
        (kind,) = rng.choices(("command", "batch", "loose batch", "txn", "prefix"), (60, 12, 4, 20, 4))
        if kind == "command":
            return self._command(self.key())
        if kind == "prefix":
            return DeletePrefix(self.folder())
        if kind == "txn":
            comparisons = [self._comparison(self.key()) for _ in range(rng.randrange(4))]
            return Txn(comparisons, self._branch(), rng.choice((None, self._branch())))
        keys = self.keys()
        commands = [*map(self._command, keys)]
        if kind == "loose batch":
            return Batch(commands, is_atomic=False)
        commands += [Command("get", rng.choice(keys)), self._command(rng.choice(keys))]
        rng.shuffle(commands)
        return Batch(commands)

    def _branch(self) -> Sequence[Command]:
        keys = self.keys()
        commands = [self._command(key, is_in_txn=True) for key in keys]
        commands.append(Command("get", self._rng.choice((keys[0], self.key()))))
        self._rng.shuffle(commands)
        return commands

    def _command(self, key: str, *, is_in_txn: bool = False) -> Command:
        rng = self._rng
        row = self._timeline.row(key)
        cas = None
        if not is_in_txn and rng.random() < 0.3:
            cas = self._near(row.revision if row else 0)
        ttl_s = rng.choice((None, rng.choice(TTLS_S)))
        if not is_in_txn and rng.random() < (0.6 if NUMBERS in key else 0.03):
            return self._increment(key, cas, ttl_s)
        (kind,) = rng.choices(("set", "keep_ttl", "renew", "delete"), (50, 12, 18, 20))
        if kind == "delete":
            return Command("delete", key, cas=cas)
        if kind == "renew":
            return Command("renew", key, cas=cas, ttl_s=rng.choice(TTLS_S))
        if kind == "keep_ttl":
            return Command("set", key, self._value(key), cas, keep_ttl=True)
        return Command("set", key, self._value(key), cas, ttl_s)

    def _increment(self, key: str, cas: int | None, ttl_s: float | None) -> Command:
        rng = self._rng
        by = rng.choice((None, 0, 2, 7, -1, -5))
        bound = (counter_in(self._timeline.row(key)) or 0) + (by or 0) + rng.choice((-1, 0, 1))
        least = most = None
        if bound in COUNTERS:
            least, most = rng.choice(((None, None), (None, None), (bound, None), (None, bound)))
        return Command("incr", key, cas=cas, ttl_s=ttl_s, by=by, min=least, max=most)

    def _comparison(self, key: str) -> Comparison:
        rng = self._rng
        row = self._timeline.row(key) or Row("", 0, 0)
        op = rng.choice(("=", "=", *RELATIONS))
        choices = (
            Comparison(key, "exists", "=", rng.random() < 0.7),
            Comparison(key, "revision", op, self._near(row.revision)),
            Comparison(key, "created", op, self._near(row.created)),
            Comparison(key, "val", op, rng.choice((row.value[:100], self._value(key)))),
        )
        return rng.choice(choices)

    def _near(self, revision: int) -> int:
        return self._rng.choice((revision, revision, revision, revision + 1, max(0, revision - 1), 0))

    def _value(self, key: str) -> Value:
        rng = self._rng
        text = f"v{next(self._numbers)}"
        row = self._timeline.row(key)
        if row and rng.random() < 0.1:
            return row.value[:100]  # A set that changes nothing is a change all the same.
        if NUMBERS in key:
            return rng.choice(ODD_NUMBERS)
        if BYTES in key and rng.random() < 0.75:
            return rng.choice((b"\xff\x00" + text.encode(), text.encode(), b""))
        return rng.choice((text, text, text, f'{text} "é"\n\n', ""))

    def _fill_bulk(self) -> Iterator[Write]:
        self._bulk_keys = self._rng.choice(BULK_KEYS)
        ttl_s = self._rng.choice((None, None, SHORT_TTLS_S[-1]))
        keys = [*map(self._bulk_key, range(self._bulk_keys))]
        for first in range(0, len(keys), BATCH_KEYS):
            value = self._value(keys[first])
            yield Batch([Command("set", key, value, ttl_s=ttl_s) for key in keys[first : first + BATCH_KEYS]])
        if self._rng.random() < 0.4:
            for size_bytes in LARGE_VALUES_BYTES:
                yield Command("set", self._rng.choice(keys[:100]), f"v{next(self._numbers)}".ljust(size_bytes, "."))

    def _bulk_key(self, number: int) -> str:
        return f"{self._prefix}{BULK}{number:05}"
