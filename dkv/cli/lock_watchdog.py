"""The watchdog of ``dkv lock``: a process that runs the job, and ends it before another client can get the lock.

``dkv lock`` starts it, and keeps telling it until when the lock is held. The watchdog needs nothing else from that
process, which may be killed, stopped or cut off. The watchdog is the job's parent, and has a process group of its own.
On Linux it adopts the job's orphans, so that it finds every descendant.

This file runs as a script, without importing dkv, so that it starts quickly. Its argument is the descriptor of a
socket, on which each line is a JSON array:

- It receives ``["start", command, environment, process_group, ttl_s]``, ``["until", time]`` and ``["signal", number,
  to_children]``. The end of the stream makes it terminate the job.
- It sends ``["failed", errno]`` if the job cannot be started, or else ``["ended", status, was_terminated]``.
"""

import ctypes
import json
import os
import select
import signal
import socket
import subprocess
import sys
import time
from contextlib import suppress
from typing import Any, Final

import psutil

KILL_AFTER_S: Final = 5.0
KILL_AFTER_SHARE: Final = 0.25
"""When a lock is about to expire, the job gets SIGTERM, and SIGKILL after this grace period.

The period is ``KILL_AFTER_S``, or the fraction ``KILL_AFTER_SHARE`` of the TTL if that is shorter.
"""

MARGIN_S: Final = 0.5
MARGIN_SHARE: Final = 0.1
"""How long before the lock's expiry the job gets SIGKILL, in case the machine is slow to wake the watchdog.

The margin is ``MARGIN_S``, or the fraction ``MARGIN_SHARE`` of the TTL if that is shorter.
"""

POLL_INTERVAL_S: Final = 0.25
"""The longest sleep between two checks of the clock. Timers stop while the machine is suspended, but the lock's TTL
keeps running.
"""

EXIT_POLL_INTERVAL_S: Final = 0.01
KILL_ROUNDS_MAX: Final = 200
"""The maximum number of times that SIGKILL is sent to all descendants.

It is repeated because a process may fork meanwhile. A process that survives all rounds is stuck in the kernel.
"""

_PR_SET_CHILD_SUBREAPER: Final = 36
_OUTLASTED: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)


def now() -> float:
    """Return the time on the clock of ``dkv.client.locking.locks``, which all processes of a machine share."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def schedule(held_until: float, ttl_s: float) -> tuple[float, float]:
    """Return the times at which the job gets SIGTERM and SIGKILL, unless its lock is renewed."""
    kill_at = held_until - min(MARGIN_S, ttl_s * MARGIN_SHARE)
    return kill_at - min(KILL_AFTER_S, ttl_s * KILL_AFTER_SHARE), kill_at


def adopt_orphans() -> None:
    """Make orphaned descendants become this process's children (Linux only)."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0)))


def signal_descendants(number: int) -> int:
    """Send the signal ``number`` to all living descendants, and return how many there were. Signal 0 only
    counts them.
    """
    count = 0
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.Error, OSError):  # It has ended, or runs as another user.
            if process.status() != psutil.STATUS_ZOMBIE:
                os.kill(process.pid, number)
                count += 1
    return count


def kill_descendants() -> None:
    for _ in range(KILL_ROUNDS_MAX):
        if not signal_descendants(signal.SIGKILL):
            return
        time.sleep(EXIT_POLL_INTERVAL_S)


class Channel:
    """One end of the socket between ``dkv lock`` and its watchdog, which carries lines of JSON."""

    def __init__(self, end: socket.socket) -> None:
        self.socket = end
        self._pending = b""
        self.is_over = False

    def send(self, *message: object) -> None:
        """Send a message. It is dropped if the other process has ended."""
        with suppress(OSError):
            self.socket.sendall(json.dumps(message).encode() + b"\n")

    def receive(self, timeout_s: float, bell: socket.socket | None = None) -> list[list[Any]]:
        """Wait up to ``timeout_s`` for messages, and return them. A byte on the socket ``bell`` ends the wait early."""
        ready = select.select([self.socket] if bell is None else [self.socket, bell], [], [], max(0.0, timeout_s))[0]
        if bell is not None and bell in ready:
            bell.recv(4096)
        if self.socket not in ready:
            return []
        data = b""
        with suppress(ConnectionError):
            data = self.socket.recv(65536)
        self.is_over = not data
        *lines, self._pending = (self._pending + data).split(b"\n")
        return [json.loads(line) for line in lines]


class Watchdog:
    """Starts one job, and supervises it until it ends."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._job: subprocess.Popen[bytes] | None = None
        self._held_until = float("-inf")
        self._ttl_s = 0.0
        self._status: int | None = None
        self._must_terminate = False

    def run(self, bell: socket.socket) -> None:
        """Supervise the job until it ends or must be terminated. ``bell`` gets a byte whenever a child ends."""
        while self._status is None and not self._must_terminate:
            left_s = POLL_INTERVAL_S if self._job is None else schedule(self._held_until, self._ttl_s)[0] - now()
            for kind, *arguments in self._channel.receive(min(POLL_INTERVAL_S, left_s), bell):
                getattr(self, f"_on_{kind}")(*arguments)
            self._reap()
            self._must_terminate |= self._status is None and (
                self._channel.is_over or (self._job is not None and self._is_due)
            )
        if self._must_terminate:
            self._terminate_job()
        self._channel.send("ended", self._status, self._must_terminate)

    @property
    def _is_due(self) -> bool:
        return now() >= schedule(self._held_until, self._ttl_s)[0]

    def _on_until(self, held_until: float) -> None:
        self._held_until = held_until

    def _on_start(self, command: list[str], environment: dict[str, str], process_group: int, ttl_s: float) -> None:
        self._ttl_s = ttl_s
        self._must_terminate = self._is_due
        if not self._must_terminate:
            try:
                self._job = subprocess.Popen(command, env=environment, close_fds=False, process_group=process_group)
            except OSError as error:
                self._channel.send("failed", error.errno)
                sys.exit()

    def _on_signal(self, number: int, to_children: bool) -> None:
        if to_children:
            signal_descendants(number)
        elif self._job is not None:
            with suppress(OSError):
                os.kill(self._job.pid, number)

    def _reap(self) -> None:
        with suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if self._job is not None and ended[0] == self._job.pid:
                    self._status = self._job.returncode = os.waitstatus_to_exitcode(ended[1])

    def _terminate_job(self) -> None:
        kill_at = min(schedule(self._held_until, self._ttl_s)[1], now() + KILL_AFTER_S)
        if now() < kill_at:
            signal_descendants(signal.SIGTERM)
        while now() < kill_at and signal_descendants(0):
            time.sleep(EXIT_POLL_INTERVAL_S)
        kill_descendants()
        self._reap()


def main() -> None:
    adopt_orphans()
    bell, ringer = socket.socketpair()
    ringer.setblocking(False)
    signal.set_wakeup_fd(ringer.fileno(), warn_on_full_buffer=False)
    # Survive these signals with an empty handler. SIG_IGN would be inherited by the job.
    for number in (signal.SIGCHLD, *(each for each in _OUTLASTED if signal.getsignal(each) is not signal.SIG_IGN)):
        signal.signal(number, lambda number, frame: None)
    with bell, ringer, socket.socket(fileno=int(sys.argv[1])) as end:
        end.set_inheritable(False)  # The job inherits the caller's descriptors, but not this one.
        Watchdog(Channel(end)).run(bell)


if __name__ == "__main__":
    main()
