"""The disk's operations on a real folder, called as the FUSE session calls them."""

import errno
import os
import random
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from dkv_harness.faults.disk.operations import Disk, Faults, Loss
from dkv_harness.runtime import linux

pytestmark = pytest.mark.skipif(not linux.has_networks(), reason="the testbed's disks need Linux")


class Folder:
    """A disk, with the steps of a program on it. At first it has the flushed file /old."""

    def __init__(self, home: Path) -> None:
        self.root, self.removed = home / "data", home / "removed"
        self.root.mkdir(parents=True)
        self.removed.mkdir()
        (self.root / "old").write_bytes(b"old")
        self.disk = Disk(str(self.root), str(self.removed))

    @contextmanager
    def handle(self, path: str) -> Iterator[int]:
        handle = self.disk.handle(path)
        try:
            yield handle
        finally:
            os.close(handle)

    @contextmanager
    def opened(self, path: str, flags: int = os.O_RDWR) -> Iterator[int]:
        if not self.real(path).exists():
            self.disk.mknod(path, 0o600)
        with self.handle(path) as handle:
            descriptor = self.disk.open(handle, flags)
        try:
            yield descriptor
        finally:
            self.disk.release(descriptor)

    def real(self, path: str) -> Path:
        return self.root / path[1:]

    def write(self, path: str, data: bytes = b"new", offset: int = 0) -> None:
        with self.opened(path) as descriptor:
            self.disk.write(descriptor, data, offset)

    def empty(self, path: str, size_bytes: int = 0) -> None:
        with self.handle(path) as handle:
            self.disk.truncate(handle, size_bytes)

    def link(self, path: str, existing: str) -> None:
        with self.handle(existing) as handle:
            self.disk.link(path, handle)

    def unlink(self, path: str) -> None:
        self.disk.remove(path)

    def flush(self, path: str) -> None:
        with self.opened(path, os.O_RDONLY) as descriptor:
            self.disk.flush(descriptor)

    def mkdir(self, path: str) -> None:
        self.disk.mkdir(path, 0o700)

    def do(self, steps: str) -> None:
        for verb, *paths in map(str.split, steps.split(", ")):
            getattr(self if hasattr(self, verb) else self.disk, verb)(*paths)

    def tree(self) -> dict[str, bytes | None]:
        paths = sorted(self.root.rglob("*"))
        return {f"/{path.relative_to(self.root)}": None if path.is_dir() else path.read_bytes() for path in paths}


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[Folder]:
    made = Folder(tmp_path)
    yield made
    made.disk.flush_all()


@pytest.mark.parametrize(
    ("steps", "left"),
    [
        ("write /old", {"/old": b"old"}),
        ("write /old, flush /old", {"/old": b"new"}),
        ("write /old, flush /", {"/old": b"old"}),
        ("empty /old", {"/old": b"old"}),
        ("write /x", {"/old": b"old"}),
        ("write /x, flush /", {"/old": b"old", "/x": b""}),
        ("mkdir /a, write /a/x, flush /a/x", {"/old": b"old", "/a": None, "/a/x": b"new"}),
        ("write /x, flush /x, rename /x /old", {"/old": b"old", "/x": b"new"}),
        ("write /x, flush /x, rename /x /old, flush /", {"/old": b"new"}),
        ("write /x, rename /x /old, flush /", {"/old": b""}),
        ("write /old, unlink /old", {"/old": b"old"}),
        ("unlink /old, flush /", {}),
        ("link /x /old, unlink /old, write /x", {"/old": b"old"}),
        ("mkdir /a, flush /, remove /a", {"/old": b"old", "/a": None}),
        ("write /x, flush /x, exchange /x /old", {"/old": b"old", "/x": b"new"}),
        ("write /x, flush /x, exchange /x /old, flush /", {"/old": b"new", "/x": b"old"}),
        ("link /x /old, rename /x /old, flush /", {"/old": b"old", "/x": b"old"}),
    ],
)
def test_a_power_loss_keeps_only_flushed_changes(folder: Folder, steps: str, left: dict[str, bytes | None]) -> None:
    folder.do(steps)
    folder.disk.cut_power()
    assert folder.tree() == left


def step(folder: Folder, rng: random.Random) -> str | None:
    """Do something that the kernel would let through. Returns the path if it was a flush."""
    tree = folder.tree()
    files, folders = [path for path in tree if tree[path] is not None], [path for path in tree if tree[path] is None]
    new, verb = f"{rng.choice(['', *folders])}/{rng.choice('abc')}", rng.randrange(9)
    file, old = rng.choice(files or [""]), rng.choice([*tree] or [""])
    is_empty = {path: not any(other.startswith(f"{path}/") for other in tree) for path in (old, new)}
    if verb < 2 and new not in folders:
        folder.write(new, rng.randbytes(rng.randrange(1, 20)), rng.randrange(20))
    elif verb == 2 and file:
        folder.empty(file, rng.randrange(30))
    elif verb == 3 and new not in tree:
        folder.mkdir(new)
    elif verb == 4 and file and new not in tree:
        folder.link(new, file)
    elif verb == 5 and old and is_empty[old]:
        folder.disk.remove(old)
    elif verb in (6, 7) and old and not f"{new}/".startswith(f"{old}/") and is_empty[new]:
        if new not in tree or (new in folders) == (old in folders):
            folder.disk.rename(old, new)
    elif verb == 8:
        folder.flush(path := rng.choice(["/", *tree]))
        return path
    return None


@pytest.mark.parametrize("seed", range(30))
def test_after_a_power_loss_each_file_has_its_last_flushed_contents(folder: Folder, seed: int) -> None:
    rng, flushed = random.Random(seed), {folder.real("/old").stat().st_ino: b"old"}
    with ExitStack() as held:  # An inode that is open does not get another file's number.
        held.enter_context(folder.real("/old").open("rb"))
        for _ in range(40):
            if (path := step(folder, rng)) and folder.real(path).is_file():
                file = held.enter_context(folder.real(path).open("rb"))
                flushed[os.fstat(file.fileno()).st_ino] = file.read()
        last = folder.real(path := rng.choice(["/", *folder.tree()]))
        folder.flush(path)
        if last.is_file():
            flushed[last.stat().st_ino] = last.read_bytes()
        before = last.stat().st_ino, sorted(os.listdir(last)) if last.is_dir() else None
        folder.disk.cut_power()
        assert (last.stat().st_ino, sorted(os.listdir(last)) if last.is_dir() else None) == before
        for path, contents in folder.tree().items():
            assert contents is None or contents == flushed.get(folder.real(path).stat().st_ino, b""), path
    assert not any(folder.removed.iterdir())


def test_a_failed_rename_leaves_the_destination_unchanged(folder: Folder) -> None:
    folder.do("mkdir /a, mkdir /a/b")
    with pytest.raises(OSError, match="Invalid argument"):
        folder.do("rename /a /a/b")
    assert folder.tree() == {"/a": None, "/a/b": None, "/old": b"old"}


def test_truncating_a_large_sparse_file_is_undone_by_a_power_loss(folder: Folder) -> None:
    """Read as zeros they would overflow the log, and the truncation would count as durable."""
    folder.write("/old", b"end", 1 << 28)
    folder.do("flush /old, empty /old")
    assert folder.disk.cut_power() == Loss(writes=1, names=0, torn=0, is_used=True, files=["old (1 truncation)"])
    with folder.opened("/old") as descriptor:
        assert [os.pread(descriptor, 3, offset) for offset in (0, 1 << 28)] == [b"old", b"end"]


@pytest.mark.parametrize(
    ("steps", "states"),
    [
        ("empty /old, write /old", [{"/old": b""}]),
        ("write /x, rename /x /old", [{"/old": b"old"}, {"/old": b"old", "/x": b""}, {"/old": b""}]),
        ("write /x, flush /x, rename /x /old", [{"/old": b"old", "/x": b"new"}, {"/old": b"new"}]),
        ("empty /old, write /old, flush /old", [{"/old": b"new"}]),
    ],
)
def test_a_power_loss_with_torn_writes_leaves_exactly_the_expected_states(
    tmp_path: Path, steps: str, states: list[dict[str, bytes]]
) -> None:
    left = set()
    for seed in range(20):
        (folder := Folder(tmp_path / str(seed))).do(steps)
        folder.disk.cut_power(random.Random(seed))
        left.add(frozenset(folder.tree().items()))
        assert not any(folder.removed.iterdir())
    assert left == {frozenset(state.items()) for state in states}


def test_a_power_loss_reports_the_files_that_lost_changes(folder: Folder) -> None:
    folder.do("mkdir /a, flush /, write /a/x, write /a/x, write /old, unlink /old")
    assert folder.disk.cut_power().files == ["a/x (2 writes, 1 creation)", "old (1 write, 1 removal)"]
    folder.disk.set_faults(Faults())
    folder.do(", ".join(f"write /\udcff{number}" for number in range(12)))
    assert folder.disk.cut_power().files[-2:] == ["\\udcff7 (1 write, 1 creation)", "2 more"]


def test_a_write_interrupted_by_a_power_loss_is_cut_at_a_sector_boundary(folder: Folder) -> None:
    folder.write("/old", b"x" * 1000, 3)
    assert folder.disk.cut_power(random.Random(0)).torn == 1
    assert folder.tree() == {"/old": b"old" + b"x" * 509}


@pytest.mark.parametrize(
    ("faults", "steps", "number"),
    [
        (Faults(full=True), "write /old", errno.ENOSPC),
        (Faults(full=True), "mkdir /a", errno.ENOSPC),
        (Faults(full=True), "empty /old, rename /old /x, flush /x, unlink /x", None),
        (Faults(io_error=True), "write /old", errno.EIO),
        (Faults(io_error=True), "flush /old", errno.EIO),
        (Faults(io_error=True), "rename /old /x", errno.EIO),
        (Faults(io_error=True), "unlink /old", None),
    ],
)
def test_each_disk_fault_fails_the_expected_operations_with_its_errno(
    folder: Folder, faults: Faults, steps: str, number: int | None
) -> None:
    folder.disk.set_faults(faults)
    if number is None:
        folder.do(steps)
    else:
        with pytest.raises(OSError, match=os.strerror(number)):
            folder.do(steps)
        assert folder.tree() == {"/old": b"old"}
    assert folder.disk.effects == (number is not None)


@pytest.mark.parametrize(
    ("end", "is_flushed"), [(Disk.cut_power, False), (lambda disk: disk.set_faults(Faults()), True)]
)
def test_a_slow_flush_makes_data_durable_only_if_the_flush_completes_successfully(
    folder: Folder, end: Callable[[Disk], None], is_flushed: bool
) -> None:
    folder.write("/old")
    folder.disk.set_faults(Faults(fsync_delay_s=200.0))
    with ThreadPoolExecutor(1) as thread:
        flush = thread.submit(folder.flush, "/old")
        while not folder.disk.effects:
            assert not flush.done()
        end(folder.disk)
        assert (flush.exception() is None) == is_flushed
    folder.disk.cut_power()
    assert folder.tree() == {"/old": b"new" if is_flushed else b"old"}


def test_writes_to_a_descriptor_opened_before_a_power_loss_are_dropped(folder: Folder) -> None:
    with folder.opened("/old") as descriptor:
        folder.disk.cut_power()
        folder.disk.set_faults(Faults())
        folder.disk.write(descriptor, b"late", 0)
    assert folder.tree() == {"/old": b"old"}
