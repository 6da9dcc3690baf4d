"""A log is created, or converted from SQLite, and the start ends at each of its file operations in turn.

It ends by a kill, a power loss or a full disk, and so may the starts after it. At every moment an old version must find
its whole log or refuse the directory, and in the end the new log must hold all of the old one.
``python -m tests.sim.crashes`` runs this too.
"""

import random
import sqlite3
import tempfile
from collections import Counter
from contextlib import closing, suppress
from itertools import count
from pathlib import Path
from unittest import mock

from dkv.errors import StartupError
from dkv.raft.contracts import GENESIS, Damaged, DiskFull, Entry, GroupId, GroupState
from dkv.raft.storage import log_creation
from dkv.raft.storage.journal import BLOCK_BYTES
from dkv.raft.storage.log_database import DATABASE, WAL, is_marker
from dkv.raft.storage.log_files import JOURNAL
from dkv.raft.storage.storage import Storage
from tests.sim.files import Crash, MemoryFiles, storage_on
from tests.sim.old_log import OldStorage
from tests.sim.truth import Violation

IDENTITY = b"n1"
VOTERS = ("a.00000001", "b.00000002")
ORIGINS = ("nothing", "an unused database", "a stopped node", "a killed node")
ENDS = ("kill", "power loss", "full disk")

Logs = dict[GroupId, tuple[GroupState, list[Entry]]]


def old_directory(origin: str, rng: random.Random) -> tuple[dict[str, bytes], Logs]:
    """The files of an old version, and what they hold. A killed node has a part of its commits in the WAL."""
    if origin == "nothing":
        return {}, {}
    with tempfile.TemporaryDirectory() as scratch, closing(OldStorage(Path(scratch))) as old:
        logs = {} if origin == "an unused database" else _fill(old, rng)
        if origin == "a stopped node":
            old.close()
        return {path.name: path.read_bytes() for path in Path(scratch).iterdir()}, logs


def _fill(old: OldStorage, rng: random.Random) -> Logs:
    old.write_identity(IDENTITY)
    entries = {group: list(GENESIS) for group in range(1, rng.randint(1, 3) + 1)}
    for group in entries:
        old.found_group(group, VOTERS)
    for term in range(1, 9):
        group = rng.choice(list(entries))
        log, kept = old.group(group), entries[group]
        log.set_hard_state(term, rng.choice((None, *VOTERS)))
        for _ in range(rng.randint(1, 4)):
            kept.append(Entry(rng.randbytes(rng.choice((10, 600, 9000))), kept[-1].index + 1, term))
            log.append(kept[-1])
        if rng.random() < 0.3:
            del kept[0]
            log.trim_to(kept[0].index, VOTERS[:1])
        old.commit()
        if term == 5:
            old.database.execute("PRAGMA wal_checkpoint").fetchall()
    return {group: (old.group(group).state, kept) for group, kept in entries.items()}


def _seen_by_sqlite(contents: dict[str, bytes]) -> list[str]:
    """The rows that an old version would find."""
    with tempfile.TemporaryDirectory() as scratch:
        for name in contents.keys() & {DATABASE, WAL}:
            (Path(scratch) / name).write_bytes(contents[name])
        with closing(sqlite3.connect(Path(scratch) / DATABASE)) as database:
            database.execute("PRAGMA synchronous = OFF")
            return [line for line in database.iterdump() if line.startswith("INSERT")]


class Conversion:
    """One seed's old directory, and all ends of its first start."""

    def __init__(self, seed: int) -> None:
        self._rng = random.Random(seed)
        self._old, self._logs = old_directory(ORIGINS[seed % len(ORIGINS)], self._rng)
        self._rows = _seen_by_sqlite(self._old)
        self.counts: Counter[str] = Counter()

    def run(self) -> Counter[str]:
        """Raises ``Violation``."""
        for end in ENDS:
            for operations in count():
                files = MemoryFiles()
                for name, data in self._old.items():
                    files.damage(name, data)
                if self._start_that_ends(files, end, operations):
                    break
                self.counts[f"conversions ended by a {end}"] += 1
                if end == "full disk":
                    self._check_unchanged(files.contents())
                for _ in range(2):
                    self._start_that_ends(files, self._rng.choice(ENDS), self._rng.randrange(self._rng.choice((4, 30))))
                self._check_whole(self._start(files))
                files.lose_power(self._rng)
                self._check_whole(storage_on(files))
        return self.counts

    def _start(self, files: MemoryFiles) -> Storage:
        try:
            storage = storage_on(files)
        except Damaged as error:
            raise Violation(f"an interrupted conversion was taken for damage: {error.what}") from error
        if storage.identity is None and not self._logs:
            storage.write_identity(IDENTITY)
        return storage

    def _start_that_ends(self, files: MemoryFiles, end: str, operations: int) -> bool:
        """Whether the start was complete before its end came."""
        asked, is_complete = count(), False
        if end == "full disk":
            files.is_full = lambda: next(asked) == operations
        else:
            files.crash_after(operations)
        try:
            with suppress(Crash, DiskFull):
                self._start(files)
                is_complete = True
        except StartupError as error:
            if not isinstance(error.__cause__, DiskFull):
                raise
        files.crash_after(None)
        files.is_full = lambda: False
        if end == "power loss":
            files.lose_power(self._rng)
        self._check_old_version(files.contents())
        return is_complete

    def _check_old_version(self, contents: dict[str, bytes]) -> None:
        if is_marker(contents.get(DATABASE, b"")):
            if WAL in contents:
                raise Violation("an old version would copy the WAL into the marker, and take that for its log")
        elif JOURNAL in contents:
            raise Violation("an old version would write to a log beside the journal")
        elif self._logs and any(contents.get(name) != self._old.get(name) for name in (DATABASE, WAL)):
            self.counts["merged databases"] += 1
            if _seen_by_sqlite(contents) != self._rows:
                raise Violation("LOST: an old version would find another log")

    def _check_unchanged(self, contents: dict[str, bytes]) -> None:
        """Once all new files are written, only a rename or a flush can fail, and the next start goes on."""
        is_written = {"journal.new", JOURNAL} & contents.keys()
        if not is_written and contents != self._old:
            raise Violation(f"a start without room has CHANGED the directory: {sorted(contents)}")

    def _check_whole(self, storage: Storage) -> None:
        found = {group: (storage.group(group).state, storage.entries(group)) for group in storage.groups}
        if (storage.identity, found) != (IDENTITY, self._logs):
            raise Violation("LOST: the new log is not the old one")


def run(seeds: range) -> Counter[str]:
    """What was exercised. Whatever it raises has the seed in a note."""
    total: Counter[str] = Counter()
    for seed in seeds:
        try:
            with mock.patch.object(log_creation, "JOURNAL_BYTES", 4 * BLOCK_BYTES):
                total += Conversion(seed).run()
        except Exception as error:
            error.add_note(f"replay: tests.sim.conversion.run(range({seed}, {seed + 1}))")
            raise
    return total
