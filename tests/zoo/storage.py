"""Mutants that forget: what was promised to be on the disk is not, or is read back wrongly."""

import dataclasses
from collections.abc import Callable
from pathlib import Path

from dkv.raft.contracts import LoggedState
from dkv.raft.host import Host
from dkv.raft.state import State
from dkv.raft.storage import journal, log_creation, log_files
from dkv.raft.storage.checkpoint import PartialCheckpoint
from dkv.raft.storage.journal import Journal
from dkv.raft.storage.log_buffer import LogBuffer
from dkv.raft.storage.storage import marked_identity
from dkv.runtime.files import Files, replace_file
from tests.zoo.mutant import Mutant, edit, put, wrap

TAIL_ENTRIES = 3


def _ending_at_damage(prepare: Callable[[Path, Files], bool]) -> Callable[[Path, Files], bool]:
    def prepared(directory: Path, files: Files) -> bool:
        _cut_journal(directory, files)
        return prepare(directory, files)

    return prepared


def _cut_journal(directory: Path, files: Files) -> None:
    """Keep the records of the first half, up to the first that is bad."""
    path, numbers = directory / log_files.JOURNAL, log_files._segment_numbers(directory, files)
    if not numbers or not marked_identity(directory, files) or (directory / log_creation.NEW_JOURNAL).exists():
        return
    if (newest := log_files._read_segment(files, directory, max(numbers)).segment) is None:
        return
    manifest = newest.manifest
    half_bytes, salt = manifest.journal_bytes // 2, manifest.salt
    data = (path.read_bytes() if path.exists() else b"")[:half_bytes].ljust(2 * half_bytes, b"\0")
    records = [record for record in journal.scan(data, salt) if record.generation == manifest.number]
    kept = [record for serial, record in enumerate(records) if record.serial == serial]
    half = bytearray(half_bytes)
    for record in kept or [journal.Record(manifest.number, 0, 0, b"", 1)]:
        encoded = journal.encode(salt, *record[:4])
        half[record.offset : record.offset + len(encoded)] = encoded
    replace_file(files, path, bytes(2 * half))


def _without_tail(load: Callable[[LogBuffer], LoggedState]) -> Callable[[LogBuffer], LoggedState]:
    def forgetful(self: LogBuffer) -> LoggedState:
        logged = load(self)
        last = self.state.last_index
        lost = min(TAIL_ENTRIES, last - max(self.state.commit_index, self.state.first_index + 1))
        if lost <= 0:
            return logged
        self.truncate_from(last - lost + 1)
        return dataclasses.replace(logged, entries=logged.entries[:-lost])

    return forgetful


STORAGE = (
    Mutant(
        "no-fsync-before-vote",
        "Term and vote never reach the disk: a node that restarts votes again in a term in which it has voted, so one "
        "term has two leaders, and one of them loses what it has acknowledged.",
        (put(LogBuffer, "set_hard_state", lambda self, term, vote: None),),
        faults="kill,power",
    ),
    Mutant(
        "no-fsync-before-ack",
        "A commit returns when the operating system has the bytes, not when the disk has them: a power cut takes "
        "writes back that were acknowledged.",
        (edit(Journal, "_write", ("self._file.sync()", "pass")),),
        faults="power",
    ),
    Mutant(
        "send-before-commit",
        "A node tells the leader that it has an entry before its own commit: if it dies in between, fewer nodes have "
        "an acknowledged write than the leader has counted.",
        (edit(Host, "_turn", ("early=True", "early=False")),),
        faults="power-loss-slow-disks",
    ),
    Mutant(
        "log-tail-lost",
        f"Recovery drops the last {TAIL_ENTRIES} entries of the log that it does not know to be committed: a restart "
        "of all nodes loses the last acknowledged writes.",
        (wrap(LogBuffer, "load", _without_tail),),
        faults="kill-all",
    ),
    Mutant(
        "damage-taken-for-torn-write",
        "A start takes the first bad record of the journal for a torn write, drops all behind it and goes on: with "
        "nodes that were away it elects a leader that lacks acknowledged writes.",
        (wrap(log_creation, "prepare", _ending_at_damage),),
        faults="corruption",
    ),
    Mutant(
        "snapshot-not-durable",
        "A checkpoint gets its name, and the log before it goes, before its bytes are on the disk: after a power cut "
        "a node has neither, and its data are gone.",
        (edit(PartialCheckpoint, "finish", ("self._part.sync()", "pass")),),
        faults="power",
        settings=("checkpoint_entries=20",),
    ),
    Mutant(
        "snapshot-off-by-one",
        "A node that starts from a checkpoint, or installs a snapshot, takes the entry behind it for applied: one "
        "write is missing on that node for ever, and is read as missing whenever it leads.",
        (
            edit(State, "__init__", ("= start.applied_index\n", "= start.applied_index + bool(start.checkpoint)\n")),
            edit(
                State,
                "install",
                (
                    "self._machine_index = self._installed = snapshot.header.last.index",
                    "self._installed = snapshot.header.last.index\n    self._machine_index = self._installed + 1",
                ),
            ),
        ),
        faults="stop",
        settings=("checkpoint_entries=20",),
    ),
    Mutant(
        "foreign-checkpoint",
        "Recovery takes the newest checkpoint even if it does not lie in the log: what an interrupted install left "
        "behind becomes the state, with writes that this log never had.",
        (),
        rule="only a checkpoint that fits the log",
        faults="kill-at-install",
        settings=("checkpoint_entries=20", "keep_entries=5"),
    ),
)
