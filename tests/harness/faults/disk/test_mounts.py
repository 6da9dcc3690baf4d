"""Real programs on a mounted disk; what is left of it after a kill; what is told where it cannot be had."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from dataclasses import asdict
from pathlib import Path

import psutil
import pytest
from dkv_harness.faults.disk import mounts
from dkv_harness.faults.disk.mounts import Mount
from dkv_harness.faults.disk.operations import Faults

from tests.harness.faults.disk import random_calls

pytestmark = [pytest.mark.slow, pytest.mark.root]

PATIENCE_S = 60.0


@pytest.fixture(autouse=True)
def _with_disks() -> None:
    if reason := mounts.obstacle():
        pytest.skip(f"no disk faults from outside here: {reason}")


@pytest.fixture
def mount(tmp_path: Path) -> Iterator[Mount]:
    with closing(Mount(tmp_path / "data")) as made:
        yield made


def run(mount: Mount, tmp_path: Path, program: str) -> str:
    start = f"import mmap, os; os.chdir({str(tmp_path / 'data')!r})\n"
    done = subprocess.run([*mount.entry, sys.executable, "-c", start + program], capture_output=True, text=True)
    return done.stdout + done.stderr


WAYS = """
def written(name, flags=0):
    descriptor = os.open(name, os.O_RDWR | os.O_CREAT | flags)
    os.write(descriptor, b"one")
    return descriptor

written("unflushed")
written("by O_DSYNC", os.O_DSYNC)
os.fdatasync(written("appended"))
written("appended", os.O_APPEND)
for name in ("mapped", "mapped and flushed"):
    os.fsync(descriptor := written(name))
    (memory := mmap.mmap(descriptor, 3))[:] = b"two"
memory.flush()
os.mkdir("folder")
descriptor = written("folder/open")
os.unlink("folder/open")
assert (os.listdir("folder"), os.fstat(descriptor).st_size, os.pread(descriptor, 9, 0)) == ([], 3, b"one")
os.posix_fallocate(descriptor, 0, 1 << 20)
os.symlink("appended", "link")
os.utime("link")
print(open("link").read())
"""
CONTENTS = "print(sorted((name, open(name).read()) for name in os.listdir()))"


def test_only_data_flushed_by_one_of_the_sync_methods_survives_a_power_loss(mount: Mount, tmp_path: Path) -> None:
    assert run(mount, tmp_path, WAYS) == "oneone\n"
    mount.cut_power()
    mount.set_faults({})
    left = [("appended", "one"), ("by O_DSYNC", "one"), ("mapped", "one"), ("mapped and flushed", "two")]
    assert run(mount, tmp_path, CONTENTS) == f"{left}\n"


ASYNCHRONOUS = """
import ctypes, platform, struct
setup, submit, wait = {"x86_64": (206, 209, 208), "aarch64": (0, 2, 4)}[platform.machine()]
call, context, page, event = ctypes.CDLL(None).syscall, ctypes.c_ulong(), mmap.mmap(-1, 4096), (ctypes.c_int64 * 4)()
assert call(setup, 1, ctypes.byref(context)) == 0
page[:3] = b"new"
for name, flags in (("durable", os.O_DSYNC), ("not", 0)):
    os.write(file := os.open(name, os.O_RDWR | os.O_CREAT), b"old".ljust(4096))
    os.fsync(file)
    fields = 1, os.open(name, os.O_RDWR | os.O_DIRECT | flags), ctypes.addressof(ctypes.c_char.from_buffer(page)), 4096
    write = ctypes.create_string_buffer(struct.pack("16xH2xIQQ24x", *fields))
    assert call(submit, context, 1, ctypes.byref(ctypes.pointer(write))) == 1
    assert call(wait, context, 1, 1, event, None) == 1 and event[2] == 4096
"""


def test_an_asynchronous_write_with_o_dsync_survives_a_power_loss(mount: Mount, tmp_path: Path) -> None:
    assert run(mount, tmp_path, ASYNCHRONOUS) == ""
    mount.cut_power()
    assert [(tmp_path / "data" / name).read_bytes()[:3] for name in ("durable", "not")] == [b"new", b"old"]


def test_without_faults_the_mounted_disk_behaves_like_a_real_folder(mount: Mount, tmp_path: Path) -> None:
    (tmp_path / "real").mkdir()
    command = [*mount.entry, sys.executable, random_calls.__file__, str(tmp_path / "data"), str(tmp_path / "real")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=4 * PATIENCE_S)
    assert (done.stderr, done.stdout) == ("", f"{random_calls.THREADS * random_calls.CALLS} calls agree\n")
    mount.cut_power()
    assert not mount.failure


@pytest.mark.parametrize(("faults", "told"), [(Faults(full=True), "No space"), (Faults(io_error=True), "Input/output")])
def test_a_program_on_the_mounted_disk_gets_the_injected_error(
    mount: Mount, tmp_path: Path, faults: Faults, told: str
) -> None:
    mount.set_faults(asdict(faults))
    assert told in run(mount, tmp_path, "open('x', 'w')")
    assert mount.effects() == 1


def test_a_program_started_in_the_mount_namespace_keeps_its_working_directory(mount: Mount) -> None:
    assert subprocess.check_output([*mount.entry, "pwd", "-P"], text=True) == f"{os.getcwd()}\n"


TESTBED = """
import subprocess, sys
from pathlib import Path
from dkv_harness.faults.disk.mounts import Mount

mount = Mount(Path(sys.argv[1]))
subprocess.Popen([*mount.entry, "setsid", "sh", "-c", 'exec 3> "$0/x"; echo runs; exec sleep 200', sys.argv[1]])
input()
"""


def test_killing_the_testbed_ends_all_processes_of_its_mount(tmp_path: Path) -> None:
    command = [sys.executable, "-c", TESTBED, str(tmp_path / "data")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as testbed:
        assert testbed.stdout.readline() == "runs\n"
        assert not os.path.ismount(tmp_path / "data"), "only the node sees the mount"
        left = psutil.Process(testbed.pid).children(recursive=True)
        assert len(left) == 2
        testbed.kill()
    for _ in range(int(PATIENCE_S * 10)):
        left = [process for process in psutil.wait_procs(left, 0.1)[1] if not is_zombie(process)]
    assert left == []


def is_zombie(process: psutil.Process) -> bool:
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def test_the_fault_disk_is_available_to_an_unprivileged_user() -> None:
    """A user namespace stands in for a user who is not root: the program that it starts has no capabilities."""
    as_user = ["unshare", "--map-user=1000", "--map-group=1000"]
    if subprocess.run([*as_user, "true"], capture_output=True).returncode != 0:
        pytest.skip("needs util-linux 2.35 and the right to make user namespaces")
    program = "from dkv_harness.faults.disk.mounts import obstacle; print(obstacle())"
    assert subprocess.check_output([*as_user, sys.executable, "-c", program], text=True) == "None\n"
