"""A new directory begins with the journal, and an old log in SQLite is converted whole or not at all."""

import logging
import random
import sqlite3
from contextlib import closing
from itertools import pairwise

import pytest

from dkv.errors import StartupError
from dkv.raft.contracts import GENESIS, Damaged, LoggedState
from dkv.raft.storage import database_wal, log_creation, log_database, log_files, segments
from dkv.raft.storage.log_database import PAGE_BYTES
from dkv.raft.storage.storage import Storage, marked_identity
from dkv.runtime.files import OS_FILES
from tests.dkv.raft.conftest import make_entry
from tests.sim import conversion
from tests.sim.corruption import with_bit_flipped
from tests.sim.files import MemoryFiles, storage_on
from tests.sim.old_log import OldStorage, empty_wal
from tests.sim.sweep import _without_flushes
from tests.sim.truth import Violation
from tests.zoo.mutant import edit

A, B = "a.00000001", "b.00000002"
LAST = 9
WHOLE = LoggedState([*GENESIS, *(make_entry(index, size_bytes=3000) for index in range(2, LAST + 1))], 4, B, 2, (A,))


@pytest.fixture(autouse=True)
def _quick():
    with _without_flushes():
        yield


def files_in(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir() if path.name != "lock"}


def lay(directory, contents):
    directory.mkdir(exist_ok=True)
    for name, data in contents.items():
        (directory / name).write_bytes(data)
    return directory


@pytest.fixture
def killed(tmp_path):
    """The directory of an old version that was killed. Each entry is a commit in the WAL."""
    with closing(OldStorage(tmp_path / "running")) as old:
        old.write_identity(b"n1")
        old.found_group(1, [A])
        old.group(1).set_hard_state(4, B)
        for entry in WHOLE.entries[2:]:
            old.group(1).append(entry)
            old.group(1).set_commit_index(2)
            old.commit()
        return lay(tmp_path / "n1", files_in(tmp_path / "running"))


@pytest.fixture
def stopped(killed):
    empty_wal(killed)
    return killed


def loaded(directory):
    with closing(Storage(directory)) as storage:
        assert storage.identity == b"n1"
        return storage.group(1).load()


def refusal(directory, kind, words):
    before = files_in(directory)
    with pytest.raises(StartupError, match=words) as caught:
        Storage(directory)
    assert (type(caught.value), files_in(directory)) == (kind, before)


def execute(directory, statement):
    with closing(sqlite3.connect(directory / "log.db", isolation_level=None)) as database:
        return database.execute(statement).fetchall()


def test_a_new_directory_uses_the_journal_format_and_emits_no_log_message(tmp_path, caplog):
    with caplog.at_level(logging.INFO), closing(Storage(tmp_path)) as storage:
        assert (storage.identity, storage.groups, files_in(tmp_path)) == (None, (), {})
        storage.write_identity(b"n1")
    assert set(files_in(tmp_path)) == {"journal", "segment-1", "log.db"}
    assert segments.decode(files_in(tmp_path)["segment-1"]).format == 4
    assert (execute(tmp_path, "PRAGMA user_version"), caplog.messages) == ([(4,)], [])


@pytest.mark.parametrize("in_memory", [True, False])
@pytest.mark.parametrize("origin", ["killed", "stopped"])
def test_an_old_sqlite_log_is_converted_completely_and_only_once(origin, in_memory, request, monkeypatch, caplog):
    directory = request.getfixturevalue(origin)
    log_database.marker.cache_clear()
    if in_memory:
        monkeypatch.setattr("tempfile.tempdir", str(directory / "a container may have no /tmp"))
    else:
        monkeypatch.setattr(log_database, "IN_MEMORY_BYTES_MAX", -1)
    with caplog.at_level(logging.INFO):
        assert loaded(directory) == loaded(directory) == WHOLE
    assert sum("converted" in message for message in caplog.messages) == 1
    assert set(files_in(directory)) == {"journal", "segment-1", "log.db"}
    assert segments.decode(files_in(directory)["segment-1"]).format == 4
    assert marked_identity(directory, OS_FILES) == b"n1"


def test_log_conversion_without_a_temporary_directory_fails_with_advice_to_set_tmpdir(stopped, monkeypatch):
    monkeypatch.setattr(log_database, "IN_MEMORY_BYTES_MAX", -1)
    monkeypatch.setattr("tempfile.tempdir", str(stopped / "missing"))
    refusal(stopped, StartupError, "set TMPDIR")


@pytest.mark.plain
def test_conversion_splits_a_long_log_into_segments(killed, monkeypatch):
    monkeypatch.setattr(log_files, "PORTION_ENTRIES", 3)
    monkeypatch.setattr(log_files, "SEGMENT_BYTES", 5000)
    assert loaded(killed) == WHOLE
    assert len(list(killed.glob("segment-*"))) > 2


# ---- damage


@pytest.mark.parametrize(
    "damage",
    [
        "UPDATE entries SET command = x'00ff' WHERE key = (1 << 40) + 5",
        "UPDATE entries SET term = 9 WHERE key = (1 << 40) + 5",
        "UPDATE entries SET term = CAST(x'ff' AS TEXT) WHERE key = (1 << 40) + 5",
        "DELETE FROM entries WHERE key = (1 << 40) + 5",
        "DELETE FROM entries WHERE key >= (1 << 40) + 9",
        "DELETE FROM entries",
        "UPDATE groups SET state = replace(state, 'a.0', 'b.0')",
        "DELETE FROM groups",
        "DROP TABLE groups",
        "UPDATE node SET value = 'somebody else'",
        "DELETE FROM node",
        "PRAGMA application_id = 5",
    ],
)
def test_a_modified_row_in_an_old_sqlite_log_is_reported_as_damage(stopped, damage):
    execute(stopped, damage)
    refusal(stopped, Damaged, r"log\.db .*--join")


@pytest.mark.parametrize("at", [0, 50, PAGE_BYTES, 5 * PAGE_BYTES])
@pytest.mark.parametrize("filler", [b"\xa5", b"\0", b""])
def test_an_old_sqlite_log_with_a_truncated_or_overwritten_end_is_reported_as_damage(stopped, at, filler):
    data = files_in(stopped)["log.db"]
    lay(stopped, {"log.db": data[: at or 1] + filler * (len(data) - at)})
    refusal(stopped, Damaged, r"log\.db")


def test_a_flipped_bit_in_an_old_sqlite_log_is_harmless_or_refused(stopped, tmp_path):
    data, rng, outcomes = files_in(stopped)["log.db"], random.Random(1), set()
    heads = [page + at for page in range(0, len(data), PAGE_BYTES) for at in (0, 4, 9)]
    for at in [*range(16, 112, 3), *heads, *rng.sample(range(len(data)), 20)]:
        files = MemoryFiles()
        files.damage("log.db", with_bit_flipped(data, at, rng.randrange(8)))
        try:
            assert storage_on(files).group(1).load() == WHOLE, at
            outcomes.add("harmless")
        except StartupError as error:
            assert isinstance(error, Damaged) or "newer dkv" in str(error), at  # noqa: PT017
            outcomes.add("refused")
    assert outcomes == {"harmless", "refused"}


def test_a_corrupt_frame_in_the_middle_of_the_sqlite_wal_is_reported_as_damage(killed):
    wal = files_in(killed)["log.db-wal"]
    lay(killed, {"log.db-wal": with_bit_flipped(wal, len(wal) * 3 // 4, 0)})
    refusal(killed, Damaged, r"log\.db-wal is damaged")


def test_a_sqlite_wal_file_without_a_database_file_is_reported_as_damage(killed):
    (killed / "log.db").unlink()
    refusal(killed, Damaged, r"log\.db is missing or empty")


def test_an_unreadable_block_in_the_sqlite_wal_is_reported_as_damage(killed):
    files = MemoryFiles()
    for name, data in files_in(killed).items():
        files.damage(name, data)
    files.make_unreadable("log.db-wal", len(files_in(killed)["log.db-wal"]) // 4096 * 4096)
    with pytest.raises(Damaged, match="cannot be read"):
        storage_on(files)


def test_a_directory_with_log_segments_but_no_journal_or_database_is_reported_as_damaged(tmp_path):
    with closing(Storage(tmp_path)) as storage:
        storage.write_identity(b"n1")
    for name in ("journal", "log.db"):
        (tmp_path / name).unlink()
    refusal(tmp_path, Damaged, "journal is missing")


def test_a_database_of_a_newer_dkv_or_of_another_program_is_refused(stopped, tmp_path):
    execute(stopped, "PRAGMA user_version = 5")
    refusal(stopped, StartupError, "newer dkv")
    execute(lay(tmp_path / "other", {}), "CREATE TABLE orders (id)")
    refusal(tmp_path / "other", StartupError, "another program")


def test_our_wal_reader_and_sqlite_recover_the_same_database_from_a_truncated_wal(killed, tmp_path):
    """What a power cut leaves: the file up to some byte after the last fsync that returned."""
    files = files_in(killed)
    wal, results = files["log.db-wal"], set()
    for start, end in pairwise(range(32, len(wal) + 1, 24 + PAGE_BYTES)):
        for cut in (start + 30, end):
            merged = database_wal.merge(files["log.db"], wal[:cut])
            empty_wal(lay(tmp_path / "cut", {**files, "log.db-wal": wal[:cut]}))
            assert merged == (files_in(tmp_path / "cut")["log.db"], True)
            results.add(merged.database)
    assert len(results) > LAST


# ---- crashes and full disks


@pytest.mark.slow
def test_log_conversion_survives_an_interruption_at_any_step():
    ends = {f"conversions ended by a {end}" for end in conversion.ENDS}
    assert set(conversion.run(range(len(conversion.ORIGINS)))) == {*ends, "merged databases"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("function", "old", "new"),
    [
        ("_create", "_rename(directory, files, _MERGED, DATABASE)", "pass"),
        ("_create", "delete_wal(directory, files)", "pass"),
        ("_create", "_discard(directory, files)", "pass"),
        ("_write", "file.sync()", "pass"),
        ("_rename", "files.fsync_directory(directory)", "pass"),
    ],
)
def test_the_log_conversion_simulation_fails_if_a_conversion_step_is_deliberately_removed(
    function, old, new, monkeypatch
):
    mutant = edit(log_creation, function, (old, new))
    monkeypatch.setattr(log_creation, function, mutant.make(getattr(log_creation, function)))
    with pytest.raises((Violation, StartupError, sqlite3.DatabaseError)):
        conversion.run(range(3, 40, 4))
