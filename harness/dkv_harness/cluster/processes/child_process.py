"""``ChildProcess`` runs a function of the testbed in a separate process, so that it does not delay its caller.

The function is called as ``work(job, parent)``. The job and all later messages are lines of JSON, on the child's
standard input and output. Anything that the child prints goes to standard error. A HarnessError in ``work`` is raised
in the parent as Refused.

Invariant: a child exits soon after its parent, however the parent ends. A thread of the child watches for that. The
kernel's parent-death signal is unsuitable: it is tied to the thread that forked, and leaves no time to undo faults.

The blocking methods wait in ``select.poll``, so under Locust they let gevent run its other greenlets. Only the async
methods import asyncio, because that import would account for a fifth of the startup time of each command and child.
"""

import os
import pkgutil
import select
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any
lazy import subprocess
lazy import tempfile

import msgspec

from dkv_harness.cluster.processes.process import module_command
from dkv_harness.errors import HarnessError, Refused, describe_exit

START_S = 60.0
"""The usual timeout for a child's first message. Its imports take a second, or many on a busy machine."""
EXIT_S = 5.0
"""How long a child may take to exit once it has closed its output."""
WATCH_S = 0.5
"""The interval at which a child checks that its parent is alive.

Each check interrupts a load generator for some microseconds.
"""
READ_BYTES = 1 << 20
SAID_BYTES_MAX = 2_000
"""How much of a dead child's error output is shown: the end of a traceback."""
_ERROR = b"!"
"""The prefix that marks a line from the child as an error message instead of JSON. Valid JSON never starts with it."""


class ChildLost(HarnessError):
    """Raised if a child process has exited or has not answered in time. In both cases it is no longer running."""


def death(name: str, exit_code: int | None, said: bytes = b"") -> str:
    """Return the error message for a child process that exited prematurely.

    ``said`` is the child's error output. It is empty if the user has already seen that output.
    """
    words = said[-SAID_BYTES_MAX:].decode(errors="replace").strip()
    return f"{name} ended {describe_exit(exit_code)}" + (f"; it said: {words}" if words else "")


class _Lines:
    """Reads bytes from a file descriptor, and buffers them as complete lines."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self.has_ended = False
        self.whole: deque[bytes] = deque()
        self._begun = bytearray()

    @property
    def is_awaited(self) -> bool:
        return not self.whole and not self.has_ended

    def read(self) -> None:
        """Read the available bytes and split them into lines. The descriptor must be readable."""
        data = os.read(self.descriptor, READ_BYTES)
        self.has_ended = not data
        self._begun += data
        if b"\n" in data:
            *lines, self._begun = self._begun.split(b"\n")
            self.whole.extend(map(bytes, lines))

    def wait(self, timeout_s: float | None) -> None:
        """Block until a complete line or the end of the input has arrived, for at most ``timeout_s``."""
        give_up_s = None if timeout_s is None else time.monotonic() + timeout_s
        while self.is_awaited and _is_ready(self.descriptor, select.POLLIN, give_up_s):
            self.read()


def _is_ready(descriptor: int, event: int, give_up_s: float | None) -> bool:
    poll = select.poll()
    poll.register(descriptor, event)
    return bool(poll.poll(None if give_up_s is None else max(0.0, give_up_s - time.monotonic()) * 1e3))


class ChildProcess:
    """Starts ``work(job, parent)`` in a new process. ``work`` and the job's class must be importable by their names.

    - ``name``: what errors call the child, such as "the load generator".
    - ``start_s``: the timeout for its first message.
    - ``grace_s``: how long it may outlive its parent. It notices the parent's end as the end of its input.
    - ``is_quiet``: keep its error output from the user, unless it dies.

    Every method that waits raises ChildLost. Call ``end`` in any case.
    """

    def __init__[Job](
        self,
        name: str,
        work: Callable[[Job, Parent], None],
        job: Job,
        *,
        start_s: float = START_S,
        grace_s: float = 0.0,
        is_quiet: bool = False,
    ) -> None:
        self.name = name
        self._start_s = start_s
        self._has_spoken = False
        self._errors = tempfile.TemporaryFile() if is_quiet else None  # noqa: SIM115 - ``end`` closes it
        names = (f"{each.__module__}:{each.__qualname__}" for each in (work, type(job)))
        self._process = subprocess.Popen(
            [*module_command(__name__), *names, str(os.getpid()), str(grace_s)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._errors,
            start_new_session=True,  # Ctrl-C is for the parent, which then ends the child.
        )
        assert self._process.stdin is not None, "the process has no pipe for stdin"
        assert self._process.stdout is not None, "the process has no pipe for stdout"
        self._input = self._process.stdin
        self._output = self._process.stdout
        self.pid = self._process.pid
        os.set_blocking(self._input.fileno(), False)
        self._lines = _Lines(self._output.fileno())
        self._unsent = bytearray()
        self.send(job)

    @property
    def exit_code(self) -> int | None:
        """The exit code, or None while the child runs."""
        return self._process.poll()

    def send(self, *messages: object) -> None:
        """Send these messages to the child without blocking.

        Data that does not fit into the pipe is buffered, and is written the next time that a method waits for the
        child.
        """
        self._unsent += msgspec.json.Encoder().encode_lines(messages)
        self._write()

    def close_input(self) -> None:
        """Close the child's input, to signal that no more messages follow.

        Messages that are still buffered are discarded, so call ``drain`` first after sending a lot of data.
        """
        self._unsent.clear()
        self._input.close()

    def receive[Message](self, kind: type[Message], timeout_s: float | None = None) -> Message:
        """Return the child's next message.

        Raises Refused if the child reports an error, and ChildLost if it has exited or does not answer in time.
        """
        timeout_s = self._timeout_s(timeout_s)
        give_up_s = None if timeout_s is None else time.monotonic() + timeout_s
        while self._unsent and _is_ready(self._input.fileno(), select.POLLOUT, give_up_s):
            self._write()
        self._lines.wait(None if give_up_s is None else give_up_s - time.monotonic())
        return self._take(kind, timeout_s)

    async def receive_async[Message](self, kind: type[Message], timeout_s: float | None = None) -> Message:
        """The async version of ``receive``: return the child's next message.

        While it waits for the child's first message, it also writes any outgoing data that ``send`` has buffered. Later
        calls do not, so from then on the caller must call ``drain`` to write that data.
        """
        import asyncio

        timeout_s = self._timeout_s(timeout_s)
        loop = asyncio.get_running_loop()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                if not self._has_spoken:
                    await self.drain()
                while self._lines.is_awaited:
                    await _until_ready(self._lines.descriptor, loop.add_reader, loop.remove_reader)
                    self._lines.read()
        return self._take(kind, timeout_s)

    async def drain(self) -> None:
        """Wait until all data buffered by ``send`` is written to the child's pipe, or the child has exited.

        Only one task may call this at a time.
        """
        import asyncio

        loop = asyncio.get_running_loop()
        while self._unsent:
            await _until_ready(self._input.fileno(), loop.add_writer, loop.remove_writer)
            self._write()

    def end(self, grace_s: float = 0.0) -> None:
        """Close the child's input, and kill the child if it still runs after ``grace_s``. Idempotent."""
        self.close_input()
        self._output.close()  # Otherwise a child with much to say would wait for a reader.
        self._lines.has_ended = True
        if self._errors is not None:
            self._errors.close()
        self._kill_after(grace_s)

    def _kill_after(self, grace_s: float) -> None:
        try:
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(grace_s)
        finally:
            if self._process.poll() is None:
                self._process.kill()
                self._process.wait()

    def _write(self) -> None:
        try:
            del self._unsent[: os.write(self._input.fileno(), self._unsent)]
        except BlockingIOError:
            pass
        except BrokenPipeError, ValueError:  # The child has ended, as ``receive`` will say, or ``end`` was called.
            self._unsent.clear()

    def _timeout_s(self, given_s: float | None) -> float | None:
        return self._start_s if given_s is None and not self._has_spoken else given_s

    def _take[Message](self, kind: type[Message], timeout_s: float | None) -> Message:
        if self._lines.whole:
            line = self._lines.whole.popleft()
            self._has_spoken = True
            if line.startswith(_ERROR):
                raise Refused(msgspec.json.decode(line.removeprefix(_ERROR), type=str))
            return msgspec.json.decode(line, type=kind)
        if not self._lines.has_ended:
            self._kill_after(0.0)
            raise ChildLost(f"{self.name} did not answer within {timeout_s:g} s, and was killed")
        self._kill_after(EXIT_S)
        said = b""
        if self._errors is not None and not self._errors.closed:
            self._errors.seek(max(0, os.fstat(self._errors.fileno()).st_size - SAID_BYTES_MAX))
            said = self._errors.read()
        raise ChildLost(death(self.name, self.exit_code, said))


async def _until_ready(descriptor: int, add: Callable[..., object], remove: Callable[[int], object]) -> None:
    import asyncio

    ready = asyncio.Event()
    add(descriptor, ready.set)
    try:
        await ready.wait()
    finally:
        remove(descriptor)


# ---- in the child


class Parent:
    """The object through which a child process sends messages to its parent, and receives the parent's messages."""

    def __init__(self) -> None:
        self._lines = _Lines(0)
        self._output = os.dup(1)
        self._sending = threading.Lock()
        os.dup2(2, 1)  # An adapter may print.

    def fileno(self) -> int:
        """Return the descriptor that becomes readable with the next message, or at the end of the input."""
        return self._lines.descriptor

    def send(self, message: object) -> None:
        """Send a message, from any thread. It is no error if the parent has gone."""
        self._write(msgspec.json.encode(message))

    def receive[Message](self, kind: type[Message]) -> Message | None:
        """Wait for the next message. Return None at the end of the input."""
        self._lines.wait(None)
        return msgspec.json.decode(self._lines.whole.popleft(), type=kind) if self._lines.whole else None

    def receive_all[Message](self, kind: type[Message], timeout_s: float) -> list[Message] | None:
        """Wait up to ``timeout_s`` for a message from the parent, and then return all messages that have arrived.

        Return None if the input is closed and no message is left.
        """
        self._lines.wait(timeout_s)
        lines, self._lines.whole = self._lines.whole, deque()
        return None if self._lines.has_ended and not lines else [*map(msgspec.json.Decoder(kind).decode, lines)]

    def _write(self, line: bytes) -> None:
        left = memoryview(line + b"\n")
        with self._sending, suppress(BrokenPipeError):
            while left:
                left = left[os.write(self._output, left) :]


def _end_after_parent(parent_pid: int, grace_s: float) -> None:
    while os.getppid() == parent_pid:
        time.sleep(WATCH_S)
    time.sleep(grace_s)
    os._exit(1)


def _main(work_name: str, job_name: str, parent_pid: str, grace_s: str) -> None:
    threading.Thread(target=_end_after_parent, args=(int(parent_pid), float(grace_s)), daemon=True).start()
    parent = Parent()
    work: Callable[[Any, Parent], None] = pkgutil.resolve_name(work_name)
    try:
        if (job := parent.receive(pkgutil.resolve_name(job_name))) is not None:
            work(job, parent)
    except HarnessError as error:
        parent._write(_ERROR + msgspec.json.encode(str(error)))


if __name__ == "__main__":
    _main(*sys.argv[1:])
