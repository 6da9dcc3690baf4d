"""A node writes only into its own files, whatever is done to its data directory while it runs."""

import fcntl
import shutil
import time
from contextlib import closing, suppress
from unittest import mock

import pytest

from dkv.errors import ForeignFiles, StartupError
from dkv.raft.contracts import GENESIS, CheckpointHeader, Damaged, Entry
from dkv.raft.storage.checkpoint import FileCheckpoints
from dkv.raft.storage.directory_lock import DirectoryLock
from dkv.raft.storage.log_files import RECORD_BYTES_MAX
from dkv.raft.storage.storage import Storage
from dkv.runtime import files as files_module
from dkv.runtime.files import OsFiles, replace_file
from tests.sim.images import contents_of
from tests.sim.old_log import storage_of

SQLITE, JOURNAL = 3, 6
NAME_CHECK_INTERVAL_S = files_module.NAME_CHECK_INTERVAL_S


@pytest.fixture(autouse=True)
def each_commit_checks_the_names(monkeypatch):
    monkeypatch.setattr(files_module, "NAME_CHECK_INTERVAL_S", 0.0)


def opened(directory, level=JOURNAL):
    """Its identity and its cluster are the directory's name."""
    storage = storage_of(level, directory)
    storage.write_identity(directory.name.encode())
    storage.raise_format(level)
    storage.found_group(1, ["n1.00000001"])
    return closing(storage)


def append(storage, size_bytes=1):
    storage.group(1).append(Entry(bytes(size_bytes), storage.group(1).state.last_index + 1, 0))
    storage.commit()


def checkpoint(checkpoints, cluster):
    checkpoints.create(CheckpointHeader(cluster, 1, *GENESIS, ())).finish()


def scrub(storage):
    for file in storage.written():
        storage.scrub(file)
    storage.scrub_marker()
    append(storage)


def theirs(top, level=JOURNAL):
    with opened(top / "theirs", level) as storage:
        append(storage, RECORD_BYTES_MAX)
        checkpoint(FileCheckpoints(top / "theirs", "theirs", 1), "theirs")
    return top / "theirs"


WRITES = {
    "commit": append,
    "roll": lambda storage: append(storage, RECORD_BYTES_MAX),
    "checkpoint": lambda storage: checkpoint(storage.checkpoints("ours", 1), "ours"),
    "scrub": scrub,
    "identity": lambda storage: storage.write_identity(b"other"),
    "format": lambda storage: storage.raise_format(JOURNAL + 1),
}


@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("how", ["renamed", "link changed"])
def test_a_write_after_the_data_directory_was_swapped_fails_and_changes_nothing_there(tmp_path, how, write):
    other, path, moved = theirs(tmp_path), tmp_path / "ours", tmp_path / "moved"
    before = contents_of(other)
    if how == "link changed":
        moved.mkdir()
        path.symlink_to(moved)
    with opened(path) as storage:
        append(storage)
        if how == "renamed":
            path.rename(moved)
            other.rename(path)
        else:
            path.unlink()
            path.symlink_to(other)
        with pytest.raises(ForeignFiles, match="covered by a mount, moved, deleted or swapped"):
            WRITES[write](storage)
    assert contents_of(path) == before
    with closing(Storage(moved)) as storage:
        assert (storage.identity, len(storage.entries(1))) == (b"ours", 3)


def test_commits_go_to_the_original_data_directory_until_its_replacement_is_detected(tmp_path, monkeypatch):
    other, path, moved = theirs(tmp_path, JOURNAL), tmp_path / "ours", tmp_path / "moved"
    before = contents_of(other)
    with opened(path) as storage:
        append(storage)
        monkeypatch.setattr(files_module, "NAME_CHECK_INTERVAL_S", 3600.0)
        path.rename(moved)
        other.rename(path)
        append(storage)
        monkeypatch.setattr(files_module, "NAME_CHECK_INTERVAL_S", NAME_CHECK_INTERVAL_S)
        time.sleep(NAME_CHECK_INTERVAL_S)
        with pytest.raises(ForeignFiles, match="swapped"):
            append(storage)
    assert contents_of(path) == before
    with closing(Storage(moved)) as storage:
        assert len(storage.entries(1)) == 4


def test_a_directory_swapped_in_just_after_the_check_is_not_modified(tmp_path):
    other, path, create = theirs(tmp_path), tmp_path / "ours", OsFiles.create
    before = contents_of(other)

    def swapping(self, reached):
        path.rename(tmp_path / "moved")
        other.rename(path)
        return create(self, reached)

    with opened(path) as storage, mock.patch.object(OsFiles, "create", swapping), suppress(ForeignFiles):
        replace_file(storage.files, path / "members.json", b"[]")
    assert contents_of(path) == before


@pytest.mark.parametrize("write", ["commit", "roll", "scrub", "identity"])
@pytest.mark.parametrize("put", [shutil.copyfile, shutil.move])
def test_a_running_node_refuses_to_write_to_log_files_copied_in_from_another_node(tmp_path, put, write):
    other, path = theirs(tmp_path), tmp_path / "ours"
    before = {name: data for name, data in contents_of(other).items() if name != "lock"}
    with opened(path) as storage:
        for name in before:
            put(other / name, path / name)
        with pytest.raises(ForeignFiles, match="is a file of another node's log"):
            WRITES[write](storage)
        assert storage.repairs == 0
    assert before.items() <= contents_of(path).items()


def test_another_nodes_database_moved_into_a_running_nodes_directory_is_not_modified(tmp_path):
    database = theirs(tmp_path, SQLITE) / "log.db"
    before = database.read_bytes()
    with opened(tmp_path / "ours") as storage:
        database.rename(tmp_path / "ours" / "log.db")
        with pytest.raises(ForeignFiles, match=r"log\.db is a file of another node's log"):
            scrub(storage)
    assert (tmp_path / "ours" / "log.db").read_bytes() == before


@pytest.mark.parametrize(
    ("level", "other_level", "pattern"),
    [
        (JOURNAL, JOURNAL, "journal"),
        (JOURNAL, JOURNAL, "segment-*"),
        (JOURNAL, SQLITE, "log.db"),
        (SQLITE, JOURNAL, "segment-*"),
        (SQLITE, JOURNAL, "[js]*"),
    ],
)
def test_startup_refuses_a_data_directory_with_log_files_from_two_different_nodes(
    tmp_path, level, other_level, pattern
):
    with opened(tmp_path / "ours", level) as storage:
        append(storage)
    for path in theirs(tmp_path, other_level).glob(pattern):
        shutil.copy(path, tmp_path / "ours")
    before = contents_of(tmp_path / "ours") | {"lock": b""}
    with pytest.raises(StartupError, match="files of more than one node's log") as refusal:
        Storage(tmp_path / "ours")
    assert not isinstance(refusal.value, Damaged)
    assert contents_of(tmp_path / "ours") | {"lock": b""} == before


def test_a_checkpoint_of_another_cluster_is_neither_loaded_nor_deleted_nor_overwritten(tmp_path):
    checkpoint(FileCheckpoints(tmp_path, "theirs", 1), "theirs")
    (foreign,) = contents_of(tmp_path).values()
    ours = FileCheckpoints(tmp_path, "ours", 1)
    assert (ours.headers(), ours.foreign()) == ([], [tmp_path / "checkpoint-1-1"])
    ours.discard([1])
    checkpoint(ours, "ours")
    assert [header.cluster for header in ours.headers()] == ["ours"]
    assert (tmp_path / "foreign-checkpoint-1-1").read_bytes() == foreign


def test_deleting_the_lock_file_does_not_let_a_second_process_open_the_directory(tmp_path):
    with opened(tmp_path) as storage:
        (tmp_path / "lock").unlink()
        with pytest.raises(StartupError, match="in use by another process"):
            Storage(tmp_path).close()
        append(storage)
        with (tmp_path / "lock").open() as file, pytest.raises(BlockingIOError):  # as a released version would try
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)


@pytest.mark.parametrize(("is_held", "is_deleted"), [(True, True), (True, False), (False, True), (False, False)])
def test_the_lock_file_is_locked_again_only_if_it_is_gone_and_the_lock_is_still_held(tmp_path, is_held, is_deleted):
    """Between a thread's check and its repair, another thread may have repaired or released the lock."""
    lock = DirectoryLock(tmp_path)
    if is_deleted:
        (tmp_path / "lock").unlink()
    if not is_held:
        lock.release()
    try:
        lock._lock_file_again()
        assert (tmp_path / "lock").exists() is (is_held or not is_deleted)
    finally:
        if is_held:
            lock.release()


def test_a_node_stops_writing_once_another_process_takes_its_directory_lock(tmp_path):
    with opened(tmp_path) as storage:
        (tmp_path / "lock").unlink()
        with (tmp_path / "lock").open("w") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            print(4711, file=file, flush=True)
            before = contents_of(tmp_path)
            with pytest.raises(ForeignFiles, match=r"another process \(pid 4711\) has taken it"):
                append(storage)
            assert contents_of(tmp_path) == before
