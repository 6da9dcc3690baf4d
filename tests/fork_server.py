"""Starts the tests' nodes, supervisors, commands and Locust by forking a process that has imported them already.

Imports are nine tenths of such a start. While ``subprocess.Popen`` is ``ForkingPopen``, the command ``python -m NAME``
for one of ``PROGRAMS`` goes to a *fork server*. All other commands, and all options that the server cannot honour,
get a real start. So does everything in a test with the marker ``real_starts``, and everything outside Linux.

Invariant: a forked process is its caller's child, and has the command line, environment, directory, descriptors,
session, limits and namespaces that a real start would give it. So signals, exit codes and the parent-death signal
are the kernel's own. For that the server forks twice, and the caller adopts the orphan as a subreaper (prctl(2)).

Three things differ from a real start. The modules were imported beforehand, outside the test's directory and
environment. The processes of one server share their hash seed. A program that returns, or exits with a number, ends
right after its exit handlers, without Python's teardown.
"""

import atexit
import ctypes
import gc
import importlib
import inspect
import io
import json
import os
import re
import runpy
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping
from contextlib import suppress
from fcntl import F_DUPFD, fcntl
from os import close, execve, fork, waitpid  # The originals: Locust replaces those in ``os`` with gevent's.
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

if __name__ == "__main__":  # A server runs this checkout, as pytest does, also where another dkv is installed.
    sys.path[:0] = [str(Path(__file__).parents[1] / folder) for folder in (".", "harness")]

from dkv_harness.cluster.processes.process import die_with_parent
from dkv_harness.runtime import linux

from dkv.runtime.linux import call_libc

ROOT = Path(__file__).parent.parent
PARENT_PROGRAMS = ("dkv_harness", "dkv_harness.cluster.supervision.supervisor")
"""The programs that start others. Each gets a server of its own, since only an ancestor can adopt a process."""
PROGRAMS = {
    "dkv": (
        *PARENT_PROGRAMS,
        *("dkv", "tests.zoo.node", "dkv_harness.cluster.processes.child_process", "dkv_harness.systems.maelstrom_node"),
    ),
    "locust": ("locust",),
}
"""Kind of server → its programs. Locust has its own kind, since importing it patches the standard library. For the same
reason, what Locust itself starts is never forked."""
IMPORTED = {
    "dkv": (
        *("dkv.cli.main", "dkv.cli.keys", "dkv.node.process", "dkv.node.node", "encodings.idna", "_strptime"),
        *("dkv_harness.cli.main", "dkv_harness.chaos.commands", "rich.console", "rich.table", "psutil"),
        *("dkv_harness.cli.viewing", "dkv_harness.cli.lifecycle", "dkv_harness.cli.operating", "dkv_harness.cli.chaos"),
    ),
    "locust": ("locust.main", "dkv_harness.load.run", "rich.console", "rich.table"),
}
READ_AT_START = ("PYTHON", "LC_", "LANG", "TZ", "LD_", "GEVENT", "LOCUST_SKIP_", "COVERAGE_PROCESS_START")
"""Prefixes of the variables that Python, libc, Locust and coverage.py read once, when they start."""
ARGUMENTS_BYTES_MAX = 2048
ENVIRONMENT_BYTES_MAX = 32_768
"""The room that a server keeps for what ``/proc`` shows of a process. A node's command line has about 600 bytes."""
MESSAGE_BYTES_MAX = 8 * ENVIRONMENT_BYTES_MAX
DESCRIPTORS_MAX = 253
"""Linux passes no more in one message."""
PR_SET_CHILD_SUBREAPER = 36

RealPopen = subprocess.Popen


class Start(NamedTuple):
    """A request to a server. ``numbers`` are those that the descriptors which come with it get in the new process."""

    command: list[str]
    environment: dict[str, str]
    directory: str
    numbers: list[int]
    has_own_session: bool = False
    has_own_group: bool = False
    dies_with_parent: bool = False
    network: str | None = None
    """The path of the network namespace to enter, as ``nsenter --net=PATH --`` before the command would."""


def program_of(command: list[str]) -> str | None:
    """The module that the command runs with this Python, or None."""
    match command:
        case [sys.executable, "-m", name, *_] | [sys.executable, "-P", "-m", name, *_]:
            return name
    return None


def read_at_start(environment: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if name.startswith(READ_AT_START)}


def inherited() -> list[str]:
    """What a child inherits from this thread, and a ``Start`` does not carry."""
    thread = Path("/proc/thread-self")
    status = re.findall(r"(?m)^(?:Umask|Uid|NSpgid|SigBlk|Cpus_allowed):.*", (thread / "status").read_text())
    # Not SigIgn of the status: that has libc's own two signals too, which change with a process's first thread.
    ignored = [str(number) for number in signal.valid_signals() if signal.getsignal(number) is signal.SIG_IGN]
    namespaces = [os.readlink(thread / "ns" / kind) for kind in ("net", "mnt", "user")]
    return [*status, *ignored, *namespaces, (thread / "limits").read_text(), (thread / "cgroup").read_text()]


def as_in_proc(start: Start) -> tuple[bytes, bytes]:
    """The command line and the environment, as the kernel keeps them."""
    variables = (f"{name}={value}" for name, value in start.environment.items())
    return os.fsencode("\0".join(start.command)), os.fsencode("\0".join(variables))


# ---- in the caller


class Server:
    """The caller's end of its fork server. The server starts at its first use, and ends when this end is closed."""

    def __init__(self, kind: str) -> None:
        self._kind = kind
        self._variables = read_at_start(os.environ)
        self._lock = threading.Lock()
        self._link: socket.socket | None = None
        self._inherited: list[str] = []
        self._pid = 0

    def can_start(self, start: Start) -> bool:
        directory = Path(start.directory)
        has_other_source = directory != ROOT and any((directory / name).exists() for name in ("dkv", "dkv_harness"))
        arguments, environment = as_in_proc(start)
        return (
            program_of(start.command) in PROGRAMS[self._kind]
            and read_at_start(start.environment) == self._variables
            and directory.is_dir()
            and not has_other_source
            and len(arguments) < ARGUMENTS_BYTES_MAX
            and len(environment) < ENVIRONMENT_BYTES_MAX
            and len(start.numbers) < DESCRIPTORS_MAX
            and (self._kind != "locust" or max(start.numbers) == 2)  # gevent's loop has the next descriptors.
        )

    def fork(self, start: Start, descriptors: list[int]) -> int:
        """Return the new child's pid, once the child is about to run its program."""
        child, childs_end = socket.socketpair()
        with self._lock, child:
            if self._inherited != inherited() or self._has_ended():
                self._launch()
            call_libc("prctl", PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
            try:
                with childs_end:
                    socket.send_fds(self._link, [json.dumps(start).encode()], [childs_end.fileno(), *descriptors])
                assert child.recv(1), "the fork server has ended"
            finally:
                call_libc("prctl", PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
            child.send(b"%d" % os.getpid())
            pid = child.recv(16)
        assert pid, f"the forked process ended before it ran {start.command}"
        return int(pid)

    def _has_ended(self) -> bool:
        """A start that is interrupted, as by a test's timeout, ends the server. Later tests must not fail for that."""
        return os.waitid(os.P_PID, self._pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None

    def invocation(self) -> tuple[list[str], dict[str, str]]:
        """The command and the environment of the server's process."""
        command = [sys.executable, "-P", __file__, self._kind, " " * ARGUMENTS_BYTES_MAX]
        # Without the system's certificates, as in ``dkv serve``: importing aiohttp would read them all.
        return command, {**self._variables, "SSL_CERT_FILE": os.devnull, "ROOM": " " * ENVIRONMENT_BYTES_MAX}

    def _launch(self) -> None:
        self.close()
        link, servers_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        command, environment = self.invocation()
        with servers_end:
            as_input = (os.POSIX_SPAWN_DUP2, servers_end.fileno(), 0)
            self.attach(link, os.posix_spawn(sys.executable, command, environment, file_actions=[as_input]))

    def attach(self, link: socket.socket, pid: int) -> None:
        """Use a server that this thread has just started."""
        self._link = link
        self._pid = pid
        self._inherited = inherited()

    def close(self) -> None:
        if self._link is not None:
            self._link.close()
            self._link = None
            self._inherited = []
            os.kill(self._pid, signal.SIGKILL)
            waitpid(self._pid, 0)


SERVER = Server("dkv")
SERVERS = (SERVER, Server("locust"))
_EXECUTE_CHILD = inspect.signature(RealPopen._execute_child)
_PIPES = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
_LEFT_AT_DEFAULT = {"executable": None, "shell": False, "close_fds": True, "umask": -1}
_LEFT_AT_DEFAULT |= {"uid": None, "gid": None, "gids": None}


class ForkingPopen(RealPopen):
    """A ``Popen`` that forks where it can. Its pipes, waits and signals are those of the base class."""

    is_forked = False

    def _execute_child(self, *arguments: Any) -> None:
        given = _EXECUTE_CHILD.bind(self, *arguments).arguments
        start = _start_of(given)
        server = start and next((server for server in SERVERS if server.can_start(start)), None)
        if server is None:
            super()._execute_child(*arguments)
            return
        streams = (given["p2cread"], given["c2pwrite"], given["errwrite"])
        descriptors = [number if stream == -1 else stream for number, stream in enumerate(streams)]
        self.pid = server.fork(start, [*descriptors, *given["pass_fds"]])
        self.is_forked = True
        self._child_created = True
        self._close_pipe_fds(*(given[name] for name in _PIPES))


def _start_of(given: Mapping[str, Any]) -> Start | None:
    """Return the request for these arguments of ``Popen``, or None if a request cannot say all of them."""
    prepare = given["preexec_fn"]
    if prepare is not None and getattr(prepare, "__module__", "") != die_with_parent.__module__:
        return None
    if not isinstance(given["args"], list | tuple) or any(given[name] != to for name, to in _LEFT_AT_DEFAULT.items()):
        return None
    if given["process_group"] > 0:
        return None
    command = [os.fsdecode(word) for word in given["args"]]
    network = None
    match command:
        case [tool, flag, "--", *inner] if Path(tool).name == "nsenter" and flag.startswith("--net=/"):
            command = inner
            network = flag.removeprefix("--net=")
    environment = os.environ if given["env"] is None else given["env"]
    return Start(
        command=command,
        environment={os.fsdecode(name): os.fsdecode(value) for name, value in environment.items()},
        directory=os.path.abspath(given["cwd"] or "."),
        numbers=[0, 1, 2, *given["pass_fds"]],
        has_own_session=given["start_new_session"],
        has_own_group=given["process_group"] == 0,
        dies_with_parent=prepare is not None,
        network=network,
    )


def _execve_with_server(path: str, command: list[str], environment: Mapping[str, str]) -> NoReturn:
    """``os.execve`` for a forked command. One that runs itself again under ``unshare`` gets a server there too."""
    SERVER.close()
    if command[0] == "unshare":
        first = command.index("--") + 1
        start = Start(command[first:], dict(environment), os.getcwd(), numbers=[0, 1, 2])
        if SERVER.can_start(start):
            server, environment = SERVER.invocation()
            command = [*command[:first], *server]
            environment["RESUMED"] = json.dumps(start)  # It has the caller's variables, and a command line is public.
    execve(path, command, environment)


def use(is_wanted: bool) -> None:
    """Let ``subprocess`` fork from now on, or start really."""
    subprocess.Popen = ForkingPopen if is_wanted and os.path.exists("/proc/thread-self/ns/net") else RealPopen


# ---- in the server and its forks


def _serve(link: socket.socket) -> Start:
    """Serve until the caller is gone. Returns only in a new process, with what that process is to run."""
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # Those to the caller's process group.
    with open(os.devnull, "r+b", buffering=0) as nothing:  # Whoever reads the caller's output waits for its end.
        for number in range(3):
            os.dup2(nothing.fileno(), number)
    while True:
        message, descriptors, _, _ = socket.recv_fds(link, MESSAGE_BYTES_MAX, DESCRIPTORS_MAX)
        if not message:
            os._exit(0)
        if (parent_pid := fork()) == 0:
            break
        waitpid(parent_pid, 0)
        os.write(descriptors[0], b".")  # The caller has adopted the new process.
        for descriptor in descriptors:
            close(descriptor)
    if fork():
        os._exit(0)
    link.close()
    signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
    start = Start(*json.loads(message))
    caller, *descriptors = (_moved(descriptor, above=start.numbers) for descriptor in descriptors)
    _take_place(start, parent_pid=int(os.read(caller, 16)))
    if (link := _fork_own_server(start, unwanted=[caller, *descriptors])) is not None:
        return _serve(link)
    for descriptor, number in zip(descriptors, start.numbers, strict=True):
        os.dup2(descriptor, number)
        close(descriptor)
    _take_surroundings(start)
    os.write(caller, b"%d" % os.getpid())
    close(caller)
    return start


def _resume(start: Start) -> Start:
    """Like ``_serve``, in a process that ``_execve_with_server`` began: this process itself is to run ``start``."""
    if (link := _fork_own_server(start, unwanted=[])) is not None:
        return _serve(link)
    _take_surroundings(start)
    return start


def _take_place(start: Start, parent_pid: int) -> None:
    """Enter the session, process group and network namespace that ``start`` asks for."""
    if start.has_own_session:
        os.setsid()
    if start.has_own_group:
        os.setpgid(0, 0)
    if start.dies_with_parent:
        die_with_parent(parent_pid)()
    if start.network is not None:
        with open(start.network, "rb") as network:
            linux.enter_network(network.fileno())


def _fork_own_server(start: Start, unwanted: list[int]) -> socket.socket | None:
    """Give one of ``PARENT_PROGRAMS`` its server. Returns None in the program, and the link in the server."""
    if program_of(start.command) not in PARENT_PROGRAMS:
        return None
    link, servers_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
    if (server_pid := fork()) == 0:
        for descriptor in (link.detach(), *unwanted):
            close(descriptor)
        return servers_end
    servers_end.close()
    SERVER.attach(socket.socket(fileno=_moved(link.detach(), above=start.numbers)), server_pid)
    atexit.register(SERVER.close)
    use(True)
    os.execve = _execve_with_server
    return None


def _take_surroundings(start: Start) -> None:
    os.chdir(start.directory)
    os.environ.clear()
    os.environ.update(start.environment)
    _show_in_proc(start)


def _moved(descriptor: int, above: list[int]) -> int:
    moved = fcntl(descriptor, F_DUPFD, max(above) + 1)
    os.set_inheritable(moved, False)
    close(descriptor)
    return moved


def _show_in_proc(start: Start) -> None:
    """Overwrite the server's command line and environment. Tests find processes that were left behind by these."""
    fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
    bounds = [int(field) for field in fields[45:49]]  # proc(5): arg_start, arg_end, env_start, env_end
    for content, first, end in zip(as_in_proc(start), bounds[::2], bounds[1::2], strict=True):
        ctypes.memmove(first, content.ljust(end - first, b"\0"), end - first)


def _reopen_streams() -> None:
    """Python's streams remember what kind of file they were opened on."""
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        old = getattr(sys, name)
        buffering = 0 if number and old.write_through else -1
        binary = open(number, "wb" if number else "rb", buffering, closefd=False)  # noqa: SIM115
        getattr(binary, "raw", binary).name = old.name
        by_line = name == "stderr" or binary.isatty()
        new = io.TextIOWrapper(binary, old.encoding, old.errors, "\n", by_line, old.write_through)
        setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)


def _exit_without_teardown(code: int) -> None:
    """The last exit handler. Freeing the modules would copy each page that this process shares with its server."""
    with suppress(OSError, ValueError):  # Python's own end reports a stream that cannot be flushed.
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)


def _run(start: Start) -> None:
    _reopen_streams()
    sys.orig_argv = start.command
    sys.argv = start.command[start.command.index("-m") + 1 :]
    if start.command[1] != "-P":
        sys.path.insert(0, start.directory)
    if not hasattr(sys.modules.get(sys.argv[0]), "__path__"):  # runpy warns of a module that is imported already.
        sys.modules.pop(sys.argv[0], None)
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


def _main(kind: str, _room: str) -> None:
    gc.disable()
    os.chdir("/")  # In the checkout, the testbed would settle on commands without -P.
    resumed = os.environ.get("RESUMED")
    link = None if resumed else socket.socket(fileno=os.dup(0))
    code = None
    atexit.register(lambda: isinstance(code, int) and _exit_without_teardown(code))
    for name in IMPORTED[kind]:
        importlib.import_module(name)
    gc.freeze()
    start = _resume(Start(*json.loads(resumed))) if resumed else _serve(link)
    gc.enable()
    if gevent := sys.modules.get("gevent"):
        gevent.reinit()
        gevent.get_hub().loop.update_now()  # Otherwise the first timers would count from the server's start.
    try:
        _run(start)
        code = 0
    except SystemExit as end:
        code = end.code
        raise


if __name__ == "__main__":
    _main(*sys.argv[1:])
