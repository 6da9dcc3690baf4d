"""Linux-specific system calls and files, with fallbacks for other systems. The rest of dkv needs only POSIX.

Each function tests for the call or file that it needs rather than for the system's name, because sandboxes and some
builds of Python lack them on Linux too. ``ctypes`` is imported where it is used, so that a command starts without it.
"""

import _socket
import errno
import fcntl
import functools
import math
import os
import socket
import struct
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Any, Final


@functools.cache
def libc_function(name: str) -> Any:
    """Return the C library's function ``name``, or None if there is none."""
    import ctypes

    return getattr(ctypes.CDLL(None, use_errno=True), name, None)


def call_libc(name: str, *arguments: object) -> int:
    """Call a function of the C library. Raises OSError if it fails or is not there."""
    import ctypes

    if libc_function(name) is None:
        raise OSError(errno.ENOSYS, f"{name} needs Linux")
    if (result := int(libc_function(name)(*arguments))) < 0:
        raise OSError(ctypes.get_errno(), f"{name}: {os.strerror(ctypes.get_errno())}")
    return result


def read_text(path: Path) -> str:
    """Return the text of one of the kernel's files, or "" if there is no such file."""
    try:
        return os.fsdecode(path.read_bytes()).strip()
    except OSError:
        return ""


def scheduled_s() -> tuple[float, float]:
    """Return the seconds that this thread has run, and the seconds that it has waited for a CPU. Zeros if unknown."""
    ran_ns, waited_ns, *_ = read_text(Path("/proc/thread-self/schedstat")).split() or ("0", "0")
    return int(ran_ns) / 1e9, int(waited_ns) / 1e9


# ---- Files

_F_FULLFSYNC: Final[int | None] = getattr(fcntl, "F_FULLFSYNC", None)
_UNSUPPORTED: Final = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY)


def sync(descriptor: int) -> None:
    """Flush a file or a directory to stable storage.

    On macOS this uses F_FULLFSYNC, because ``fsync`` leaves the data in the drive's cache. If F_FULLFSYNC fails,
    ``fsync`` is tried only if the file system does not support F_FULLFSYNC. An I/O error is raised instead, because a
    second flush could falsely report success.
    """
    if _F_FULLFSYNC is not None:
        try:
            fcntl.fcntl(descriptor, _F_FULLFSYNC)
            return
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
    os.fsync(descriptor)


sync_data: Callable[[int], None] = getattr(os, "fdatasync", sync) if _F_FULLFSYNC is None else sync
"""Like ``sync``, but skips the file's timestamps where possible, as they would take a second write to the disk."""


def release_pages(descriptor: int, offset: int = 0, size_bytes: int = 0) -> None:
    """Start the writeback of this range of a file, and drop its clean pages from the page cache.

    Does nothing without ``posix_fadvise``.
    """
    if hasattr(os, "posix_fadvise"):
        os.posix_fadvise(descriptor, offset, size_bytes, os.POSIX_FADV_DONTNEED)


def path_of_descriptor(descriptor: int) -> Path | None:
    """Return a short path to the file that ``descriptor`` has open, or None without ``/proc``."""
    path = Path(f"/proc/self/fd/{descriptor}")
    return path if path.exists() else None


# ---- Sockets


def has_abstract_socket(name: str) -> bool:
    """Whether a Unix socket is bound to ``name`` in the abstract namespace. False if the system does not report it."""
    return f"@{name}" in read_text(Path("/proc/net/unix")).split()


def keep_alive(sock: Any, idle_s: int, interval_s: int, probes: int) -> None:
    """Enable TCP keepalive on ``sock``. Options that the system lacks keep their defaults."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    idle = "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE"  # the name on macOS
    for name, value in ((idle, idle_s), ("TCP_KEEPINTVL", interval_s), ("TCP_KEEPCNT", probes)):
        if hasattr(socket, name):
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


_TCP_INFO_BYTES: Final = struct.Struct("=120xQQ")
"""``tcpi_bytes_acked`` and ``tcpi_bytes_received`` in ``struct tcp_info``."""


def transferred_bytes(sock: Any) -> int:
    """Return the bytes that a TCP socket has transferred in both directions, or 0 if the system does not report it."""
    if hasattr(socket, "TCP_INFO"):
        with suppress(OSError, struct.error):
            info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO_BYTES.size)
            return int(sum(_TCP_INFO_BYTES.unpack(info)))
    return 0


_TCP_ENDED: Final = (b"\x07", b"\x08")
"""``TCP_CLOSE`` and ``TCP_CLOSE_WAIT`` as ``tcpi_state``, the first byte of ``struct tcp_info``."""


def has_hung_up(sock: Any) -> bool:
    """Whether the other side has closed or reset a TCP connection, even if the data before that are still unread.

    The result is False if the system does not report it.
    """
    if hasattr(socket, "TCP_INFO"):
        with suppress(OSError):
            return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) in _TCP_ENDED
    return False


def give_up_after(sock: Any, unacknowledged_ms: int) -> None:
    """Have the kernel close the connection when sent data stay unacknowledged for ``unacknowledged_ms``.

    Without TCP_USER_TIMEOUT the kernel's own, longer limit applies.
    """
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, unacknowledged_ms)


_TCP_NOTSENT_LOWAT: Final = getattr(socket, "TCP_NOTSENT_LOWAT", 25 if sys.platform == "linux" else None)
"""A Python that was built with old headers, as conda's is, lacks the name. Linux has had the option since 3.12."""


def limit_unsent(sock: Any, size_bytes: int) -> None:
    """Make the kernel accept no more data on ``sock`` while ``size_bytes`` are still unsent.

    Unlike a small send buffer, this limit does not slow down a link with a long round trip.
    """
    if _TCP_NOTSENT_LOWAT is not None:
        with suppress(OSError):  # The connection was reset, which the next write will show.
            sock.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, size_bytes)


# ---- Clocks

_BOOT_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def boot_time() -> float:
    """Return the seconds of a monotonic clock that keeps running while the machine sleeps.

    On macOS CLOCK_MONOTONIC is such a clock, whereas ``time.monotonic`` is not.
    """
    return time.clock_gettime(_BOOT_CLOCK)


# ---- Timers

_TFD_TIMER_ABSTIME: Final = 1


def has_timers() -> bool:
    """Whether ``create_timer`` works here."""
    return libc_function("timerfd_create") is not None


def create_timer() -> int:
    """Return a timerfd that is not set yet. Raises OSError."""
    return call_libc("timerfd_create", time.CLOCK_MONOTONIC, os.O_NONBLOCK | os.O_CLOEXEC)


def set_timer(descriptor: int, due: float, period_ns: int = 0) -> None:
    """Set a timerfd to expire (become readable) at the ``time.monotonic()`` value ``due``, which may be infinite.

    With ``period_ns``, it expires at that interval from then on.
    """
    due_ns = 0 if due == math.inf else math.ceil(due * 10**9)
    itimerspec = struct.pack("llll", *divmod(period_ns, 10**9), *divmod(due_ns, 10**9))
    call_libc("timerfd_settime", descriptor, _TFD_TIMER_ABSTIME, itimerspec, None)


# ---- Memory

LARGE_PAGE_BYTES: Final = 2 * 1024 * 1024
_MADV_COLLAPSE: Final = 25
_M_ARENA_MAX: Final = -8


def resident_bytes() -> int:
    """Return the memory that this process has now, or 0 if that is unknown."""
    pages = read_text(Path("/proc/self/statm")).split()
    return int(pages[1]) * os.sysconf("SC_PAGE_SIZE") if pages else 0


def use_one_heap() -> None:
    """Make all threads allocate from a single glibc heap. Call before any thread starts.

    With a heap for each thread, the thread that loads a snapshot could not reuse the memory of an old state that
    another thread has freed. A single heap causes little contention, because threads allocate while holding the GIL.
    """
    with suppress(OSError, ImportError):
        call_libc("mallopt", _M_ARENA_MAX, 1)


def return_freed_memory() -> None:
    """Give the free pages of glibc's heap back to the system. Other C libraries do that automatically."""
    with suppress(OSError, ImportError):
        call_libc("malloc_trim", 0)


def memory_limits(root: Path = Path("/")) -> list[int]:
    """Return this process's cgroup memory limits in bytes, as set by a container or systemd unit. There may be none."""
    return [int(text) for text in map(read_text, _limit_files(root)) if text.isdecimal() and int(text)]


def _limit_files(root: Path) -> Iterator[Path]:
    """Yield the paths of the memory limit files of this process's cgroup and all its ancestors. Every such limit
    applies.

    The root is included, because a container may have its own cgroup mounted there, regardless of the path in
    ``/proc/self/cgroup``. Without a limit, the file holds "max" in cgroup v2, and a huge number in v1.
    """
    top = root / "sys/fs/cgroup"
    for line in read_text(root / "proc/self/cgroup").splitlines() or ("0::/", "1:memory:/"):
        controllers, _, path = line.partition(":")[2].partition(":")
        own = PurePosixPath(path.lstrip("/"))
        for group in (own, *own.parents):
            if not controllers:
                # memory.high counts too: beyond it, the kernel slows a process down until its peers consider it dead.
                yield from (top / group / "memory.max", top / group / "memory.high")
            elif "memory" in controllers.split(","):
                yield top / "memory" / group / "memory.limit_in_bytes"


def move_heap() -> None:
    """Move the process's heap into large pages. Blocks for about a second per 200 MB.

    Raises ``OSError`` if the system has no transparent huge pages, or they are turned off.
    """
    import ctypes

    path = Path("/sys/kernel/mm/transparent_hugepage/enabled")
    if not (setting := read_text(path)) or "[never]" in setting:
        raise OSError(f"{path} says never" if setting else "this system has no transparent huge pages")
    for first, last in heap_ranges(Path("/proc/self/maps").read_text()):
        with suppress(OSError):  # Carry on if one range fails: it was freed meanwhile, or no large page is left.
            call_libc("madvise", ctypes.c_void_p(first), ctypes.c_size_t(last - first), _MADV_COLLAPSE)


def heap_ranges(maps: str) -> Iterator[tuple[int, int]]:
    """Yield the (start, end) of each private anonymous mapping in ``maps``, trimmed to whole large pages.

    ``maps`` is the text of ``/proc/self/maps``. Only writable mappings count.
    """
    for line in maps.splitlines():
        addresses, rights, _, _, inode, *name = line.split(maxsplit=5)
        if rights != "rw-p" or inode != "0" or name not in ([], ["[heap]"]):
            continue
        first, last = (int(address, 16) for address in addresses.split("-"))
        first = -(-first // LARGE_PAGE_BYTES) * LARGE_PAGE_BYTES
        last = last // LARGE_PAGE_BYTES * LARGE_PAGE_BYTES
        if first < last:
            yield first, last


# ---- Other libraries


def restore_inet_ntop() -> None:
    """Restore ``socket.inet_ntop``. Importing pysyncobj wrongly replaces it with a function that needs Windows."""
    socket.inet_ntop = _socket.inet_ntop
