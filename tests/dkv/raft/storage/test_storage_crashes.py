"""The log file under kill -9 and on full disks, with real processes and, where root allows it, a real small disk."""

import json
import os
import random
import shutil
import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest

from dkv.errors import StartupError
from dkv.raft.storage.data_directory import DiskFull
from dkv.raft.storage.storage import Storage
from tests.sim.images import contents_of
from tests.sim.old_log import OldStorage

CHILD_TIMEOUT_S = 60

WRITER = """
import random, sys
from pathlib import Path
from dkv.raft.contracts import Entry
from dkv.raft.storage.storage import Storage

rng = random.Random(int(sys.argv[2]))
storage = Storage(Path(sys.argv[1]))
if not storage.groups:
    storage.found_group(1, ["a.00000001"])
log = storage.group(1)
loaded = log.load()
terms = {entry.index: entry.term for entry in loaded.entries}
first, last, committed, term = loaded.entries[0].index, loaded.entries[-1].index, loaded.commit_index, loaded.term
print("ready", flush=True)
while True:
    term += 1
    log.set_hard_state(term, "a.00000001")
    if last > committed + 2:
        last = rng.randrange(max(committed, first + 1), last)
        log.truncate_from(last + 1)
    for _ in range(rng.randrange(1, 30)):
        last += 1
        terms[last] = term
        log.append(Entry(b"\\x00%d@%d" % (last, term) + bytes(rng.randrange(4000)), last, term))
    committed = rng.randrange(committed, last + 1)
    log.set_commit_index(committed)
    if last - first > 200:
        first = last - 50
        log.trim_to(first, ["a.00000001"])
    storage.commit()
    print(term, committed, terms[committed], flush=True)
"""


def start_writer(directory, seed):
    command = [sys.executable, "-c", WRITER, str(directory), str(seed)]
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True)


def printed_before_the_kill(directory, seed, commits):
    """Run a writer, kill it after it printed ``commits`` lines → all that it printed, as (term, index, term there)."""
    writer = start_writer(directory, seed)
    with writer.stdout:
        assert writer.stdout.readline() == "ready\n"
        lines = [writer.stdout.readline() for _ in range(commits)]
        writer.send_signal(signal.SIGKILL)
        lines.extend(writer.stdout.readlines())
    assert writer.wait(CHILD_TIMEOUT_S) == -signal.SIGKILL
    return [tuple(map(int, line.split())) for line in lines if line.endswith("\n")]


@pytest.mark.slow
def test_kill_9_loses_nothing_that_was_committed(tmp_path, open_storage):
    with open_storage(tmp_path):
        pass
    rng = random.Random(7)
    for round_ in range(6):
        printed = printed_before_the_kill(tmp_path, round_, commits=rng.randrange(1, 150))
        with open_storage(tmp_path) as storage:
            loaded = storage.group(1).load()
        entries = {entry.index: entry for entry in loaded.entries}
        first_index, last_index = loaded.entries[0].index, loaded.entries[-1].index
        assert loaded.term >= printed[-1][0]
        assert loaded.commit_index >= printed[-1][1]
        assert last_index >= printed[-1][1]
        for _, index, term in printed:
            assert index < first_index or entries[index].term == term
        for entry in loaded.entries[2:]:
            assert entry.command.startswith(b"\x00%d@%d" % (entry.index, entry.term))


FILE_SIZE_LIMIT = """
import json, os, resource, sys
from pathlib import Path
from dkv.raft.contracts import DiskFull, Entry
from dkv.raft.storage.storage import Storage

storage = Storage(Path(sys.argv[1]))
storage.write_identity(b"n1")
storage.found_group(1, ["a.00000001"])
log = storage.group(1)

def write(index):
    log.append(Entry(b"\\x00%d" % index + bytes(3000), index, 1))
    log.set_hard_state(index, None)
    storage.commit()

for index in range(2, 10):
    write(index)
limit = 5000
soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
resource.setrlimit(resource.RLIMIT_FSIZE, (limit, hard))
refused = []
for index in range(10, 20):
    try:
        write(index)
    except DiskFull:
        refused.append(index)
resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
entries = storage.commit()
json.dump({"refused": refused, "entries": entries, "left": os.listdir(sys.argv[1])}, sys.stdout)
sys.stdout.flush()
os._exit(0)
"""


def test_hitting_the_file_size_limit_is_handled_like_a_full_disk(tmp_path, open_storage):
    command = [sys.executable, "-c", FILE_SIZE_LIMIT, str(tmp_path)]
    child = subprocess.run(command, capture_output=True, text=True, timeout=CHILD_TIMEOUT_S, check=False)
    assert child.returncode == 0, child.stderr
    report = json.loads(child.stdout)
    assert report["refused"][-1] == 19
    assert report["entries"] == len(report["refused"]) > 5
    assert set(report["left"]) == {"lock", "log.db", "journal", "segment-2"}
    with open_storage(tmp_path) as storage:
        loaded = storage.group(1).load()
    assert [entry.index for entry in loaded.entries] == list(range(20))
    assert loaded.term == 19


@contextmanager
def small_disk(directory, size_bytes):
    """A file system of its own; skips where it may not be mounted."""
    directory.mkdir()
    mount = shutil.which("mount")
    if mount is None or os.geteuid() != 0:
        pytest.skip("a small disk is mounted by root only")
    options = ["-t", "tmpfs", "-o", f"size={size_bytes}", "dkv-test", str(directory)]
    mounted = subprocess.run([mount, *options], capture_output=True, text=True, check=False)
    if mounted.returncode:
        pytest.skip(f"a small disk cannot be mounted here: {mounted.stderr.strip()}")
    try:
        yield directory
    finally:
        subprocess.run(["umount", str(directory)], check=True)


def fill(path, leave_bytes):
    """Occupy the disk of ``path`` but for ``leave_bytes``."""
    disk = os.statvfs(path.parent)
    path.write_bytes(bytes(disk.f_bavail * disk.f_frsize - leave_bytes))


@pytest.mark.root
def test_a_commit_that_failed_on_a_full_disk_succeeds_once_space_is_freed(tmp_path, open_storage, make_entry):
    with small_disk(tmp_path / "disk", 4 * 1024 * 1024) as disk:
        with open_storage(disk) as storage:
            storage.found_group(1, ["a.00000001"])
            storage.found_group(2, ["a.00000001"])
            one, two = storage.group(1), storage.group(2)
            for index in range(2, 10):
                one.append(make_entry(index, size_bytes=3000))
                storage.commit()
            fill(disk / "filler", 64 * 1024)
            assert storage.free_bytes() < storage.reserve_bytes
            one.truncate_from(9)
            refusals = 0
            for index in range(9, 60):
                one.append(make_entry(index, term=2, size_bytes=30_000))
                two.set_hard_state(index, "a.00000001")
                try:
                    storage.commit()
                except DiskFull:
                    refusals += 1
            assert refusals > 10
            with pytest.raises(DiskFull, match="make room"):
                storage.write_identity(bytes(100_000))
            (disk / "filler").unlink()
            assert storage.free_bytes() > storage.reserve_bytes
            assert storage.commit() == refusals
            one.append(make_entry(60, term=2))
            storage.commit()
        with open_storage(disk) as storage:
            loaded = storage.group(1).load()
            assert storage.group(2).load().term == 59
            assert storage.identity == b"n1"
    assert [(entry.index, entry.term) for entry in loaded.entries[2:]] == [
        *((index, 1) for index in range(2, 9)),
        *((index, 2) for index in range(9, 61)),
    ]


@pytest.mark.root
def test_commits_succeed_on_a_full_disk_while_the_preallocated_journal_has_space(tmp_path, open_storage, make_entry):
    with small_disk(tmp_path / "disk", 4 * 1024 * 1024) as disk:
        with open_storage(disk) as storage:
            storage.found_group(1, ["a.00000001"])
            fill(disk / "filler", 0)
            refused = []
            for index in range(2, 300):
                storage.group(1).append(make_entry(index, size_bytes=3000))
                try:
                    storage.commit()
                except DiskFull:
                    refused.append(index)
            assert refused == list(range(256, 300))
            shutil.copytree(disk, tmp_path / "image", ignore=shutil.ignore_patterns("filler"))
            (disk / "filler").unlink()
            assert storage.commit() == len(refused)
        for directory, last_index in ((tmp_path / "image", 255), (disk, 299)):
            with open_storage(directory) as storage:
                assert storage.group(1).load().entries[-1].index == last_index


@pytest.mark.root
def test_a_log_conversion_without_free_space_is_refused_and_changes_nothing(tmp_path, open_storage, make_entry):
    old = OldStorage(tmp_path / "old")
    old.write_identity(b"n1")
    old.found_group(1, ["a.00000001"])
    old.group(1).append(make_entry(2, size_bytes=500_000))
    old.commit()
    before = contents_of(tmp_path / "old")
    old.close()
    with small_disk(tmp_path / "disk", 6 * 1024 * 1024) as disk:
        (disk / "n1").mkdir()
        for name, data in before.items():
            (disk / "n1" / name).write_bytes(data)
        for room_kib in (0, 256, 1024, 2800):  # For nothing; the marker; the segment too; the journal too.
            fill(disk / "filler", room_kib * 1024)
            with pytest.raises(StartupError, match="no room on the disk"):
                Storage(disk / "n1")
            assert contents_of(disk / "n1") | {"lock": b""} == before | {"lock": b""}
            (disk / "filler").unlink()
        with open_storage(disk / "n1") as storage:
            assert storage.entries(1)[-1] == make_entry(2, size_bytes=500_000)
