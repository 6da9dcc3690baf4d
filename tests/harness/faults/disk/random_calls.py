"""Makes the same seeded calls in two folders and compares each result: ``python random_calls.py DISK REAL [SEED]``.

Each thread has a folder of its own on both sides, so its results do not depend on the other threads. Between its calls
it replaces and reads one file that all threads share, which must always be there and whole.
"""

import ctypes
import errno
import fcntl
import mmap
import os
import random
import stat
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

THREADS, CALLS, SLOTS = 4, 600, 4
NAMES = ("a", "b", "c", "d", "d/a", "d/b", "e", "e/a", "d/e")
AT_FDCWD = -100
LIBC = ctypes.CDLL(None, use_errno=True)


class Side:
    """One thread's folder, and its open files by slot."""

    def __init__(self, root: Path) -> None:
        root.mkdir()
        self.root, self.files = root, [os.open(root / "a", os.O_RDWR | os.O_CREAT) for _ in range(SLOTS)]

    def reopen(self, slot: int, path: Path, flags: int) -> None:
        file = os.open(path, flags, 0o644)
        if stat.S_ISDIR(os.fstat(file).st_mode):  # File systems differ in what the calls for files do to a folder.
            os.fsync(file)
        else:
            self.files[slot], file = file, self.files[slot]
        os.close(file)


def rename2(old: Path, new: Path, flags: int) -> None:
    if LIBC.renameat2(AT_FDCWD, bytes(old), AT_FDCWD, bytes(new), flags) < 0:
        raise OSError(ctypes.get_errno(), "renameat2")


def write_mapped(file: int, data: bytes) -> None:
    if os.fstat(file).st_size >= len(data):
        with mmap.mmap(file, len(data)) as memory:
            memory[:] = data


def attributes(found: os.stat_result) -> tuple[int, ...]:
    return (found.st_mode,) if stat.S_ISDIR(found.st_mode) else (found.st_mode, found.st_nlink, found.st_size)


def set_times(path: Path, time_ns: int) -> int:
    os.utime(path, ns=(0, time_ns), follow_symlinks=False)
    return path.lstat().st_mtime_ns


def drawn(rng: random.Random) -> tuple[str, Callable[[Side], object]]:
    one, other, slot, offset = rng.choice(NAMES), rng.choice(NAMES), rng.randrange(SLOTS), rng.randrange(9000)
    data, how = rng.randbytes(rng.randrange(1, 6000)), rng.choice((1, 2, 2))
    flags = rng.choice((os.O_RDONLY, os.O_RDWR, *[os.O_RDWR | os.O_CREAT] * 3))
    flags |= rng.choice((0, 0, os.O_EXCL, os.O_TRUNC, os.O_APPEND, os.O_DSYNC))
    lock = rng.choice((fcntl.LOCK_EX, fcntl.LOCK_SH, fcntl.LOCK_UN)) | fcntl.LOCK_NB
    calls: dict[str, Callable[[Side], object]] = {
        "open": lambda side: side.reopen(slot, side.root / one, flags),
        "create": lambda side: side.reopen(slot, side.root / one, os.O_RDWR | os.O_CREAT),
        "write": lambda side: os.write(side.files[slot], data),
        "pwrite": lambda side: os.pwrite(side.files[slot], data, offset),
        "pread": lambda side: os.pread(side.files[slot], len(data), offset),
        "mmap": lambda side: write_mapped(side.files[slot], data),
        "ftruncate": lambda side: os.ftruncate(side.files[slot], offset),
        "fallocate": lambda side: os.posix_fallocate(side.files[slot], offset, len(data)),
        "fsync": lambda side: os.fsync(side.files[slot]),
        "flock": lambda side: fcntl.flock(side.files[slot], lock),
        "fstat": lambda side: attributes(os.fstat(side.files[slot])),
        "fchmod": lambda side: os.fchmod(side.files[slot], 0o600 | offset % 64),
        "lstat": lambda side: attributes((side.root / one).lstat()),
        "utime": lambda side: set_times(side.root / one, offset * 10**9 + 1000),
        "samefile": lambda side: (side.root / one).samefile(side.root / other),
        "read": lambda side: (side.root / one).read_bytes(),
        "listdir": lambda side: sorted(os.listdir((side.root / one).parent)),
        "mkdir": lambda side: (side.root / max(one, other)).mkdir(),
        "rmdir": lambda side: (side.root / one).rmdir(),
        "unlink": lambda side: (side.root / one).unlink(),
        "link": lambda side: os.link(side.root / one, side.root / other, follow_symlinks=False),
        "symlink": lambda side: (side.root / "c").symlink_to(other[0]),
        "readlink": lambda side: os.readlink(side.root / one),
        "rename": lambda side: os.rename(side.root / one, side.root / other),
        "renameat2": lambda side: rename2(side.root / one, side.root / other, how),
    }
    name = rng.choice(list(calls))
    return f"{name} of {one}, {other} or slot {slot}", calls[name]


def result(call: Callable[[Side], object], side: Side) -> object:
    try:
        return call(side)
    except OSError as error:
        return errno.errorcode[error.errno]


def compare(disk: Path, real: Path, seed: int) -> int:
    rng, sides = random.Random(seed), [Side(root / str(seed)) for root in (disk, real)]
    for number in range(CALLS):
        what, call = drawn(rng)
        got, wanted = (result(call, side) for side in sides)
        assert got == wanted, f"seed {seed}, call {number}, {what}: {got!r:.80} and not {wanted!r:.80}"
        if number % 3 == 0:
            (disk / f"next-{seed}").write_text("whole")
            (disk / f"next-{seed}").rename(disk / "shared")
        assert (disk / "shared").read_text() == "whole"
    return CALLS


def main() -> None:
    disk, real, first = Path(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[3]) if sys.argv[3:] else 0
    with ThreadPoolExecutor(THREADS) as threads:
        print(sum(threads.map(lambda seed: compare(disk, real, seed), range(first, first + THREADS))), "calls agree")


if __name__ == "__main__":
    main()
