"""Linux-specific system calls and files, with fallbacks for other systems. The rest of dkv and its testbed needs only
POSIX.

Each function tests for the call or file that it needs rather than for the system's name, because sandboxes and some
builds of Python lack them on Linux too. ``ctypes`` and ``psutil`` are imported where they are used, so that a node
starts without importing them.
"""

from __future__ import annotations

import _socket
import errno
import fcntl
import functools
import os
import signal
import socket
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Any, Final


@functools.cache
def _libc(name: str) -> Any:
    """Return the C library's function ``name``, or None if there is none."""
    import ctypes

    return getattr(ctypes.CDLL(None, use_errno=True), name, None)


def _call(name: str, *arguments: object) -> int:
    """Call a function of the C library. Raises OSError if it fails or is not there."""
    import ctypes

    if _libc(name) is None:
        raise OSError(errno.ENOSYS, f"{name} needs Linux")
    if (result := int(_libc(name)(*arguments))) < 0:
        raise OSError(ctypes.get_errno(), f"{name}: {os.strerror(ctypes.get_errno())}")
    return result


def _read(path: Path) -> str:
    try:
        return os.fsdecode(path.read_bytes()).strip()
    except OSError:
        return ""


def scheduled_s() -> tuple[float, float]:
    """Return the seconds that this thread has run, and those it has waited for a processor; zeros if unknown."""
    ran_ns, waited_ns, *_ = _read(Path("/proc/thread-self/schedstat")).split() or ("0", "0")
    return int(ran_ns) / 1e9, int(waited_ns) / 1e9


# ---- Files

_F_FULLFSYNC: Final[int | None] = getattr(fcntl, "F_FULLFSYNC", None)
_UNSUPPORTED: Final = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY)


def sync(descriptor: int) -> None:
    """Make a file or a directory durable. On macOS this takes F_FULLFSYNC, as ``fsync`` leaves it in the drive's cache.

    The fallback to ``fsync`` is only for a file system without F_FULLFSYNC: after an I/O error a second flush could
    falsely report success.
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


_IN_ACCESS: Final = 1


def watch_reads(folder: Path) -> int:
    """Return an inotify descriptor that becomes readable when a file in ``folder`` is read. Raises OSError."""
    descriptor = _call("inotify_init1", os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        _call("inotify_add_watch", descriptor, os.fsencode(folder), _IN_ACCESS)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


# ---- Sockets


def keep_alive(sock: Any, idle_s: int, interval_s: int, probes: int) -> None:
    """Enable TCP keepalive on ``sock``. Options that the system lacks keep their defaults."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    idle = "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE"  # the name on macOS
    for name, value in ((idle, idle_s), ("TCP_KEEPINTVL", interval_s), ("TCP_KEEPCNT", probes)):
        if hasattr(socket, name):
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def give_up_after(sock: Any, unacknowledged_ms: int) -> None:
    """Have the kernel close the connection when sent data stay unacknowledged for ``unacknowledged_ms``.

    Without TCP_USER_TIMEOUT the kernel's own, longer limit applies.
    """
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, unacknowledged_ms)


def bind_abstract(name: str) -> socket.socket:
    """Return a Unix socket bound to ``name`` in the abstract namespace, where it has no file.

    Raises OSError: EADDRINUSE if the name is taken, and another errno on systems without such sockets.
    """
    holder = socket.socket(socket.AF_UNIX)
    try:
        holder.bind(f"\0{name}")
    except OSError:
        holder.close()
        raise
    return holder


@functools.cache
def shares_bound_ports() -> bool:
    """Whether a server can bind a port to which another socket is bound without listening. The BSDs refuse that."""
    with socket.socket() as first, socket.socket() as second:
        for each in (first, second):
            each.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            first.bind(("127.0.0.1", 0))
            second.bind(first.getsockname())
        except OSError:
            return False
    return True


def source_port_settings() -> tuple[str, str]:
    """Return the kernel's range of ephemeral ports and its reserved ports, as text; empty if they are unknown."""
    settings = Path("/proc/sys/net/ipv4")
    return _read(settings / "ip_local_port_range"), _read(settings / "ip_local_reserved_ports")


# ---- Clocks

_BOOT_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def boot_time() -> float:
    """Return the seconds of a monotonic clock that keeps running while the machine sleeps.

    On macOS CLOCK_MONOTONIC is such a clock, whereas ``time.monotonic`` is not.
    """
    return time.clock_gettime(_BOOT_CLOCK)


def has_timers() -> bool:
    """Whether ``open_timer`` works here."""
    return _libc("timerfd_create") is not None


def open_timer(period_ns: int) -> int:
    """Return a timerfd that becomes readable at once and then every ``period_ns``. Raises OSError."""
    descriptor = _call("timerfd_create", time.CLOCK_MONOTONIC, os.O_NONBLOCK | os.O_CLOEXEC)
    # struct itimerspec: the interval, then the first expiration, each as seconds and nanoseconds
    _call("timerfd_settime", descriptor, 0, struct.pack("qqqq", *divmod(period_ns, 10**9), 0, 1), None)
    return descriptor


# ---- Processes

_PR_SET_PDEATHSIG: Final = 1


def parent_death_signal() -> Callable[[], bool] | None:
    """Return a function by which a child process asks to be killed when the thread that forked it ends.

    Returns None if the system cannot do that. The function returns whether it worked. It imports nothing, so it may be
    called between fork and exec.
    """
    prctl, kill = _libc("prctl"), int(signal.SIGKILL)
    return None if prctl is None else lambda: bool(prctl(_PR_SET_PDEATHSIG, kill, 0, 0, 0) == 0)


def open_process(pid: int) -> int | None:
    """Return a pidfd, which becomes readable when the process ends; None if unsupported. Raises ProcessLookupError."""
    try:
        return os.pidfd_open(pid)
    except ProcessLookupError:
        raise
    except (AttributeError, OSError):
        return None


def has_ended(child_pid: int) -> bool:
    """Whether this child has ended. It is not reaped, so its pid cannot be reused."""
    if hasattr(os, "waitid"):  # on macOS from Python 3.13 on
        return os.waitid(os.P_PID, child_pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
    import psutil

    try:
        return bool(psutil.Process(child_pid).status() == psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return True


def process_began() -> float:
    """Return this process's start time, in seconds since the epoch.

    On Linux it is read from ``/proc``, because psutil's answer may be a second off.
    """
    if stat := _read(Path("/proc/self/stat")):
        ticks = int(stat.rpartition(")")[2].split()[19])  # proc(5): starttime
        return time.time() - (boot_time() - ticks / os.sysconf("SC_CLK_TCK"))
    import psutil

    return float(psutil.Process().create_time())


def processors() -> int:
    """Return how many processors this process may use or, if that is unknown, how many the machine has."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


# ---- Memory

LARGE_PAGE_BYTES: Final = 2 * 1024 * 1024
_MADV_COLLAPSE: Final = 25


def memory_limits(root: Path = Path("/")) -> list[int]:
    """Return this process's cgroup memory limits in bytes, as set by a container or systemd unit. There may be none."""
    return [int(text) for text in map(_read, _limit_files(root)) if text.isdecimal() and int(text)]


def _limit_files(root: Path) -> Iterator[Path]:
    """Yield the memory limit files of this process's cgroup and all its ancestors, since each of them applies.

    A container may see its own cgroup at the root, whatever the path says. Without a limit, the file holds "max" in
    cgroup v2, and a huge number in v1.
    """
    top = root / "sys/fs/cgroup"
    for line in _read(root / "proc/self/cgroup").splitlines() or ("0::/", "1:memory:/"):
        controllers, _, path = line.partition(":")[2].partition(":")
        own = PurePosixPath(path.lstrip("/"))
        for group in (own, *own.parents):
            if not controllers:
                # memory.high counts too: beyond it, the kernel slows a process down until its peers consider it dead.
                yield from (top / group / "memory.max", top / group / "memory.high")
            elif "memory" in controllers.split(","):
                yield top / "memory" / group / "memory.limit_in_bytes"


def free_memory_bytes(root: Path = Path("/")) -> int:
    """Return the memory available without swapping: the machine's, or less if a container's limit leaves less.

    A container's page cache counts towards its use, but the kernel reclaims it on demand, so here it counts as free.
    """
    if available := _read(root / "proc/meminfo").partition("MemAvailable:")[2].split():
        free = int(available[0]) << 10
    else:
        import psutil

        free = int(psutil.virtual_memory().available)
    limit, used, stat = (_read(root / f"sys/fs/cgroup/memory.{name}") for name in ("max", "current", "stat"))
    if not (limit.isdecimal() and used.isdecimal()):
        return free
    lines = (line.partition(" ") for line in stat.splitlines())
    cache = sum(int(size) for name, _, size in lines if name in ("active_file", "inactive_file"))
    return min(free, max(0, int(limit) - int(used) + cache))


def move_heap() -> None:
    """Move the process's heap into large pages. Blocks for about a second per 200 MB.

    Raises ``OSError`` if the system has no transparent huge pages, or they are turned off.
    """
    import ctypes

    path = Path("/sys/kernel/mm/transparent_hugepage/enabled")
    if not (setting := _read(path)) or "[never]" in setting:
        raise OSError(f"{path} says never" if setting else "this system has no transparent huge pages")
    for first, last in heap_ranges(Path("/proc/self/maps").read_text()):
        with suppress(OSError):  # Carry on if one range fails: it was freed meanwhile, or no large page is left.
            _call("madvise", ctypes.c_void_p(first), ctypes.c_size_t(last - first), _MADV_COLLAPSE)


def heap_ranges(maps: str) -> Iterator[tuple[int, int]]:
    """Yield the (start, end) of each private anonymous mapping in ``maps``, trimmed to whole large pages.

    ``maps`` is the text of ``/proc/self/maps``. Only writable mappings count.
    """
    for line in maps.splitlines():
        addresses, rights, _, _, inode, *name = line.split(maxsplit=5)
        if rights != "rw-p" or inode != "0" or name not in ([], ["[heap]"]):
            continue
        first, last = (int(address, 16) for address in addresses.split("-"))
        first, last = -(-first // LARGE_PAGE_BYTES) * LARGE_PAGE_BYTES, last // LARGE_PAGE_BYTES * LARGE_PAGE_BYTES
        if first < last:
            yield first, last


# ---- Network namespaces, which have no fallback on other systems

_CLONE_NEWNET: Final = 0x40000000
IP_FORWARD: Final = "/proc/sys/net/ipv4/ip_forward"


def has_networks() -> bool:
    """Whether the system has network namespaces. The functions below raise OSError where it has none."""
    return Path("/proc/self/ns/net").exists()


def unshare_network() -> None:
    """Move this thread, and all that it starts from now on, into a fresh network namespace."""
    _call("unshare", _CLONE_NEWNET)


def open_network() -> int:
    """Open a descriptor of this thread's network namespace."""
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)


def enter_network(network: int) -> None:
    """Move this thread into the namespace of that descriptor."""
    _call("setns", network, _CLONE_NEWNET)


def path_of_network(network: int) -> str:
    """Return a path by which other processes can open the namespace, while this process keeps the descriptor open."""
    return f"/proc/{os.getpid()}/fd/{network}"


def network_number() -> int:
    """Return the inode number that identifies this process's network namespace."""
    return os.stat("/proc/self/ns/net").st_ino


def restore_inet_ntop() -> None:
    """Undo a mistake of importing pysyncobj, which replaces ``socket.inet_ntop`` by a function for Windows only."""
    socket.inet_ntop = _socket.inet_ntop
