"""Runs any program with a delay before each of its flushes, without root: ``slow_flushes SECONDS PROGRAM...``.

A seccomp filter makes the kernel suspend each ``fsync`` and ``fdatasync``, and notify a helper process. The helper lets
the call continue after the delay (see seccomp_unotify(2)). Unlike FUSE, this does not slow down reads and writes. A
program that flushes in another way, such as with ``O_DSYNC``, is not delayed.

The program keeps the process id of this command. The helper exits when no process with the filter is left.
"""

import ctypes
import fcntl
import math
import os
import platform
import select
import socket
import struct
import subprocess
import sys
import time
from collections import deque
from contextlib import suppress
from typing import NamedTuple

from dkv.runtime import linux
from dkv_harness.cluster.processes.process import module_command


class _Calls(NamedTuple):
    """The numbers of the system calls on one architecture."""

    seccomp: int
    fsync: int
    fdatasync: int


_CALLS = {"x86_64": _Calls(317, 74, 75), "aarch64": _Calls(277, 82, 83)}
_PR_SET_NO_NEW_PRIVS = 38
_SET_MODE_FILTER = 1
_NEW_LISTENER = 1 << 3
_WAIT_KILLABLE_RECV = 1 << 5
"""A seccomp flag, new in Linux 5.19. It keeps a signal from shortening or restarting the delay of a flush."""
_LOAD_WORD = 0x20
_JUMP_IF_EQUAL = 0x15
_RETURN = 0x06
_ALLOW = 0x7FFF0000
_USER_NOTIF = 0x7FC00000
_NOTIF_RECV = 0xC0502100
_NOTIF_SEND = 0xC0182101
_NOTIF = struct.Struct("Q72x")
_RESPONSE = struct.Struct("Q12xI")
_CONTINUE = 1

WAKE_S = 0.00008
"""How much earlier than its due time a delayed flush is released.

This compensates for the time that the program and the helper process need to wake each other.
"""
TRIAL_S = 30.0


def entry(delay_s: float) -> tuple[str, ...]:
    """Return the command prefix that adds ``delay_s`` to each flush of a program."""
    return (*module_command(__name__), str(delay_s))


def obstacle() -> str | None:
    """Return None if flushes can be delayed here, or else why not."""
    trial = subprocess.run([*entry(0), "true"], capture_output=True, text=True, timeout=TRIAL_S, check=False)
    return trial.stderr.strip() if trial.returncode else None


def _hold_flushes(calls: _Calls) -> int:
    """Install the seccomp filter that suspends this process's flush calls. Raises OSError.

    Return the descriptor on which the kernel reports each suspended call.
    """
    instructions = (  # Each is an operation, how many to skip if true, how many if false, and an operand.
        (_LOAD_WORD, 0, 0, 0),
        (_JUMP_IF_EQUAL, 2, 0, calls.fsync),
        (_JUMP_IF_EQUAL, 1, 0, calls.fdatasync),
        (_RETURN, 0, 0, _ALLOW),
        (_RETURN, 0, 0, _USER_NOTIF),
    )
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *each) for each in instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    linux.call_libc("prctl", _PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    return linux.call_libc("syscall", calls.seccomp, _SET_MODE_FILTER, _NEW_LISTENER | _WAIT_KILLABLE_RECV, program)


def _release_when_due(listener: int, delay_s: float) -> None:
    """Let each suspended flush call continue after ``delay_s``. Return when no process has the seccomp filter
    any more.
    """
    held: deque[tuple[float, int]] = deque()
    timer = linux.create_timer()
    poll = select.poll()
    poll.register(listener, select.POLLIN)
    poll.register(timer, select.POLLIN)
    while not (events := dict(poll.poll()).get(listener, 0)) & select.POLLHUP:
        with suppress(FileNotFoundError, InterruptedError):  # The caller was killed meanwhile.
            if events:
                (call,) = _NOTIF.unpack(fcntl.ioctl(listener, _NOTIF_RECV, bytes(_NOTIF.size)))
                held.append((time.monotonic() + delay_s - WAKE_S, call))
            while held and held[0][0] <= time.monotonic():
                _, call = held.popleft()
                fcntl.ioctl(listener, _NOTIF_SEND, _RESPONSE.pack(call, _CONTINUE))
        linux.set_timer(timer, held[0][0] if held else math.inf)


def _start_releaser(delay_s: float) -> socket.socket:
    """Start the helper process that releases delayed flushes, and return a socket that is connected to it.

    The helper expects the seccomp listener descriptor on that socket. It is not a child of the program, and has its own
    session, so that it is not paused or measured along with the program.
    """
    ours, theirs = socket.socketpair()
    if child := os.fork():
        os.waitpid(child, 0)
        theirs.close()
        return ours
    ours.close()
    os.setsid()
    if os.fork() == 0:
        _, listeners, _, _ = socket.recv_fds(theirs, 1, 1)
        if listeners:
            os.closerange(0, 3)  # A reader of the program's output must not wait for this process.
            _release_when_due(listeners[0], delay_s)
    os._exit(0)


def main() -> None:
    delay, *command = sys.argv[1:]
    if (calls := _CALLS.get(platform.machine())) is None:
        sys.exit(f"flushes can be delayed only on {' and '.join(_CALLS)}")
    with _start_releaser(float(delay)) as releaser:
        try:
            listener = _hold_flushes(calls)
        except OSError as error:
            sys.exit(f"seccomp cannot hold flushes ({error.strerror}); that needs Linux 5.19, outside a sandbox")
        socket.send_fds(releaser, [b"."], [listener])
    os.execvp(command[0], command)


if __name__ == "__main__":
    main()
