"""The data directory: made for good, and refused in one sentence where a node could not work in it.

What needs another user's files is tried with real processes: ``tests/system/nodes/test_node``.
"""

from contextlib import closing
from pathlib import Path

import pytest

from dkv.errors import StartupError
from dkv.raft.storage.data_directory import check_access
from dkv.raft.storage.storage import Storage
from dkv.runtime.files import OsFiles, make_directory


class Notes(OsFiles):
    """Notes which directories were synced, by what was in them then."""

    def __init__(self, top: Path) -> None:
        self.top = top
        self.synced: list[tuple[str, list[str]]] = []

    def fsync_directory(self, directory: Path) -> None:
        super().fsync_directory(directory)
        if (directory := directory.resolve()).is_relative_to(self.top):
            self.synced.append(
                (str(directory.relative_to(self.top)), sorted(each.name for each in directory.iterdir()))
            )


def test_make_directory_syncs_the_parent_of_every_directory_it_creates(tmp_path: Path) -> None:
    files = Notes(tmp_path)
    make_directory(files, tmp_path / "a" / "b" / "data")
    assert files.synced == [(".", ["a"]), ("a", ["b"]), ("a/b", ["data"])]
    assert (tmp_path / "a" / "b" / "data").stat().st_mode & 0o777 == 0o700


def test_a_start_syncs_the_directories_that_an_interrupted_earlier_start_created(tmp_path: Path) -> None:
    (tmp_path / "a" / "b").mkdir(parents=True)
    files = Notes(tmp_path)
    make_directory(files, tmp_path / "a" / "b" / "data")
    assert files.synced == [("a", ["b"]), ("a/b", ["data"])]
    files.synced.clear()
    make_directory(files, tmp_path / "a" / "b" / "data")
    assert files.synced == [("a/b", ["data"])]


def test_each_start_syncs_the_data_directory_after_the_log_files_exist(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = Notes(tmp_path)
    monkeypatch.setattr("dkv.raft.storage.storage.files_of", lambda faults: files)
    for _ in range(2):
        files.synced.clear()
        with closing(Storage(tmp_path / "data")) as storage:
            if storage.identity is None:
                storage.write_identity(b"n1")
        directory, names = files.synced[-1]
        assert directory == "data"
        assert {"lock", "log.db", "journal"} <= set(names)


@pytest.mark.parametrize(
    ("directory", "says"),
    [
        ("file", "file: Not a directory"),
        ("file/data", "file/data: Not a directory"),
        ("dangling", "dangling: No such file or directory"),
        ("loop/data", "loop: Too many levels of symbolic links"),
        ("n" * 300, "File name too long"),
        ("\0", "embedded null"),
    ],
)
def test_an_unusable_data_directory_path_gives_a_startup_error_not_a_damage_report(
    tmp_path: Path, directory: str, says: str
) -> None:
    (tmp_path / "file").touch()
    (tmp_path / "dangling").symlink_to("nowhere")
    (tmp_path / "loop").symlink_to("loop")
    with pytest.raises(StartupError, match=says) as refusal:
        Storage(tmp_path / directory)
    assert "damaged" not in str(refusal.value)


def test_the_access_check_of_the_data_directory_names_the_unusable_file(tmp_path: Path) -> None:
    check_access(tmp_path / "missing")
    check_access(tmp_path)
    for name in ("lock", "log.db", "log.db-wal"):
        (tmp_path / name).mkdir()
        with pytest.raises(StartupError, match=rf"{name}: Is a directory"):
            check_access(tmp_path)
        (tmp_path / name).rmdir()
        (tmp_path / name).touch()
    check_access(tmp_path)
    assert sorted(each.name for each in tmp_path.iterdir()) == ["lock", "log.db", "log.db-wal"]


@pytest.mark.parametrize("name", ["lock", "log.db", "log.db-wal", "journal", "checkpoint-1-9", "segment-3"])
def test_the_access_check_names_any_data_file_that_cannot_be_opened(tmp_path: Path, name: str) -> None:
    (tmp_path / name).symlink_to(name)  # Not even root can open a link to itself.
    with pytest.raises(StartupError, match=name):
        check_access(tmp_path)
