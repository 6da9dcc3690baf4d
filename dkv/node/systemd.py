"""Reports the node's state to systemd, using ``sd_notify(3)``. Without ``NOTIFY_SOCKET`` it does nothing.

The node is reported as *ready* once it listens and has loaded its data. It does not wait for other nodes, because
otherwise the first node of a stopped cluster would never finish starting. Use ``/readyz`` to see whether the node
serves requests.

Invariant: no call waits for systemd, and a failure to reach systemd never harms the node.
"""

import asyncio
import logging
import os
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final

STATUS_INTERVAL_S: Final = 0.5
"""How often the node's status text, such as its Raft role, is checked. It is sent to systemd only if it has changed."""

FEEDS_PER_TIMEOUT: Final = 4
"""How many keep-alive messages are sent to systemd's watchdog per watchdog timeout.

With four, the event loop may stall for three quarters of the timeout without triggering the watchdog.
"""

EXTEND_INTERVAL_S = 1.0
EXTENSION_S: Final = 60
"""The number of seconds by which a starting node asks systemd to extend its startup timeout.

The node repeats this request every ``EXTEND_INTERVAL_S`` until it is ready, but only if it has used CPU time in that
interval. So a start that hangs while waiting for the disk still times out.
"""

STOP_S: Final = 30
"""The time that a stopping node requests from systemd in addition to its shutdown delay.

It is needed to transfer the leadership and to finish the requests in flight.
"""

WORK_S_MIN: Final = 0.001
"""The minimum CPU time per ``EXTEND_INTERVAL_S`` at which a starting node counts as making progress."""

UNSENT_MAX: Final = 16
"""How many messages are kept for another attempt while systemd's queue is full."""

log = logging.getLogger(__name__)


def watchdog_timeout_s(environ: Mapping[str, str], pid: int) -> float | None:
    """Return the timeout of the watchdog that watches the process ``pid``, as ``sd_watchdog_enabled(3)`` does."""
    text = environ.get("WATCHDOG_USEC", "")
    if not (text.isascii() and text.isdigit() and len(text) <= 20) or environ.get("WATCHDOG_PID", str(pid)) != str(pid):
        return None
    return int(text) / 1e6 or None


class ServiceManager:
    """The connection to systemd at the ``NOTIFY_SOCKET`` in ``environ``. It is open from construction until
    ``close``.
    """

    def __init__(self, environ: Mapping[str, str]) -> None:
        name = environ.get("NOTIFY_SOCKET", "")
        self._address = f"\0{name[1:]}" if name.startswith("@") else name
        self._watchdog_s = watchdog_timeout_s(environ, os.getpid())
        self._unsent: deque[str] = deque(maxlen=UNSENT_MAX)
        self._is_ready = self._is_stopping = self._has_warned = False
        self._start_is_over = threading.Event()
        # A thread, because the imports and the reading of the log block the main thread.
        self._extender = threading.Thread(target=self._extend_start, name="start", daemon=True)
        self._socket: socket.socket | None = None
        if name:
            self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
            self._socket.setblocking(False)
            self._extender.start()

    def ready(self) -> None:
        """Tell systemd that the node has finished starting. Further calls have no effect."""
        if not self._is_ready and not self._is_stopping:
            self._is_ready = True
            self._end_start()
            self._tell("READY=1")

    @contextmanager
    def reloading(self) -> Iterator[None]:
        """A context manager that reports to systemd that the node is reloading while the block runs.

        Nothing is reported while the node is still starting, because systemd would mistake the end of the reload for
        the node becoming ready.
        """
        is_told = self._is_ready and not self._is_stopping
        if is_told:
            self._tell(f"RELOADING=1\nMONOTONIC_USEC={time.monotonic_ns() // 1000}")
        try:
            yield
        finally:
            if is_told and not self._is_stopping:
                self._tell("READY=1")

    def stopping(self, delay_s: float = 0.0) -> None:
        """Tell systemd that the node is stopping. Further calls have no effect.

        ``delay_s`` is how long the node will keep serving before it shuts down.
        """
        if not self._is_stopping:
            self._is_stopping = True
            self._end_start()
            extension = f"\nEXTEND_TIMEOUT_USEC={round((delay_s + STOP_S) * 1_000_000)}" if delay_s else ""
            self._tell(f"STOPPING=1\nSTATUS=stopping{extension}")

    async def follow(self, describe: Callable[[], str]) -> None:
        """Feed the watchdog, and report each change of ``describe()``, until cancelled."""
        interval_s = min(STATUS_INTERVAL_S, (self._watchdog_s or float("inf")) / FEEDS_PER_TIMEOUT)
        told = ""
        fed_at = float("-inf")
        while self._socket is not None:
            if not self._is_stopping and (status := describe()) != told:
                told = status
                self._unsent.append(f"STATUS={' '.join(status.split())}")
            self._flush()
            now = time.monotonic()
            is_due = self._watchdog_s is not None and now + interval_s > fed_at + self._watchdog_s / FEEDS_PER_TIMEOUT
            if is_due and self._send("WATCHDOG=1"):
                fed_at = now
            await asyncio.sleep(interval_s)

    def close(self) -> None:
        self._end_start()
        if self._socket is not None:
            self._socket.close()

    def _end_start(self) -> None:
        """Stop the thread that keeps asking systemd to extend the startup timeout.

        This waits for the thread to end, which is almost instant. So none of its requests can arrive after a message
        that the caller sends next, such as ``READY=1``.
        """
        self._start_is_over.set()
        if self._extender.is_alive():
            self._extender.join()

    def _extend_start(self) -> None:
        worked_s = float("-inf")
        while True:
            before_s, worked_s = worked_s, time.process_time() - time.thread_time()
            if worked_s - before_s >= WORK_S_MIN:
                self._send(f"EXTEND_TIMEOUT_USEC={EXTENSION_S * 1_000_000}")
            if self._start_is_over.wait(EXTEND_INTERVAL_S):
                return

    def _tell(self, message: str) -> None:
        self._unsent.append(message)
        self._flush()

    def _flush(self) -> None:
        while self._unsent and self._send(self._unsent[0]):
            self._unsent.popleft()

    def _send(self, message: str) -> bool:
        """Send one message to systemd. Return False if sending failed and should be retried."""
        try:
            if self._socket is not None:
                self._socket.sendto(message.encode(errors="replace"), self._address)
        except OSError as error:
            if not self._has_warned and not isinstance(error, BlockingIOError):
                self._has_warned = True
                log.warning("the service manager at NOTIFY_SOCKET cannot be reached, and may stop this node: %s", error)
            return False
        return True
