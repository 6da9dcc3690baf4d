"""The log in SQLite: trims are swept, damage is named, and every build of SQLite makes the same file."""

from __future__ import annotations

import shutil
import sqlite3
from itertools import pairwise

import msgspec
import pytest

from dkv.errors import FatalError, StartupError
from dkv.raft.contracts import GENESIS, Damaged, GroupState, LoggedState
from dkv.raft.storage import log_database
from dkv.raft.storage.log_database import PRAGMAS, SCHEMA, entry_crc, state_crc
from dkv.raft.storage.storage import Storage

A, B = "a.00000001", "b.00000002"


def appended(log, entries):
    for entry in entries:
        log.append(entry)


@pytest.mark.parametrize(("limit", "value"), [("SWEEP_ROWS_MAX", 100), ("SWEEP_BYTES_MAX", 100 * 10)])
def test_a_trim_is_swept_in_portions_and_survives_a_restart(
    tmp_path, open_storage, make_entry, monkeypatch, limit, value
):
    monkeypatch.setattr(log_database, limit, value)
    with open_storage(tmp_path) as storage:
        storage.found_group(1, [A])
        appended(storage.group(1), [make_entry(index) for index in range(2, 1001)])
        storage.commit()
        storage.group(1).trim_to(900, [A])
        storage.commit()
    assert 801 <= rows(tmp_path) <= 951
    with open_storage(tmp_path) as storage:
        assert storage.group(1).load().entries == [make_entry(index) for index in range(900, 1001)]
        assert 4 <= commits_until_rest(storage) <= 16
    assert rows(tmp_path) == 101


def test_a_row_larger_than_a_portion_is_still_swept(tmp_path, open_storage, make_entry, monkeypatch):
    monkeypatch.setattr(log_database, "SWEEP_BYTES_MAX", 10)
    with open_storage(tmp_path) as storage:
        storage.found_group(1, [A])
        appended(storage.group(1), [make_entry(index, size_bytes=50) for index in range(2, 10)])
        storage.group(1).trim_to(5, [A])
        assert commits_until_rest(storage) >= 4
    assert rows(tmp_path) == 5


def commits_until_rest(storage):
    return next(count for count in range(100) if storage.commit() is None)


def rows(directory):
    with sqlite3.connect(directory / "log.db") as db:
        found = db.execute("SELECT count(*) FROM entries").fetchone()[0]
    db.close()
    return found


# ---- damage


@pytest.mark.parametrize(
    ("damage", "named"),
    [
        ("UPDATE entries SET command = x'00ff' WHERE key = (1 << 40) + 5", r"entry 5 of group 1 \(checksum\)"),
        ("UPDATE entries SET term = 9 WHERE key = (1 << 40) + 5", r"entry 5 of group 1 \(checksum\)"),
        ("DELETE FROM entries WHERE key = (1 << 40) + 5", r"entry 5 of group 1 \(missing\)"),
        ("DELETE FROM entries WHERE key >= (1 << 40) + 9", "the end of the log of group 1"),
        ("DELETE FROM entries", "the log of group 1"),
        ("UPDATE groups SET state = replace(state, 'a.0', 'b.0')", "the state of group 1"),
        ("UPDATE groups SET state = CAST(replace(state, '1', '0') AS BLOB)", "the state of group 1"),
        ("UPDATE entries SET term = 'x' WHERE key = (1 << 40) + 5", r"entry 5 of group 1 \(checksum\)"),
        ("UPDATE node SET value = 'somebody else'", "the node's identity"),
    ],
)
def test_damage_is_named_and_nothing_is_guessed(tmp_path, open_storage, make_entry, damage, named):
    with open_storage(tmp_path) as storage:
        storage.write_identity(b"n1")
        storage.found_group(1, [A])
        appended(storage.group(1), [make_entry(index) for index in range(2, 10)])
        storage.commit()
    with sqlite3.connect(tmp_path / "log.db") as db:
        db.execute(damage)
    db.close()
    with pytest.raises(Damaged, match=named + r".*--join"):
        read_everything(tmp_path, open_storage)


def read_everything(directory, open_storage):
    with open_storage(directory) as storage:
        return storage.identity, storage.group(1).load()


def test_a_flipped_bit_in_the_file_is_found(tmp_path, open_storage, make_entry):
    with open_storage(tmp_path) as storage:
        storage.found_group(1, [A])
        appended(storage.group(1), [make_entry(index, size_bytes=200) for index in range(2, 200)])
        storage.commit()
    path = tmp_path / "log.db"
    content = bytearray(path.read_bytes())
    content[content.index(b"\x00150@1x") + 60] ^= 1
    path.write_bytes(content)
    with (
        open_storage(tmp_path) as storage,
        pytest.raises(Damaged, match=r"entry 150 of group 1 \(checksum\)"),
    ):
        storage.group(1).load()


@pytest.mark.parametrize("damaged_at", [0, 50, 8192])
def test_a_file_that_is_no_database_is_refused(tmp_path, open_storage, make_entry, damaged_at):
    with open_storage(tmp_path) as storage:
        storage.found_group(1, [A])
        appended(storage.group(1), [make_entry(index, size_bytes=200) for index in range(2, 200)])
        storage.commit()
    path = tmp_path / "log.db"
    content = bytearray(path.read_bytes())
    content[damaged_at:] = b"\xa5" * (len(content) - damaged_at)
    path.write_bytes(content)
    with pytest.raises(StartupError, match="--join"):
        read_everything(tmp_path, open_storage)


@pytest.mark.parametrize(
    ("statement", "named"),
    [
        ("PRAGMA user_version = 5", "newer dkv"),
        ("PRAGMA application_id = 5", "another program"),
    ],
)
def test_files_of_others_are_refused(tmp_path, open_storage, statement, named):
    with open_storage(tmp_path):
        pass
    db = sqlite3.connect(tmp_path / "log.db")
    db.execute(statement)
    db.close()
    with pytest.raises(StartupError, match=named), open_storage(tmp_path):
        pass


def test_a_format_that_older_versions_refuse_is_never_taken_back(tmp_path, open_storage):
    for wanted, found in [(2, 2), (1, 2)]:
        with open_storage(tmp_path) as storage:
            storage.raise_format(wanted)
        db = sqlite3.connect(tmp_path / "log.db")
        assert db.execute("PRAGMA user_version").fetchall() == [(found,)]
        db.close()


def test_a_failed_commit_is_fatal(tmp_path, open_storage, make_entry):
    with open_storage(tmp_path) as storage:
        storage.found_group(1, [A])
        storage._store._db.execute("DROP TABLE entries")
        storage.group(1).append(make_entry(2))
        with pytest.raises(FatalError, match="a commit failed"):
            storage.commit()


def test_a_sparing_log_hardly_grows_by_small_commits(tmp_path, open_storage, make_entry):
    def growth(storage, first_index):
        before = sum(file.stat().st_size for file in tmp_path.iterdir())
        for index in range(first_index, first_index + 100):
            storage.group(1).append(make_entry(index))
            storage.commit()
        return sum(file.stat().st_size for file in tmp_path.iterdir()) - before

    with open_storage(tmp_path) as storage:
        storage.found_group(1, [A])
        usual = growth(storage, 2)
        storage.be_sparing(True)
        assert growth(storage, 102) < usual / 10
    with open_storage(tmp_path) as storage:
        assert storage.group(1).load().entries[-1].index == 201


def test_a_torn_end_of_the_wal_is_the_commit_before(tmp_path, open_storage, make_entry):
    """What a power cut leaves: the file up to some byte after the last fsync that returned."""
    wal = tmp_path / "log.db-wal"
    with open_storage(tmp_path) as storage:
        storage.found_group(1, [A])
        sizes = [wal.stat().st_size]
        for index in range(2, 10):
            storage.group(1).append(make_entry(index, size_bytes=3000))
            storage.commit()
            sizes.append(wal.stat().st_size)
        for last_index, (size, next_size) in enumerate(pairwise(sizes), 1):
            for cut in (size, size + 1, (size + next_size) // 2, next_size - 1):
                image = tmp_path / f"cut-{cut}"
                image.mkdir()
                shutil.copy(tmp_path / "log.db", image)
                (image / "log.db-wal").write_bytes(wal.read_bytes()[:cut])
                with open_storage(image) as found:
                    assert found.group(1).load().entries[-1].index == last_index


def test_a_file_of_another_build_of_sqlite_opens(tmp_path, open_storage, make_entry):
    """Written by Python's own ``sqlite3`` with what an earlier dkv told it, and left behind by a crash."""
    writer = sqlite3.connect(tmp_path / "log.db", isolation_level=None)
    for statement in [f"PRAGMA {pragma}" for pragma in PRAGMAS] + [*SCHEMA]:
        writer.execute(statement).fetchall()
    state = msgspec.json.encode(GroupState(4, B, 2, (A,), 0, 50))
    writer.execute("BEGIN IMMEDIATE")
    writer.execute("INSERT INTO groups VALUES (1, ?, ?)", (state, state_crc(1, state)))
    writer.executemany(
        "INSERT INTO entries VALUES (?, ?, ?, ?)",
        [
            (1 << 40 | entry.index, entry.term, entry_crc(1, entry), entry.command)
            for entry in [*GENESIS, *map(make_entry, range(2, 51))]
        ],
    )
    writer.execute("COMMIT")
    image = tmp_path / "image"
    image.mkdir()
    for path in tmp_path.glob("log.db*"):
        shutil.copy(path, image)
    writer.close()
    for directory in (tmp_path, image):
        with open_storage(directory) as storage:
            log = storage.group(1)
            assert log.load() == LoggedState([*GENESIS, *map(make_entry, range(2, 51))], 4, B, 2, (A,))
            log.append(make_entry(51))
            storage.commit()


def test_a_path_that_sqlite_cannot_name_is_refused(tmp_path):
    with pytest.raises(StartupError, match="not UTF-8"):
        Storage(tmp_path / "\udcff")


def test_every_commit_is_synced(tmp_path, open_storage):
    with open_storage(tmp_path) as storage:
        settings_ = [
            storage._store._db.execute(f"PRAGMA {name}").fetchone()[0] for name in ("journal_mode", "synchronous")
        ]
    assert settings_ == ["wal", 2]
