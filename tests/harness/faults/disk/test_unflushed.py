"""What a flush keeps and a power loss takes, as tables and as properties of seeded histories."""

import random

import pytest
from dkv_harness.faults.disk.unflushed import ENTRY_BYTES, SECTOR_BYTES, NameChange, Unflushed, Write

ROOT, A, B, X, Y = range(1, 6)
"""Inodes: of the data directory, of two folders and of two files."""


def change(old: str | None, new: str | None, *inodes: int) -> NameChange:
    return NameChange(old, new, frozenset(inodes))


CHANGES = {
    "mkdir a": change(None, "/a", ROOT, A),
    "mkdir ab": change(None, "/ab", ROOT, B),
    "create a/x": change(None, "/a/x", A, X),
    "create a/y": change(None, "/a/y", A, Y),
    "create ab/y": change(None, "/ab/y", B, Y),
    "create b/y": change(None, "/b/y", A, Y),
    "remove a/x": change("/a/x", None, A),
    "move a/x ab/x": change("/a/x", "/ab/x", A, B, X),
    "move a b": change("/a", "/b", ROOT, A),
}


@pytest.mark.parametrize(
    ("done", "flushed", "lost"),
    [
        ("create a/x", ROOT, "create a/x"),
        ("create a/x", A, ""),
        ("create a/x, create a/y", X, "create a/y"),
        ("mkdir a, mkdir ab, create a/x", X, "mkdir ab"),
        ("mkdir a, create a/x, create ab/y", ROOT, "create ab/y, create a/x"),
        ("create a/x, create ab/y", B, "create a/x"),
        ("remove a/x", X, "remove a/x"),
        ("remove a/x", A, ""),
        ("create a/x, create a/y, move a/x ab/x", B, "create a/y"),
        ("move a/x ab/x", Y, "move a/x ab/x"),
        ("create a/x, move a b, create b/y", Y, ""),
    ],
)
def test_a_flush_makes_only_the_directory_changes_related_to_the_flushed_file_durable(
    done: str, flushed: int, lost: str
) -> None:
    log = Unflushed()
    for name in done.split(", "):
        log.named(CHANGES[name])
    log.flush(flushed)
    assert log.lose().names == [CHANGES[name] for name in lost.split(", ") if name]


def test_flushing_a_file_makes_the_rename_of_its_parent_folder_durable() -> None:
    log = Unflushed()
    for name in ("move a b", "create b/y"):
        log.named(CHANGES[name])
    log.flush(X, "/b/x")
    assert log.lose().names == [CHANGES["create b/y"]]


@pytest.mark.parametrize(("flushed", "lost"), [(X, [Y]), (Y, [X, X]), (A, [X, X, Y])])
def test_a_flush_makes_only_the_flushed_files_writes_durable(flushed: int, lost: list[int]) -> None:
    log = Unflushed()
    for inode in (X, Y, X):
        log.wrote(Write(inode, 0))
    log.flush(flushed)
    assert [write.inode for write in log.lose().writes] == lost
    assert not log.lose().writes, "what a power loss leaves is durable"


@pytest.mark.parametrize(
    ("written", "tears"),
    [(range(512), []), (range(513), [512]), (range(511, 513), [512]), (range(512, 1600), [1024, 1536]), (range(0), [])],
)
def test_a_write_can_tear_only_at_sector_boundaries(written: range, tears: list[int]) -> None:
    assert list(Write(X, 0, written=written).tears) == tears


def test_the_oldest_unflushed_changes_become_durable_when_a_limit_is_exceeded() -> None:
    log = Unflushed(bytes_max=4 * ENTRY_BYTES, files_max=2, names_max=1)
    assert [log.wrote(Write(inode, 0)).files for inode in (X, Y, A)] == [[], [], [X]]
    assert log.wrote(Write(A, 0, ((0, bytes(ENTRY_BYTES + 1)),))).files == [Y]
    assert [log.named(CHANGES[name]).names for name in ("mkdir a", "mkdir ab")] == [[], [CHANGES["mkdir a"]]]


@pytest.mark.parametrize(("until_s", "files", "lost_s"), [(0, [], [1, 2, 3]), (2.5, [Y], [3]), (4, [X, Y], [])])
def test_unflushed_changes_become_durable_once_they_are_old_enough(
    until_s: float, files: list[int], lost_s: list[int]
) -> None:
    log = Unflushed()
    for at_s, inode in enumerate((X, Y, X), 1):
        log.wrote(Write(inode, 0, at_s=at_s))
        log.named(NameChange(None, f"/{at_s}", frozenset(), at_s=at_s))
    assert log.age(until_s).files == files
    lost = log.lose()
    assert sorted(write.at_s for write in lost.writes) == sorted(name.at_s for name in lost.names) == lost_s


def put(file: bytearray, offset: int, data: bytes) -> None:
    file.extend(bytes(max(0, offset - len(file))))
    file[offset : offset + len(data)] = data


def resize(file: bytearray, size_bytes: int) -> None:
    file[:] = file[:size_bytes].ljust(size_bytes, b"\0")


def history(rng: random.Random, log: Unflushed, file: bytearray) -> tuple[bytes, set[bytes]]:
    """Returns the contents at the last flush, and all that a torn write or a lone truncation gives since then."""
    flushed, torn = bytes(file), set[bytes]()
    truncated = set[bytes]()
    for _ in range(rng.randrange(1, 12)):
        offset, data, draw = rng.randrange(3000), rng.randbytes(rng.randrange(1, 1500)), rng.random()
        if draw < 0.15:
            log.flush(X)
            flushed, torn, truncated = bytes(file), set(), set()
            continue
        torn |= truncated
        if draw < 0.3:
            log.wrote(Write(X, len(file), ((offset, bytes(file[offset:])),) if offset < len(file) else ()))
            resize(file, offset)
            truncated = {bytes(file)}
        else:
            old = ((offset, bytes(file[offset : offset + len(data)])),) if offset < len(file) else ()
            log.wrote(Write(X, len(file), old, range(offset, offset + len(data))))
            for count in (count for count in range(1, len(data)) if (offset + count) % SECTOR_BYTES == 0):
                put(part := bytearray(file), offset, data[:count])
                torn.add(bytes(part))
            put(file, offset, data)
    return flushed, torn


@pytest.mark.parametrize("is_torn", [False, True])
def test_after_a_power_loss_a_file_has_its_flushed_contents_or_a_torn_write(is_torn: bool) -> None:
    for seed in range(200):
        rng, log = random.Random(seed), Unflushed()
        file = bytearray(rng.randbytes(rng.randrange(2000)))
        flushed, torn = history(rng, log, file)
        lost = log.lose(rng if is_torn else None)
        for write in lost.writes:
            resize(file, write.old_size_bytes)
            for offset, data in write.old:
                put(file, offset, data)
        assert lost.torn == (is_torn and bool(torn)), seed
        assert bytes(file) in (torn if lost.torn else {flushed}), seed
