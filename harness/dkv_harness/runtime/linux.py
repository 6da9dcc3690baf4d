"""The Linux-specific calls and files that only the testbed needs, with fallbacks for other systems.

As in ``dkv.runtime.linux``, each function tests for what it needs rather than for the system's name. ``psutil`` is
imported where it is used, since most commands can do without it.
"""

import functools
import os
import resource
import select
import signal
import socket
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from dkv.runtime.linux import boot_time, call_libc, create_timer, libc_function, read_text, set_timer

# ---- Files

_IN_ACCESS: Final = 1


def allow_most_files() -> int:
    """Raise this process's limit on open files as far as that is allowed, and return the limit."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(ValueError, OSError):  # macOS refuses an infinite limit.
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if limit == resource.RLIM_INFINITY else limit


def watch_reads(folder: Path) -> int:
    """Return an inotify descriptor that becomes readable when a file in ``folder`` is read. Raises OSError."""
    descriptor = call_libc("inotify_init1", os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        call_libc("inotify_add_watch", descriptor, os.fsencode(folder), _IN_ACCESS)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


# ---- Sockets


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
    return read_text(settings / "ip_local_port_range"), read_text(settings / "ip_local_reserved_ports")


def open_poller() -> Any:
    """Return an epoll object, also under gevent, which removes that class from ``select``."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey.get_original("select", "epoll")() if monkey else select.epoll()


# ---- Timers


def open_timer(period_ns: int) -> int:
    """Return a timerfd that becomes readable at once and then every ``period_ns``. Raises OSError."""
    descriptor = create_timer()
    set_timer(descriptor, time.monotonic(), period_ns)
    return descriptor


# ---- Processes

_PR_SET_PDEATHSIG: Final = 1


def parent_death_signal() -> Callable[[], bool] | None:
    """Return a function that a child process calls so that it is killed when the thread that forked it ends.

    Return None if the operating system does not support that. The returned function reports whether it succeeded. It
    imports nothing, so it is safe to call between fork and exec.
    """
    prctl = libc_function("prctl")
    kill = int(signal.SIGKILL)
    return None if prctl is None else lambda: bool(prctl(_PR_SET_PDEATHSIG, kill, 0, 0, 0) == 0)


def open_process(pid: int) -> int | None:
    """Return a pidfd, which becomes readable when the process ends; None if unsupported. Raises ProcessLookupError."""
    try:
        return os.pidfd_open(pid)
    except ProcessLookupError:
        raise
    except AttributeError, OSError:
        return None


def has_ended(child_pid: int) -> bool:
    """Whether this child has ended. It is not reaped, so its pid cannot be reused."""
    return os.waitid(os.P_PID, child_pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None


def process_cpu_s(pid: int) -> float:
    """Return the CPU time of all threads of a process; 0 if it is gone.

    Linux has a clock for it (see clock_getcpuclockid(3)), which is exact. psutil's answer moves in steps of 10 ms.
    """
    if _has_process_clocks():
        with suppress(OSError):
            return time.clock_gettime(_process_clock(pid))
        return 0.0
    import psutil

    with suppress(psutil.Error):
        times = psutil.Process(pid).cpu_times()
        return float(times.user + times.system)
    return 0.0


def _process_clock(pid: int) -> int:
    return (~pid << 3) | 2  # MAKE_PROCESS_CPUCLOCK(pid, CPUCLOCK_SCHED)


@functools.cache
def _has_process_clocks() -> bool:
    try:
        time.clock_gettime(_process_clock(os.getppid() or os.getpid()))
    except OSError:
        return False
    return True


class StopState(NamedTuple):
    """Whether a process is stopped, and whether it has a pending SIGSTOP.

    A SIGSTOP that is sent to a stopped process stays pending until the next SIGCONT. Only Linux reports pending
    signals.
    """

    is_stopped: bool = False
    is_stop_pending: bool = False


def stop_state(pid: int) -> StopState:
    status = read_text(Path(f"/proc/{pid}/status"))
    if pending := status.partition("\nShdPnd:")[2].split(maxsplit=1):
        is_pending = int(pending[0], 16) >> (signal.SIGSTOP - 1) & 1
        return StopState("\nState:\tT" in status, bool(is_pending))
    import psutil

    with suppress(psutil.Error):
        return StopState(psutil.Process(pid).status() == psutil.STATUS_STOPPED)
    return StopState()


def process_began() -> float:
    """Return this process's start time, in seconds since the epoch.

    On Linux it is read from ``/proc``, because psutil's answer may be a second off.
    """
    if stat := read_text(Path("/proc/self/stat")):
        ticks = int(stat.rpartition(")")[2].split()[19])  # proc(5): starttime
        return time.time() - (boot_time() - ticks / os.sysconf("SC_CLK_TCK"))
    import psutil

    return float(psutil.Process().create_time())


def processors() -> int:
    """Return how many CPUs this process may use or, if that is unknown, how many the machine has."""
    return len(allowed_processors(0))


def allowed_processors(pid: int) -> set[int]:
    """Return the numbers of the CPUs that a process may use. Raises OSError if the process has ended."""
    return os.sched_getaffinity(pid) if hasattr(os, "sched_getaffinity") else set(range(os.cpu_count() or 1))


def processors_description() -> str:
    """Return the kernel's text about each CPU, or "" if there is none."""
    return read_text(Path("/proc/cpuinfo"))


def processor_wait_s(pid: int | str = "self") -> float:
    """Return how long a process's main thread has been ready to run but waiting for a CPU, or 0 if that is unknown."""
    fields = read_text(Path(f"/proc/{pid}/schedstat")).split()
    return int(fields[1]) / 1e9 if fields else 0.0


def processors_idle_s() -> float:
    """Return the mean idle time of the CPUs that this process may use."""
    import psutil

    idle_s = [each.idle + getattr(each, "iowait", 0) for each in psutil.cpu_times(percpu=True)]
    allowed = allowed_processors(0)
    own_s = [seconds for number, seconds in enumerate(idle_s) if number in allowed] or idle_s
    return float(sum(own_s) / len(own_s))


def free_memory_bytes(root: Path = Path("/")) -> int:
    """Return the memory available without swapping: the machine's, or less if a container's limit leaves less.

    A container's page cache counts towards its use, but the kernel reclaims it on demand, so here it counts as free.
    """
    if available := read_text(root / "proc/meminfo").partition("MemAvailable:")[2].split():
        free = int(available[0]) << 10
    else:
        import psutil

        free = int(psutil.virtual_memory().available)
    limit, used, stat = (read_text(root / f"sys/fs/cgroup/memory.{name}") for name in ("max", "current", "stat"))
    if not (limit.isdecimal() and used.isdecimal()):
        return free
    lines = (line.partition(" ") for line in stat.splitlines())
    cache = sum(int(size) for name, _, size in lines if name in ("active_file", "inactive_file"))
    return min(free, max(0, int(limit) - int(used) + cache))


# ---- Network namespaces, which have no fallback on other systems

_CLONE_NEWNET: Final = 0x40000000
IP_FORWARD: Final = "/proc/sys/net/ipv4/ip_forward"


def has_networks() -> bool:
    """Whether the system has network namespaces. The functions below raise OSError where it has none."""
    return Path("/proc/self/ns/net").exists()


def unshare_network() -> None:
    """Move this thread, and all that it starts from now on, into a fresh network namespace."""
    call_libc("unshare", _CLONE_NEWNET)


def open_network() -> int:
    """Open a descriptor of this thread's network namespace."""
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)


def enter_network(network: int) -> None:
    """Move this thread into the namespace of that descriptor."""
    call_libc("setns", network, _CLONE_NEWNET)


def path_of_network(network: int) -> str:
    """Return a path by which other processes can open the namespace, while this process keeps the descriptor open."""
    return f"/proc/{os.getpid()}/fd/{network}"


def network_number() -> int:
    """Return the inode number that identifies this process's network namespace."""
    return os.stat("/proc/self/ns/net").st_ino
