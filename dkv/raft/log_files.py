"""The log of all groups from feature level 4 on: a ``journal`` of the latest commits, and ``segment-N`` of the others.

``Storage`` commits through it. A commit is one record of the journal. When that is full, or a commit is large, or a
trim has made garbage, the log *rolls*: it writes the next segment, begins that generation of the journal, and only then
deletes segments that are needed no more. All entries are in memory as well, the same objects that the replicas hold, so
a file that is found bad while the node runs is written anew.

Invariant: opening gives every commit that has returned, or raises ``Damaged``. The two kinds of file vouch for each
other: the journal's records name the segment that they follow, and a segment names the journal's last record before it.
What cannot be noticed is a journal that was put back to an earlier moment of its generation. Entries that a start
cannot read are no damage if the log can do without them (``Repair``).

Each file bears the log's *salt*. Invariant: a file with another salt is never loaded, overwritten or deleted.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from dkv.errors import ForeignFiles, StartupError
from dkv.raft import journal, segments
from dkv.raft.contracts import Change, Damaged, DiskFull, Entry, GroupId, GroupState, LoggedState
from dkv.raft.data_directory import UNREADABLE, PartFile, disk_errors, passing, unusable
from dkv.raft.journal import BLOCK_BYTES, JOURNAL_BYTES, Journal, Record
from dkv.raft.recovery import LOST_TERM
from dkv.raft.segments import FIRST_FORMAT, Manifest, Run, Segment
from dkv.runtime.files import Files, Readable

JOURNAL: Final = "journal"
SEGMENT: Final = "segment-"
_SEGMENT_NAME: Final = re.compile(rf"{SEGMENT}([1-9]\d*)")

RECORD_BYTES_MAX: Final = 256 * 1024
"""A larger commit goes straight into a segment. That takes three flushes, and writes its bytes once instead of three
times."""

PORTION_ENTRIES: Final = 64
SEGMENT_BYTES: Final = 4 * 1024 * 1024
"""A log that is taken over as a whole is measured by such portions, and divided into segments of about this size."""

DELETES_MAX: Final = 4
"""Segments that one commit deletes. Each takes up to a millisecond, and a trim may free dozens."""


Repair = Callable[[bytes, GroupId, LoggedState], LoggedState | None]
"""``repair(identity, group, log)``: the log without its entries of ``LOST_TERM``, or None if it needs them."""


class Written(NamedTuple):
    """What a file must hold. For the journal: ``size_bytes`` and both copies of all records up to ``serial`` of the
    generation ``number``. For a segment: its ``checksum``."""

    name: str
    number: int
    size_bytes: int
    serial: int = 0
    checksum: bytes = b""


class _Found(NamedTuple):
    """A segment as a start has read it. ``segment`` is what is whole of it, and ``problem`` is empty if all is."""

    file: Written
    segment: Segment | None
    problem: str
    whole_salt: int | None = None
    """The file's salt if it is an undamaged segment, even one with a wrong number."""

    def has_salt(self, salt: int) -> bool:
        return self.segment is not None and self.segment.manifest.salt == salt


class _Group:
    """One group's log. ``runs`` cover its first entries; the others are only in the journal."""

    def __init__(self, state: GroupState, entries: list[Entry], runs: list[Run]) -> None:
        self.state, self.entries, self.runs = state, entries, runs

    def apply(self, change: Change) -> bool:
        """Apply a change, idempotently. Returns whether entries that lie in segments have become garbage."""
        state, new, kept_to, entries = change.state, change.entries, change.kept_index, self.entries
        self.state = state
        if entries and entries[-1].index == kept_to and entries[0].index == state.first_index:
            entries.extend(new)
            return False
        start = entries[0].index if entries else state.first_index
        self.entries = entries[max(0, state.first_index - start) : max(0, kept_to + 1 - start)]
        self.entries += [each for each in new if each.index >= state.first_index]
        assert len(self.entries) == state.last_index - state.first_index + 1, (
            f"group {change.group}: {len(self.entries)} entries for {state.first_index}..{state.last_index}"
        )
        before, self.runs = self.runs, []
        for run in before:
            first, last = max(run.first_index, state.first_index), min(run.last_index, kept_to)
            if (first, last) == (run.first_index, run.last_index):
                self.runs.append(run)
            elif first <= last:
                self.runs.append(Run(run.segment, first, last, segments.size_of(self.between(first, last))))
        return self.runs != before

    def between(self, first_index: int, last_index: int) -> list[Entry]:
        return self.entries[first_index - self.state.first_index : last_index - self.state.first_index + 1]

    def runs_with(self, number: int, rewritten: Collection[int]) -> list[Run]:
        """The runs once segment ``number`` has what is in the journal, and what was in the ``rewritten`` segments."""
        runs, state = list(self.runs), self.state
        first = runs[-1].last_index + 1 if runs else state.first_index
        if first <= state.last_index:
            runs.append(Run(number, first, state.last_index, segments.size_of(self.between(first, state.last_index))))
        merged: list[Run] = []
        for run in runs:
            if run.segment != number and run.segment not in rewritten:
                merged.append(run)
            elif merged and merged[-1].segment == number:
                last = merged.pop()
                merged.append(Run(number, last.first_index, run.last_index, last.size_bytes + run.size_bytes))
            else:
                merged.append(Run(number, run.first_index, run.last_index, run.size_bytes))
        return merged


class LogFiles:
    """The ``LogStore`` that keeps a journal and segments. ``open_log`` makes it. Not thread-safe."""

    def __init__(
        self, directory: Path, files: Files, identity: bytes, salt: int, journal_bytes: int, file_format: int
    ) -> None:
        self._directory, self._files, self._salt, self._journal_bytes = directory, files, salt, journal_bytes
        self._identity, self._format = identity, file_format
        self._groups: dict[GroupId, _Group] = {}
        self._journal: Journal | None = None
        self._number = 0
        """The number of the newest segment."""
        self._segments: dict[int, Written] = {}
        """The newest segment, and those that its manifest names."""
        self._garbage: list[int] = []
        self._bad: set[int] = set()
        self._is_journal_bad = False
        self._must_roll = False
        """The journal's records do not lead to what is in memory, or not in two copies: none may be added to them."""
        self._should_roll = False
        self._is_sparing = False
        self._owed_bytes = 0
        self.repaired: list[str] = []
        """The names of files that were found bad without a scrub, and are written anew. The caller takes them."""

    @property
    def identity(self) -> bytes:
        return self._identity

    @property
    def states(self) -> dict[GroupId, GroupState]:
        return {group: log.state for group, log in self._groups.items()}

    @property
    def has_work(self) -> bool:
        return self._must_roll or self._should_roll or bool(self._garbage)

    @property
    def owed_bytes(self) -> int:
        return self._owed_bytes

    def be_sparing(self, sparing: bool) -> None:
        self._is_sparing = sparing

    def read(self, group: GroupId) -> list[Entry]:
        return list(self._groups[group].entries)

    def write(self, changes: Sequence[Change]) -> None:
        for change in changes:
            self._apply(change)
        payload = segments.encode_changes(changes)
        assert self._journal is not None, "a log is written that was never opened"
        if not self._is_journal_bad and not self._journal.is_unchanged():
            self._check_own(JOURNAL)
            self._is_journal_bad = self._must_roll = True
            self.repaired.append(JOURNAL)
        if len(payload) > RECORD_BYTES_MAX or not self._journal.has_room(len(payload)):
            self._must_roll = True
        if not self._try_to_roll() and changes:
            self._must_roll = True  # It stays so if the record is not written: memory is ahead of the disk.
            self._journal.append(payload)
            self._must_roll = False
            self._owed_bytes += len(payload)
        if self._garbage:
            self._delete_garbage()

    def write_identity(self, identity: bytes) -> None:
        before, self._identity, self._must_roll = self._identity, identity, True
        try:
            self.write([])
        except DiskFull:
            self._identity = before
            raise

    def raise_format(self, to: int) -> None:
        if to > self._format:
            before, self._format, self._must_roll = self._format, to, True
            try:
                self.write([])
            except DiskFull:
                self._format = before
                raise

    def replace(self, identity: bytes, change: Change) -> None:
        self._groups = {}
        self._apply(change)
        self.write_identity(identity)

    def close(self) -> None:
        if self._journal is not None:
            self._journal.close()

    # ---- damage while the node runs

    def written(self) -> list[Written]:
        """All files that a start would need now."""
        assert self._journal is not None, "a log is examined that was never opened"
        records = Written(JOURNAL, self._journal.generation, self._journal_bytes, self._journal.serial)
        return [records, *self._segments.values()]

    def holds(self, file: Written) -> bool:
        """Whether the disk gives back what was written. From any thread, also while commits go on."""
        data, unreadable = read_blocks(self._files, self._directory / file.name)
        if data is None or unreadable or len(data) != file.size_bytes:
            return False
        if file.name != JOURNAL:
            return segments.checksum(data) == file.checksum
        records = [each for each in journal.scan(data, self._salt) if each.generation == file.number]
        return sum([each.copies for each in records if each.serial <= file.serial]) == 2 * (file.serial + 1)

    def rewrite(self, file: Written) -> bool:
        """Have the next commit write the file anew. False if it was superseded meanwhile, and so is not damaged.
        Raises ``ForeignFiles``."""
        self._check_own(file.name)
        if file.name == JOURNAL and self._journal is not None and self._journal.generation == file.number:
            self._is_journal_bad = self._must_roll = True
        elif file.name != JOURNAL and file.number in self._segments:
            self._bad.add(file.number)
            self._should_roll = True
        else:
            return False
        return True

    def _check_own(self, name: str) -> None:
        """Raise ``ForeignFiles`` if the file ``name`` belongs to another log. A missing or damaged file passes."""
        path = self._directory / name
        if _is_foreign(self._files, path, self._salt):
            raise foreign_file(path)

    # ---- rolling

    def _apply(self, change: Change) -> None:
        log = self._groups.get(change.group)
        if log is None:
            log = self._groups[change.group] = _Group(change.state, [], [])
        if log.apply(change):
            self._should_roll = True

    def _try_to_roll(self) -> bool:
        """Roll if that is due, and return whether it happened. On a full disk a roll that can wait is left out."""
        if not self._must_roll and not self._should_roll:
            return False
        assert self._journal is not None, "a log rolls that was never opened"
        try:
            if not self._is_journal_bad:
                self._journal.complete_last()
            self._write_segment(self._to_rewrite())
            self._begin_generation()
        except DiskFull:
            if self._must_roll:
                raise
            return False
        finally:
            self._should_roll = False
        return True

    def _to_rewrite(self) -> set[int]:
        if self._is_sparing and self._must_roll:
            return self._bad
        live_bytes: dict[int, int] = {}
        for log in self._groups.values():
            for run in log.runs:
                live_bytes[run.segment] = live_bytes.get(run.segment, 0) + run.size_bytes
        file_bytes = {number: file.size_bytes for number, file in self._segments.items()}
        return {*self._bad, *segments.to_rewrite(live_bytes, file_bytes, merges=not self._is_sparing)}

    def _write_segment(self, rewritten: Collection[int]) -> None:
        number, last = self._number + 1, self._journal
        runs = {group: log.runs_with(number, rewritten) for group, log in self._groups.items()}
        entries = [
            (group, log.between(run.first_index, run.last_index))
            for group, log in self._groups.items()
            for run in runs[group]
            if run.segment == number
        ]
        journaled = (0, 0) if last is None else (last.generation, last.serial)
        manifest = Manifest(number, self._salt, self._journal_bytes, journaled, self._identity, self.states, runs)
        data = segments.encode(manifest, entries, self._format)
        self._check_own(f"{SEGMENT}{number}")
        part = PartFile(self._directory / f"{SEGMENT}part", self._files)
        part.write(data)
        part.sync()
        self._must_roll = True  # From here on a start may find this segment, and would ignore records before it.
        part.rename(self._directory / f"{SEGMENT}{number}")
        self._number, self._segments[number], self._bad = number, _written(number, data), set()
        for group, log in self._groups.items():
            log.runs = runs[group]
        needed = _needed(manifest)
        self._garbage += [each for each in self._segments if each not in needed]
        self._segments = {each: file for each, file in self._segments.items() if each in needed}

    def _begin_generation(self) -> None:
        assert self._journal is not None, "a log rolls that was never opened"
        if self._is_journal_bad:
            self._check_own(JOURNAL)
            path = self._directory / JOURNAL
            first = journal.create(self._files, path, self._salt, self._number, self._journal_bytes)
            fresh = Journal(self._files, path, self._salt, self._journal_bytes, first)
            self._journal.close()
            self._journal = fresh
        else:
            self._journal.begin(self._number)
        self._must_roll = self._is_journal_bad = False
        self._owed_bytes = 0

    def _delete_garbage(self) -> None:
        for number in self._garbage[:DELETES_MAX]:
            path = self._directory / f"{SEGMENT}{number}"
            self._check_own(path.name)
            with disk_errors(path), suppress(FileNotFoundError):
                self._files.unlink(path)
        del self._garbage[:DELETES_MAX]

    # ---- the beginning

    def fill(self, logs: Iterable[Change]) -> int:
        """Write these whole logs into segments. Returns the number of the last."""
        size_bytes = 0
        for whole in logs:
            for at in range(0, len(whole.entries), PORTION_ENTRIES):
                portion = whole.entries[at : at + PORTION_ENTRIES]
                state = msgspec.structs.replace(whole.state, last_index=portion[-1].index)
                self._apply(Change(whole.group, state, portion))
                size_bytes += segments.size_of(portion)
                if size_bytes >= SEGMENT_BYTES:
                    self._write_segment(())
                    size_bytes = 0
        self._write_segment(())
        return self._number

    def load(self, manifest: Manifest, found: dict[int, _Found], repair: Repair) -> None:
        """Take the entries that ``manifest`` names from the segments ``found``, and then replay the journal."""
        needed = _needed(manifest)
        self._number, self._garbage = manifest.number, sorted(set(found) - needed)
        problems = []
        for number in sorted(needed):
            each = found.get(number) or _read_segment(self._files, self._directory, number)
            self._segments[number] = each.file
            if each.problem:
                self._bad.add(number)
                self.repaired.append(each.file.name)
                problems.append(each.problem)
        usable = {number: each.segment for number, each in found.items() if each.has_salt(self._salt)}
        for group, state in manifest.states.items():
            runs = manifest.runs[group]
            entries = [entry for run in runs for entry in _entries_of(usable.get(run.segment), group, run)]
            if [entry.index for entry in entries] != list(range(state.first_index, state.last_index + 1)):
                raise Damaged(f"the segments in {self._directory} lack entries of group {group}")
            self._groups[group] = _Group(state, entries, runs)
        last = self._replay(manifest)
        self._drop_lost(repair, " and ".join(problems) or f"the segments in {self._directory} lack entries")
        self._must_roll = self._must_roll or bool(problems)
        self._journal = Journal(self._files, self._directory / JOURNAL, self._salt, self._journal_bytes, last)
        try:
            self._journal.sync()
        except BaseException:
            self._journal.close()
            raise

    def _replay(self, manifest: Manifest) -> Record:
        """Apply the records that follow the newest segment. Returns the journal's last one."""
        path = self._directory / JOURNAL
        data, unreadable = read_blocks(self._files, path)
        if data is None or len(data) != self._journal_bytes:
            what = _MISSING if data is None else f"has {len(data)} bytes instead of {self._journal_bytes}"
            raise Damaged(f"{path} {what}")
        records = journal.scan(data, self._salt)
        current = _following(manifest, records, path)
        if doubt := journal.doubt_about_end(data, unreadable, self._salt, records, manifest.number, manifest.journaled):
            raise Damaged(f"{path} {doubt}, so acknowledged writes may be missing at its end")
        for record in current[1:]:
            self._owed_bytes += len(record.payload)
            for change in segments.decode_changes(record.payload):
                self._apply(change)
        # A record with one copy may have been acknowledged, so it must have two again before anything else is.
        self._must_roll = not current or any(record.copies < 2 for record in current)
        if unreadable:
            self._is_journal_bad = self._must_roll = True
        if unreadable or any(record.copies < 2 for record in current[:-1]):
            self.repaired.append(JOURNAL)
        return records[-1]

    def _drop_lost(self, repair: Repair, problem: str) -> None:
        """Raises ``Damaged`` with ``problem`` unless every group can do without the entries that were not read."""
        for group, log in self._groups.items():
            if any(entry.term == LOST_TERM for entry in log.entries):
                state = log.state
                logged = LoggedState(log.entries, state.term, state.vote, state.commit_index, state.base_voters)
                if (kept := repair(self._identity, group, logged)) is None:
                    raise Damaged(problem, group)
                first, last = kept.entries[0].index, kept.entries[-1].index
                state = GroupState(kept.term, kept.vote, kept.commit_index, kept.base_voters, first, last)
                self._groups[group], self._must_roll = _Group(state, kept.entries, []), True


_MISSING: Final = "is missing or cannot be read"


def open_log(directory: Path, files: Files, repair: Repair) -> LogFiles:
    """Open the log, changing nothing. Raises ``Damaged``, another ``StartupError``, ``DiskFull`` or ``FatalError``."""
    found = {number: _read_segment(files, directory, number) for number in _segment_numbers(directory, files)}
    if not found:
        raise Damaged(f"{directory} has a journal, and the segment that it follows is missing")
    _refuse_mixture(directory, files, found.values())
    newest = found[max(found)]
    if newest.segment is None:
        raise Damaged(newest.problem)
    manifest = newest.segment.manifest
    log = LogFiles(directory, files, manifest.identity, manifest.salt, manifest.journal_bytes, newest.segment.format)
    log.load(manifest, found, repair)
    return log


def _refuse_mixture(directory: Path, files: Files, found: Iterable[_Found]) -> None:
    """Raises ``StartupError`` if whole files are of several logs. That is no damage: mending would move them all."""
    salts = {each.file.name: each.whole_salt for each in found if each.whole_salt is not None}
    data = read_blocks(files, directory / JOURNAL)[0] or b""
    of_others = {salt for salt in set(salts.values()) if journal.is_foreign(data, salt)}
    if of_others or len(set(salts.values())) > 1:
        names = sorted([name for name, salt in salts.items() if salt in of_others or not of_others])
        raise mixed_logs(directory, f"its {JOURNAL} does not belong to {', '.join(names)}")


def foreign_file(path: Path) -> ForeignFiles:
    """Return the error by which a running node stops rather than replace or delete ``path``."""
    return ForeignFiles(
        f"{path} is a file of another node's log, which was put there while this node ran. The file was not changed. "
        "Move all files of that log away, and start this node again; if they took the place of its own, it mends "
        "itself from the other nodes"
    )


def mixed_logs(directory: Path, how: str) -> StartupError:
    """The refusal of a directory into which files of another node were copied."""
    return StartupError(
        f"{directory} has files of more than one node's log: {how}. Nothing was changed. Move away the files that "
        "were put there, and start this node again"
    )


def discard_log(directory: Path, files: Files, identity: bytes | None) -> None:
    """Delete what an unfinished ``create_log`` for ``identity`` has left. Raises ``OSError``, or ``StartupError`` if a
    segment is of another node."""
    for number in _segment_numbers(directory, files):
        segment = _read_segment(files, directory, number).segment
        if segment is not None and segment.manifest.identity != identity:
            raise mixed_logs(directory, f"{SEGMENT}{number} is of another node")
    for name in files.names(directory):
        if name.startswith((JOURNAL, SEGMENT)):
            files.unlink(directory / name)


def create_log(
    path: Path,
    files: Files,
    identity: bytes,
    logs: Iterable[Change],
    salt: int,
    journal_bytes: int = JOURNAL_BYTES,
    file_format: int = FIRST_FORMAT,
) -> None:
    """Write the segments of whole ``logs`` beside ``path``, and then their journal there. It is a log for ``open_log``
    once that file is called ``JOURNAL``. ``salt``: 64 random bits. Raises ``DiskFull`` or ``FatalError``."""
    number = LogFiles(path.parent, files, identity, salt, journal_bytes, file_format).fill(logs)
    journal.create(files, path, salt, number, journal_bytes)


def _following(manifest: Manifest, records: Sequence[Record], path: Path) -> list[Record]:
    """The records that follow the manifest's segment, if the journal proves that these are all. Raises ``Damaged``."""
    if not records or (records[-1].generation, records[-1].serial) < manifest.journaled:
        raise Damaged(f"{path} lacks records that were written before {SEGMENT}{manifest.number}")
    if records[-1].generation > manifest.number:
        raise Damaged(f"{path.with_name(f'{SEGMENT}{records[-1].generation}')} is missing")
    current = [record for record in records if record.generation == manifest.number]
    if current and len(current) != current[-1].serial + 1:
        raise Damaged(f"{path} has lost both copies of a record that was not its last")
    return current


def _needed(manifest: Manifest) -> set[int]:
    return {manifest.number, *[run.segment for runs in manifest.runs.values() for run in runs]}


def _entries_of(segment: Segment | None, group: GroupId, run: Run) -> list[Entry]:
    """The entries of ``run``. Those that ``segment`` lacks have ``LOST_TERM``."""
    found: list[Entry] = []
    for owner, entries in segment.entries if segment is not None else []:
        next_index = run.first_index + len(found)
        if owner == group and entries[0].index <= run.last_index and next_index <= entries[-1].index:
            found += _lost(next_index, entries[0].index)
            found += entries[max(0, next_index - entries[0].index) : run.last_index - entries[0].index + 1]
    return found + _lost(run.first_index + len(found), run.last_index + 1)


def _lost(first_index: int, end_index: int) -> list[Entry]:
    return [Entry(b"", index, LOST_TERM) for index in range(first_index, end_index)]


def _segment_numbers(directory: Path, files: Files) -> list[int]:
    return [int(found[1]) for found in map(_SEGMENT_NAME.fullmatch, files.names(directory)) if found]


def _read_segment(files: Files, directory: Path, number: int) -> _Found:
    path = directory / f"{SEGMENT}{number}"
    data, _ = read_blocks(files, path)
    if data is None:
        return _Found(_written(number, b""), None, f"{path} {_MISSING}")
    whole = segments.decode(data)
    segment = whole or segments.decode_partly(data)
    salt = None if whole is None else whole.manifest.salt
    if segment is not None and segment.manifest.number != number:
        whole = segment = None
    problem = "" if whole else f"{path} does not hold what was written to it"
    return _Found(_written(number, data), segment, problem, salt)


def _is_foreign(files: Files, path: Path, salt: int) -> bool:
    """Whether ``path`` is the journal, or a whole segment, of a log with another salt."""
    if path.name != JOURNAL:
        try:
            with closing(files.open(path)) as file:
                if segments.bears_salt(file.read_at(0, segments.HEAD_BYTES), salt):
                    return False
        except FileNotFoundError:
            return False
        except OSError:
            pass  # Reading it as a whole tells what that means.
    data = read_blocks(files, path)[0] or b""
    return journal.is_foreign(data, salt) if path.name == JOURNAL else segments.checksum(data) is not None


def _written(number: int, data: bytes) -> Written:
    return Written(f"{SEGMENT}{number}", number, len(data), 0, segments.told_checksum(data))


def read_blocks(files: Files, path: Path) -> tuple[bytes | None, list[int]]:
    """A whole file, and the offsets of the blocks that the disk cannot read, which come as zeros. None: the file is
    missing, or cannot be opened. Raises ``DiskFull`` or ``StartupError`` for what is no fault of the file."""
    try:
        with closing(files.open(path)) as file:
            if (whole := _readable(file, 0, file.size_bytes)) is not None:
                return whole, []
            sizes = {at: min(BLOCK_BYTES, file.size_bytes - at) for at in range(0, file.size_bytes, BLOCK_BYTES)}
            blocks = {at: _readable(file, at, size_bytes) for at, size_bytes in sizes.items()}
    except OSError as error:
        if isinstance(error, FileNotFoundError) or error.errno in UNREADABLE:
            return None, []
        raise (passing(path, error) or unusable(path, error)) from error
    data = b"".join([block or bytes(sizes[at]) for at, block in blocks.items()])
    return data, [at for at, block in blocks.items() if block is None]


def _readable(file: Readable, offset: int, size_bytes: int) -> bytes | None:
    """Read a range, or return None at a bad block, which Linux reports by an error or by a short read."""
    try:
        data = file.read_at(offset, size_bytes)
    except OSError as error:
        if error.errno in UNREADABLE:
            return None
        raise
    return data if len(data) == size_bytes else None
