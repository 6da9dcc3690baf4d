"""Data that make room: all of them are in the folder in the end, whenever the process was killed on the way."""

from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from dkv.cluster import set_aside
from dkv.cluster.set_aside import PLAN, RECORD, SetAside
from dkv.errors import StartupError
from dkv.runtime.files import OsFiles

PLANNED = SetAside(node="n1", cluster="c2", elder="c1", keys=3, at="2026-01-01T00:00:00+00:00")
DATA = ("log.db", "log.db-wal", "members.json", "checkpoint-1-7")
NODE = ("join.json", "ports.json", "keyring.json", "serf.snapshot", "lost+found")


class Killed(BaseException):
    """The process ended here."""


class Mortal(OsFiles):
    """Lives for so many operations."""

    def __init__(self, operations: int) -> None:
        self.left = operations

    def _live(self) -> None:
        if not self.left:
            raise Killed
        self.left -= 1

    def rename(self, old: Path, new: Path) -> None:
        self._live()
        super().rename(old, new)

    def fsync_directory(self, directory: Path) -> None:
        self._live()
        super().fsync_directory(directory)


@pytest.fixture
def data_dir(tmp_path: Path) -> Path:
    for name in (*DATA, *NODE):
        (tmp_path / name).write_text(name)
    (tmp_path / "set-aside-c0").mkdir()
    set_aside.begin(tmp_path, PLANNED)
    return tmp_path


def names(directory: Path) -> set[str]:
    return {path.name for path in directory.iterdir()}


def test_moving_old_data_into_a_subfolder_completes_after_a_kill_at_any_file_operation(data_dir: Path) -> None:
    lives = 0
    while (data_dir / PLAN).exists():
        try:
            set_aside.finish(data_dir, Mortal(lives))
        except Killed:
            lives += 1
    assert lives > len(DATA)
    folder = data_dir / "set-aside-c2"
    assert names(folder) == {*DATA, RECORD}
    assert names(data_dir) == {*NODE, "set-aside-c0", folder.name}
    assert all((folder / name).read_text() == name for name in DATA)
    assert set_aside.list_all(data_dir) == [(folder, PLANNED)]
    set_aside.finish(data_dir)
    set_aside.finish(folder)
    assert names(folder) == {*DATA, RECORD}, "whoever looks into it finds it as it was"


def damaged(data_dir: Path) -> None:
    (data_dir / PLAN).write_text("{")


def in_the_way(data_dir: Path) -> None:
    (data_dir / "set-aside-c2").write_text("a file")


@pytest.mark.parametrize(("trouble", "says"), [(damaged, "Nothing was changed"), (in_the_way, "cannot be moved")])
def test_old_data_stays_in_place_and_the_error_says_why_if_it_cannot_be_moved_to_a_subfolder(
    data_dir: Path, trouble: Callable[[Path], None], says: str
) -> None:
    trouble(data_dir)
    with pytest.raises(StartupError, match=says):
        set_aside.finish(data_dir)
    assert names(data_dir) >= set(DATA)


def set_damage_aside(data_dir: Path, number: int, files: OsFiles) -> None:
    (data_dir / "journal").write_bytes(bytes(1000))
    at, identity = f"2026-01-0{number}T00:00:00+00:00", f"n1.{9 - number:08}"
    set_aside.begin(data_dir, replace(PLANNED, keys=None, at=at, identity=identity, damage="a bit"))
    set_aside.finish(data_dir, files)


def test_old_folders_of_damaged_data_are_deleted_but_folders_of_intact_data_are_kept(data_dir: Path) -> None:
    class Full(OsFiles):
        def free_bytes(self, directory: Path) -> int:
            return 0

    set_aside.finish(data_dir)
    for number in (1, 2, 3):
        set_damage_aside(data_dir, number, OsFiles())
    assert [kept.identity for _, kept in set_aside.damaged(data_dir)] == ["n1.00000007", "n1.00000006"]
    set_damage_aside(data_dir, 4, Full())
    assert {path.name for path in data_dir.glob("set-aside-*")} == {
        "set-aside-c0",
        "set-aside-c2",
        "set-aside-n1.00000005",
    }


def test_the_disk_full_error_suggests_deleting_only_folders_of_damaged_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for plan in (PLANNED, replace(PLANNED, identity="n1.00000001", damage="a bad block")):
        assert set_aside.room_advice(tmp_path) == ""
        set_aside.begin(tmp_path, plan)
        set_aside.finish(tmp_path)
    monkeypatch.setattr(OsFiles, "free_bytes", lambda files, directory: 2**40)
    assert set_aside.with_room_advice("It failed.", tmp_path) == "It failed."
    monkeypatch.setattr(OsFiles, "free_bytes", lambda files, directory: 0)
    told = set_aside.with_room_advice("It failed.", tmp_path)
    assert told.startswith(f"It failed. To make room, move or delete {tmp_path / 'set-aside-n1.00000001'}: ")
