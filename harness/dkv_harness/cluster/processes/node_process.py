"""Runs a node as a child process that cannot outlive its parent, with its output going to files.

Signals are sent only to a child that was not yet reaped, so its process id cannot have been reused. If that child is a
wrapper, such as a script, signals go to the node process that it has started: see ``wrapped_node``. Such a script may
also start other processes, for instance to pipe the log. Once the node has ended, these get ``LEFTOVER_GRACE_S`` to
finish.
"""

import asyncio
import os
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path

from dkv_harness.cluster.processes.process import die_with_parent, kill_at_exit, without_settings
from dkv_harness.cluster.processes.wrapped_node import WrappedNode, pid_in
from dkv_harness.runtime import linux

SHELL_SIGNAL_BASE = 128
"""A wrapper script whose node was killed by a signal exits with this value plus the signal's number.

None of dkv's own exit codes is this high.
"""
POLL_S = 0.05
"""The interval at which a watched process is polled, where the kernel cannot notify us of its end."""
THROTTLE_PERIOD_S = 0.1
"""The length of one stop-and-run cycle of a throttled process. It equals the default period of a Linux cgroup."""
LEFTOVER_GRACE_S = 2.0
"""How long the other processes of a node's script may outlive the node before they are killed."""


def watch(pid: int, on_end: Callable[[], None]) -> Callable[[], object] | None:
    """Call ``on_end`` in the running event loop when the process ``pid`` exits. It need not be our child.

    Return a function that cancels the watch. The caller must call that function exactly once. Return None if the
    process has already exited.
    """
    loop = asyncio.get_running_loop()
    try:
        descriptor = linux.open_process(pid)
    except ProcessLookupError:
        return None
    if descriptor is None:
        polling = loop.create_task(_until_gone(pid, on_end))
        return polling.cancel
    loop.add_reader(descriptor, on_end)

    def stop() -> None:
        loop.remove_reader(descriptor)
        os.close(descriptor)

    return stop


async def _until_gone(pid: int, on_end: Callable[[], None]) -> None:
    with suppress(ProcessLookupError, PermissionError):  # PermissionError: another user's process has got the id.
        while True:
            os.kill(pid, 0)
            await asyncio.sleep(POLL_S)
    on_end()


def _signal_group(leader: int, number: int) -> None:
    with suppress(ProcessLookupError, PermissionError):  # macOS raises PermissionError for a group of zombies.
        os.killpg(leader, number)


def _signal_child(pid: int, number: int) -> None:
    with suppress(ProcessLookupError):  # macOS raises it for a zombie.
        os.kill(pid, number)


def _has_living_members(group: int) -> bool:
    """Whether a process group has a process that is not a zombie."""
    import psutil  # Imported late: it takes 60 ms, and only a user's node command needs it.

    for pid in psutil.pids():
        with suppress(psutil.Error, OSError):
            if os.getpgid(pid) == group and psutil.Process(pid).status() != psutil.STATUS_ZOMBIE:
                return True
    return False


def _signal_trees(leaders: Sequence[int], number: int) -> None:
    """Send a signal to the process groups that the processes ``leaders`` lead, and to all their other descendants.

    A descendant may have moved to another process group, as PostgreSQL's child processes do.
    """
    import psutil  # Imported late: it takes 60 ms, and dkv's own nodes never need it.

    def signal_groups(number: int) -> None:
        for leader in leaders:
            _signal_group(leader, number)

    if number in (signal.SIGKILL, signal.SIGSTOP):
        signal_groups(signal.SIGSTOP)  # Stop them first, so that they cannot fork while their children are listed.
    descendants = []
    for leader in leaders:
        with suppress(psutil.Error):
            descendants += psutil.Process(leader).children(recursive=True)
    signal_groups(number)
    for descendant in descendants:
        with suppress(psutil.Error, OSError):
            if os.getpgid(descendant.pid) not in leaders:
                descendant.send_signal(number)


class Hold(Enum):
    """A reason for which the supervisor briefly suspends a process with SIGSTOP.

    Unlike a pause that the user requests, such a suspension ends automatically.
    """

    SLOW_CPU = auto()
    CPU_LIMIT = auto()


class Child:
    """The supervisor's handle on one node's process. The same object is reused when the node restarts.

    ``asked`` is the last action requested for the process: "start", "stop" or "kill". It is used to explain why the
    process ended.
    """

    def __init__(self, name: str, log: Path, out: Path, cwd: str, environment: Mapping[str, str]) -> None:
        self.name = name
        self.ended = asyncio.Event()
        self.ended.set()
        self.asked = "nothing"
        self.is_ending = False
        """Whether the process still runs, but has been sent SIGKILL or will be after the grace period."""
        self.exit_code: int | None = None
        self.log_start = self.log_end = 0
        """The byte offsets in the log between which the latest process wrote. ``log_end`` is set when it ends."""
        self.out_start = 0
        """The byte offset in the standard output from which the latest process wrote."""
        self.cpu_share = 1.0
        """The share of the time for which ``throttle`` lets the process run."""
        self.holds: set[Hold] = set()
        """The current reasons for briefly suspending the process. It stays suspended while this set is not empty."""
        self._held_s = self._held_since_s = 0.0
        self._throttling: asyncio.TimerHandle | None = None
        self._log = log
        self._out = out
        self._cwd = cwd
        self._environment = {**without_settings(os.environ), **environment}
        self._process: subprocess.Popen[bytes] | None = None
        self._together: list[subprocess.Popen[bytes]] = []
        self._wrapped: WrappedNode | None = None
        self._is_node = False
        """Whether the child is known to be the node itself, and not a wrapper."""
        self._search: asyncio.Task[None] | None = None
        self._leftovers_deadline_s: float | None = None
        self._on_end: Callable[[Child], None] = lambda _: None

    @property
    def running(self) -> bool:
        """Whether the process is alive (paused counts as alive)."""
        return not self.ended.is_set()

    @property
    def pid(self) -> int | None:
        """The pid of the node's running process, or None if it is not running.

        If the node is started by a wrapper, this is the wrapper's pid until the node's own process has been found.
        """
        if self._process is None or not self.running:
            return None
        return (self._wrapped or self._process).pid

    @property
    def is_paused(self) -> bool:
        """Whether the user has paused the process. A brief suspension by the supervisor (a ``Hold``) does not count.

        Both use SIGSTOP, but the supervisor sends exactly one. So if the process is suspended by the supervisor and a
        second SIGSTOP is pending, the user has paused it too.
        """
        if self.pid is None:
            return False
        state = linux.stop_state(self.pid)
        if not self.holds:
            return state.is_stopped
        return state.is_stopped and state.is_stop_pending and not self._together  # Those get SIGSTOP twice.

    @property
    def held_s(self) -> float:
        """The total time for which ``hold`` has kept the node's process suspended."""
        return self._held_s + (time.monotonic() - self._held_since_s if self.holds else 0)

    def start(self, command: Sequence[str], on_end: Callable[[Child], None], lock_file: Path | None = None) -> None:
        """Start the process, which must not be running. ``reap`` calls ``on_end`` once it has ended.

        ``lock_file`` is where the node will write its pid. With it, the command may be a wrapper.
        """
        process = self._begin(command, self._out, on_end)
        self._is_node = lock_file is None
        self._leftovers_deadline_s = None
        if lock_file is not None:
            self._search = asyncio.create_task(self._find_node(process.pid, lock_file))

    async def _find_node(self, child_pid: int, lock_file: Path) -> None:
        # The file may be on a FUSE disk that hangs, so a thread reads it.
        while (pid := await asyncio.to_thread(pid_in, lock_file)) != child_pid:
            if pid is not None and (node := WrappedNode.below(child_pid, pid)):
                self._wrapped = node
                kill_at_exit(pid)
                return
            await asyncio.sleep(POLL_S)
        self._is_node = True

    def start_together(self, commands: Sequence[Sequence[str]], on_end: Callable[[Child], None]) -> None:
        """Start a node of a system other than dkv, with one process for each command.

        All output goes to the node's log, and the node ends when any of its processes does. Signals go to all their
        descendants too, because such a command is often a script that starts the real server.
        """
        self._together = [self._begin(commands[0], self._log, on_end)]
        for command in commands[1:]:
            self._together.append(self._spawn(command, self._log))

    def _begin(self, command: Sequence[str], out: Path, on_end: Callable[[Child], None]) -> subprocess.Popen[bytes]:
        assert not self.running, f"{self.name} is running already: two processes on one data directory"
        self._log.parent.mkdir(parents=True, exist_ok=True)
        with self._log.open("ab") as log, out.open("ab") as output:
            self.log_start = log.tell()
            self.out_start = output.tell()
        self._process = self._spawn(command, out)
        self.exit_code = None
        self.asked = "start"
        self._on_end = on_end
        self.ended.clear()
        return self._process

    def _spawn(self, command: Sequence[str], out_path: Path) -> subprocess.Popen[bytes]:
        with self._log.open("ab") as log, out_path.open("ab") as out:
            return subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=log,
                cwd=self._cwd,
                env=self._environment,
                start_new_session=True,
                preexec_fn=self._before_exec(),
            )

    def _before_exec(self) -> Callable[[], None]:
        return die_with_parent(os.getpid())

    def _reap_together(self) -> int | None:
        """For a node that consists of several processes: if one has exited, kill the others and return its exit code.

        Return None if none has exited. After SIGTERM only the first process is checked, so that it can finish its
        shutdown even if another process exits earlier.
        """
        for process in self._together[:1] if self.asked == "stop" else self._together:
            # The process stays unreaped until its group is killed, so that the group's id cannot be reused.
            if linux.has_ended(process.pid):
                self.signal(signal.SIGKILL)
                while self._together:
                    self._together.pop().wait()
                return process.returncode
        return None

    def _reap_alone(self, process: subprocess.Popen[bytes]) -> int | None:
        """Return the child's exit code, or None while the child or a process that it has left behind is still running.

        Leftover processes are killed after their grace period.
        """
        if not linux.has_ended(process.pid):
            return None
        self.is_ending = True
        if self._wrapped is not None:
            self._wrapped.signal(signal.SIGKILL)
        if self._must_wait_for_leftovers(process):
            asyncio.get_running_loop().call_later(POLL_S, self.reap)  # Their end sends us no SIGCHLD.
            return None
        _signal_group(process.pid, signal.SIGKILL)
        if self._search is not None:
            self._search.cancel()
            self._search = None
        wrapped, self._wrapped = self._wrapped, None
        exit_code = process.wait()
        if wrapped is not None and exit_code - SHELL_SIGNAL_BASE in signal.valid_signals():
            return SHELL_SIGNAL_BASE - exit_code
        return exit_code

    def _must_wait_for_leftovers(self, process: subprocess.Popen[bytes]) -> bool:
        """Whether processes that the exited child started are still running and must be waited for.

        If the child was a wrapper script, the node's own process is always waited for. Any other process is waited for
        only until its grace period expires.
        """
        if self._search is None:  # The testbed's own command starts no other process.
            return False
        if self._wrapped is not None and self._wrapped.is_alive:
            return True
        if self._leftovers_deadline_s is None:
            self._leftovers_deadline_s = time.monotonic() + LEFTOVER_GRACE_S
        return time.monotonic() < self._leftovers_deadline_s and _has_living_members(process.pid)

    def reap(self) -> None:
        """Check whether the process has ended, and if so call ``on_end``. Call this at every SIGCHLD."""
        if self._process is None or not self.running:
            return
        if (exit_code := self._reap_together() if self._together else self._reap_alone(self._process)) is None:
            return
        self.exit_code = exit_code
        self.is_ending = False
        with suppress(OSError):  # The log may have been deleted.
            self.log_end = self._log.stat().st_size
        self.ended.set()
        self.throttle(1)
        self._end_holds()
        self._on_end(self)

    def signal(self, number: int) -> None:
        """Send a signal to the process, unless it has ended.

        SIGSTOP and SIGCONT also cancel any temporary suspension that was begun with ``hold``.
        """
        if number in (signal.SIGSTOP, signal.SIGCONT):
            self._end_holds()
        if self._together:
            _signal_trees([process.pid for process in self._together], number)
        elif self._process is not None and self.running:
            self._signal_alone(self._process.pid, number)

    def _signal_alone(self, child_pid: int, number: int) -> None:
        """Send a signal to a node that was started with a single command.

        That command may be a wrapper script. If the node's own pid is not known yet, the signal goes to the whole
        process group of ``child_pid``.
        """
        if self._is_node:
            _signal_child(child_pid, number)
        elif self._wrapped is not None:
            if number == signal.SIGKILL:  # A wrapper gets no SIGTERM, or it would exit before its node.
                _signal_child(child_pid, number)
            self._wrapped.signal(number)
        else:
            _signal_group(child_pid, number)
        if number == signal.SIGCONT:
            _signal_group(child_pid, number)  # The group may have been paused before the node was known.

    def hold(self, reason: Hold) -> None:
        """Suspend the process for ``reason``. It continues once ``release`` has been called for every active reason."""
        if not self.holds:
            self.signal(signal.SIGSTOP)
            self._held_since_s = time.monotonic()
        self.holds.add(reason)

    def release(self, reason: Hold) -> None:
        if self.holds <= {reason}:
            self.signal(signal.SIGCONT)
        self.holds.discard(reason)

    def _end_holds(self) -> None:
        self._held_s = self.held_s
        self.holds.clear()

    def throttle(self, share: float) -> None:
        """Let the process run for only the fraction ``share`` of the time, by alternating SIGSTOP and SIGCONT.

        This needs no privilege. A share of 1 ends the throttling, and so does the end of the process.
        """
        if self._throttling is not None:
            self._throttling.cancel()
            self._throttling = None
            self.release(Hold.SLOW_CPU)
        self.cpu_share = share if self.running else 1.0
        if self.cpu_share < 1:
            self.signal(signal.SIGCONT)  # Throttling replaces a pause.
            self._alternate(runs=False)

    def _alternate(self, runs: bool) -> None:
        if runs:
            self.release(Hold.SLOW_CPU)
        else:
            self.hold(Hold.SLOW_CPU)
        for_s = THROTTLE_PERIOD_S * (self.cpu_share if runs else 1 - self.cpu_share)
        self._throttling = asyncio.get_running_loop().call_later(for_s, self._alternate, not runs)

    async def stop(self, grace_s: float) -> bool:
        """Send SIGTERM, and SIGKILL after ``grace_s``. Return whether the process ended without SIGKILL."""
        self.asked = "stop"
        self.is_ending = self.running
        self.throttle(1)
        self.signal(signal.SIGTERM)
        self.signal(signal.SIGCONT)  # a paused process would not see the SIGTERM
        try:
            await asyncio.wait_for(self.ended.wait(), grace_s)
            return True
        except TimeoutError:
            self.signal(signal.SIGKILL)
            await self.ended.wait()
            return False
