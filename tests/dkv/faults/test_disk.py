"""The faulty disk beneath ordinary files: a table of faults, and what a power loss leaves of names and bytes."""

import errno
from contextlib import nullcontext
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from dkv.faults.disk import SECTOR_BYTES, DiskState, Renames, Unflushed

HEALTHY = {"full": False, "io_error": False, "fsync_delay_s": 0.0, "volatile": False, "torn": False, "free_bytes": None}


@pytest.mark.parametrize(
    ("document", "complaint"),
    [
        ({"fulll": True}, "fulll.*a disk fault are: full, io_error, fsync_delay_s, volatile, torn"),
        ({"full": 1}, r"Expected `bool`.*\$.full"),
        ({"fsync_delay_s": -1}, r">= 0.*fsync_delay_s"),
        ({"fsync_delay_s": 61}, r"<= 60.*fsync_delay_s"),
        ({"fsync_delay_s": float("nan")}, "fsync_delay_s"),
        ({"fsync_delay_s": "1"}, "fsync_delay_s"),
        ({"torn": True}, 'requires "volatile"'),
    ],
)
def test_invalid_disk_fault_settings_are_refused_and_change_nothing(faults, document, complaint):
    faults.disk.set({"full": True})
    with pytest.raises(ValueError, match=complaint):
        faults.disk.set(document)
    assert faults.disk.status() == {**HEALTHY, "full": True}


def test_new_disk_fault_settings_replace_all_previous_settings(faults):
    assert faults.disk.status() == HEALTHY
    faults.disk.set({"volatile": True, "torn": True, "fsync_delay_s": 1})
    assert faults.disk.status() == {**HEALTHY, "volatile": True, "torn": True, "fsync_delay_s": 1.0}
    faults.disk.set({"io_error": True})
    assert faults.disk.status() == {**HEALTHY, "io_error": True}
    faults.disk.heal()
    assert faults.disk.status() == HEALTHY
    assert DiskState() == faults.disk.state


def test_operations_refused_by_a_disk_fault_are_counted_until_it_is_healed(faults):
    faults.disk.set({"full": True})
    faults.disk.before_sync()
    assert faults.disk.effects == 0
    with pytest.raises(OSError, match="No space"):
        faults.disk.check_write()
    assert faults.disk.effects == 1
    faults.disk.heal()
    assert faults.disk.effects == 0


# ---- which operation meets which fault


def operations(files, directory):
    """Name → the operation, each on files of its own."""
    for name in ("written", "synced", "renamed", "deleted", "read"):
        new = files.create(directory / name)
        new.write(b"content")
        new.close()
    open_for_writing, open_for_sync = files.create(directory / "written"), files.create(directory / "synced")
    return {
        "create": lambda: files.create(directory / "created").close(),
        "write": lambda: open_for_writing.write(b"more"),
        "sync": open_for_sync.sync,
        "rename": lambda: files.rename(directory / "renamed", directory / "renamed to"),
        "fsync_directory": lambda: files.fsync_directory(directory),
        "unlink": lambda: files.unlink(directory / "deleted"),
        "names": lambda: files.names(directory),
        "open": lambda: files.open(directory / "read").close(),
    }, (open_for_writing, open_for_sync)


@pytest.mark.parametrize("volatile", [False, True])
@pytest.mark.parametrize(
    ("fault", "number", "refused"),
    [
        ("full", errno.ENOSPC, {"write"}),
        ("io_error", errno.EIO, {"create", "write", "sync", "rename", "fsync_directory"}),
    ],
)
def test_each_disk_fault_fails_exactly_the_expected_file_operations(faults, tmp_path, fault, number, refused, volatile):
    verbs, opened = operations(faults.disk.files, tmp_path)
    faults.disk.set({fault: True, "volatile": volatile})
    for name, operation in verbs.items():
        expected = pytest.raises(OSError) if name in refused else nullcontext()
        with expected as met:
            operation()
        assert met is None or met.value.errno == number
    faults.disk.heal()
    for name in refused:
        verbs[name]()
    for file in opened:
        file.close()


def test_the_reported_free_space_reflects_injected_disk_space_faults(faults, tmp_path):
    assert faults.disk.files.free_bytes(tmp_path) > 0
    faults.disk.set({"full": True})
    assert faults.disk.files.free_bytes(tmp_path) == 0
    faults.disk.set({"free_bytes": 4096})
    assert faults.disk.files.free_bytes(tmp_path) == 4096


def test_a_slow_disk_delays_every_fsync(faults, tmp_path):
    faults.disk.set({"fsync_delay_s": 0.25})
    write(faults.disk.files, tmp_path / "file", b"content")
    faults.disk.files.fsync_directory(tmp_path)
    assert faults.slept == [0.25, 0.25]
    assert faults.points.hits()["fsync"] == 2


# ---- power loss


def write(files, path, content, *, sync=True):
    file = files.create(path)
    file.write(content)
    if sync:
        file.sync()
    file.close()


def contents(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def read(files, path):
    file = files.open(path)
    try:
        assert file.read_at(0, 1 << 20) == file.read_at(0, file.size_bytes)
        return file.read_at(0, file.size_bytes)
    finally:
        file.close()


def test_unflushed_data_is_readable_but_lost_at_a_power_loss(faults, tmp_path, after_power_loss):
    files = faults.disk.files
    faults.disk.set({"volatile": True})
    write(files, tmp_path / "flushed", b"content")
    write(files, tmp_path / "lost", b"content", sync=False)
    assert read(files, tmp_path / "lost") == b"content"
    assert contents(after_power_loss(tmp_path)) == {"flushed": b"content", "lost": b""}
    faults.disk.heal()
    assert contents(after_power_loss(tmp_path)) == {"flushed": b"content", "lost": b"content"}


def test_a_rename_is_lost_until_its_directory_is_flushed(faults, tmp_path, after_power_loss):
    """A newcomer whose peers' addresses were renamed into place without that had an identity after a power cut, and
    nobody to talk to."""
    files = faults.disk.files
    write(files, tmp_path / "file", b"old")
    faults.disk.set({"volatile": True})
    write(files, tmp_path / "part", b"new")
    files.rename(tmp_path / "part", tmp_path / "file")
    assert files.names(tmp_path) == ["file"]
    assert read(files, tmp_path / "file") == b"new"
    with pytest.raises(FileNotFoundError):
        files.open(tmp_path / "part")
    assert contents(after_power_loss(tmp_path)) == {"file": b"old", "part": b"new"}
    files.fsync_directory(tmp_path)
    assert contents(after_power_loss(tmp_path)) == {"file": b"new"}


def test_a_renamed_but_unflushed_file_is_empty_after_a_power_loss(faults, tmp_path, after_power_loss):
    """The classic: written, renamed, directory flushed, file not."""
    files = faults.disk.files
    faults.disk.set({"volatile": True})
    write(files, tmp_path / "part", b"content", sync=False)
    files.rename(tmp_path / "part", tmp_path / "file")
    files.fsync_directory(tmp_path)
    assert read(files, tmp_path / "file") == b"content"
    assert contents(after_power_loss(tmp_path)) == {"file": b""}


def test_flushing_the_faulty_disk_persists_all_pending_writes_and_renames(faults, tmp_path):
    files = faults.disk.files
    faults.disk.set({"volatile": True, "torn": True})
    write(files, tmp_path / "part", b"content" * 1000, sync=False)
    files.rename(tmp_path / "part", tmp_path / "file")
    faults.disk.flush()
    assert contents(tmp_path) == {"file": b"content" * 1000}
    assert faults.disk.open_files == set()


def test_file_names_can_be_reused_while_the_disk_keeps_unflushed_changes_in_memory(faults, tmp_path):
    files = faults.disk.files
    faults.disk.set({"volatile": True})
    for content in (b"one", b"two", b"three"):
        write(files, tmp_path / "part", content, sync=False)
        files.rename(tmp_path / "part", tmp_path / "file")
    assert read(files, tmp_path / "file") == b"three"
    files.unlink(tmp_path / "file")
    assert files.names(tmp_path) == []
    with pytest.raises(FileNotFoundError):
        files.unlink(tmp_path / "file")
    faults.disk.heal()
    assert contents(tmp_path) == {}
    assert faults.disk.open_files == set()


def test_an_open_file_stays_readable_after_it_is_unlinked(faults, tmp_path):
    files = faults.disk.files
    faults.disk.set({"volatile": True})
    write(files, tmp_path / "file", b"content")
    file = files.open(tmp_path / "file")
    files.unlink(tmp_path / "file")
    assert file.read_at(2, 3) == b"nte"
    file.close()


def test_a_kill_at_an_fsync_happens_before_the_data_is_flushed(faults, tmp_path, after_power_loss, PowerLoss):
    faults.disk.set({"volatile": True})
    faults.points.arm({"fsync": {"kill_at": 2}})
    write(faults.disk.files, tmp_path / "first", b"content")
    with pytest.raises(PowerLoss):
        write(faults.disk.files, tmp_path / "second", b"content")
    assert contents(after_power_loss(tmp_path)) == {"first": b"content", "second": b""}
    faults.disk.heal()


def test_a_torn_write_leaves_a_prefix_that_ends_inside_a_sector(faults, tmp_path, after_power_loss):
    faults.disk.set({"volatile": True, "torn": True})
    lengths = set()
    for number in range(20):
        content = bytes([number + 1]) * 8192
        write(faults.disk.files, tmp_path / str(number), content, sync=False)
        left = contents(after_power_loss(tmp_path))[str(number)]
        assert content.startswith(left)
        assert 0 < len(left) < 8192
        assert len(left) % SECTOR_BYTES
        lengths.add(len(left))
    assert len(lengths) > 10
    faults.disk.heal()


@settings(max_examples=30, derandomize=True, deadline=None, suppress_health_check=list(HealthCheck))
@given(writes=st.lists(st.tuples(st.binary(min_size=1, max_size=3000), st.booleans()), max_size=12))
def test_torn_writes_never_damage_flushed_data(writes, faults, tmp_path_factory):
    directory = tmp_path_factory.mktemp("torn")
    faults.disk.set({"volatile": True, "torn": True})
    file = faults.disk.files.create(directory / "file")
    written = flushed = b""
    for content, sync in writes:
        file.write(content)
        written += content
        if sync:
            file.sync()
            flushed = written
        left = (directory / "file").read_bytes()
        assert left.startswith(flushed)
        assert all(byte in (0, whole) for byte, whole in zip(left, written, strict=False))
        assert read(faults.disk.files, directory / "file") == written
    file.close()
    faults.disk.heal()
    assert (directory / "file").read_bytes() == written


# Pending renames: seen by the program, unknown to the disk, done in order.


D, E = Path("/d"), Path("/e")


def test_a_pending_rename_is_visible_before_it_is_done_on_disk():
    renames = Renames()
    renames.add(D / "part", D / "file")
    assert renames.on_disk(D / "file") == D / "part"
    assert renames.on_disk(D / "part") is None
    assert renames.on_disk(D / "other") == D / "other"
    assert renames.seen(D, ["part", "other"]) == ["file", "other"]
    assert renames.seen(E, ["part"]) == ["part"]
    assert renames.directories() == [D]
    assert renames.take_into(E) == []
    assert renames.take_into(D) == [(D / "part", D / "file")]
    assert renames.on_disk(D / "part") == D / "part"
    assert renames.directories() == []


def test_chained_pending_renames_are_resolved_and_executed_in_order():
    renames = Renames()
    renames.add(D / "a", D / "b")
    renames.add(D / "x", D / "y")
    renames.add(D / "b", D / "c")
    assert renames.on_disk(D / "c") == D / "a"
    assert renames.on_disk(D / "b") is None
    assert renames.seen(D, ["a", "x"]) == ["c", "y"]
    assert renames.take_of(D / "c") == [(D / "a", D / "b"), (D / "b", D / "c")]
    assert renames.take_into(D) == [(D / "x", D / "y")]


def test_a_second_pending_rename_to_the_same_name_replaces_the_first():
    renames = Renames()
    renames.add(D / "old", D / "kept")
    renames.add(D / "new", D / "kept")
    assert renames.on_disk(D / "kept") == D / "new"
    assert renames.take_of(D / "new") == [(D / "old", D / "kept"), (D / "new", D / "kept")]


# Unflushed writes: a program sees all of them, the disk none, and afterwards both the same.


class Twin:
    """A file as plain bytes."""

    def __init__(self, content):
        self.content = bytearray(content)

    def write(self, offset, data):
        self.content.extend(bytes(max(0, offset - len(self.content))))
        self.content[offset : offset + len(data)] = data

    def read(self, offset, size_bytes):
        return bytes(self.content[offset : offset + size_bytes])


@pytest.mark.parametrize(
    ("changes", "seen"),
    [
        ([], b"abcdef"),
        ([("write", 2, b"XY")], b"abXYef"),
        ([("write", 5, b"XY")], b"abcdeXY"),
        ([("write", 8, b"X")], b"abcdef\0\0X"),
        ([("write", 0, b"XXX"), ("write", 1, b"y")], b"XyXdef"),
    ],
)
def test_reads_see_unflushed_writes_while_the_disk_stays_unchanged(changes, seen):
    disk = Twin(b"abcdef")
    unflushed = Unflushed(6)
    for verb, *arguments in changes:
        getattr(unflushed, verb)(*arguments)
    assert unflushed.read(0, 100, disk.read) == seen
    assert unflushed.size_bytes == len(seen)
    assert bytes(disk.content) == b"abcdef"
    unflushed.replay(disk.write)
    assert bytes(disk.content) == seen


CHANGES = st.tuples(st.integers(0, 60), st.binary(min_size=1, max_size=30), st.integers(0, 30))


@settings(max_examples=150, derandomize=True, deadline=None)
@given(base=st.binary(max_size=40), changes=st.lists(CHANGES, max_size=12), read=st.tuples(*[st.integers(0, 80)] * 2))
def test_torn_writes_on_disk_are_hidden_from_reads_and_repaired_by_the_flush(base, changes, read):
    disk, twin, unflushed = Twin(base), Twin(base), Unflushed(len(base))
    for offset, data, torn_bytes in changes:
        twin.write(offset, data)
        unflushed.write(offset, data)
        disk.write(offset, data[:torn_bytes])
        assert unflushed.read(*read, disk.read) == twin.read(*read)
        assert unflushed.size_bytes == len(twin.content)
    unflushed.replay(disk.write)
    assert disk.content == twin.content
