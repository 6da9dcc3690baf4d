"""The node's log: one JSON object per line, written by a dedicated thread.

The event loop only puts records into a bounded queue. If the queue is full, as with a pipe that is not read, lines are
dropped and counted, and the next line has the field ``dropped``. A blocked log must never block the event loop. That
happened to etcd (etcd-io/etcd#22214), whose reads hung while its health check passed.
"""

import copy
import logging
import os
import queue
import threading
from collections.abc import Hashable
from datetime import UTC, datetime
from logging.handlers import QueueHandler
from pathlib import Path
from typing import Any, Final

import msgspec

QUEUE_LINES_MAX: Final = 10_000
"""The capacity of the queue, which is some megabytes. Normally no more than a few lines are waiting."""

STOP_S: Final = 2.0
"""How long ``stop`` waits for queued lines to be written. A blocked pipe must not keep the process from exiting."""

REMIND_S: Final = 60.0
REMIND_S_MAX: Final = 3600.0
"""The longest interval between log lines about the same persistent problem.

The interval starts at ``REMIND_S``, and doubles after each line until it reaches this value.
"""

REMINDERS_MAX: Final = 256
"""How many conditions ``Reminders`` tracks before it forgets the oldest.

The limit is needed because traffic from outside can cause any number of distinct conditions.
"""

LINES_PER_SECOND: Final = 10

_STANDARD: Final = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "dropped", "taskName"}
"""The attributes that every log record has. Any other attribute came from ``extra``, and becomes a JSON field."""

_FORMATTER: Final = logging.Formatter()


class Reminders:
    """Limits how often each lasting condition is logged."""

    def __init__(self) -> None:
        self._schedule: dict[Hashable, tuple[float, float]] = {}

    def is_due(self, what: Hashable, now: float) -> bool:
        """Return whether ``what`` should be logged now, and if so, record that it was."""
        due, pause_s = self._schedule.get(what, (now, REMIND_S))
        if now < due:
            return False
        if what not in self._schedule and len(self._schedule) >= REMINDERS_MAX:
            del self._schedule[next(iter(self._schedule))]
        self._schedule[what] = (now + pause_s, min(2 * pause_s, REMIND_S_MAX))
        return True


class Complaints:
    """A rate-limited log for requests, such as slow or failed ones, with at most ``LINES_PER_SECOND`` lines a second.

    An election under load causes thousands of 503s per second, and logging each would prolong the election. The next
    line that is written says how many were suppressed. The metrics count all requests.
    """

    def __init__(self, logger: logging.Logger) -> None:
        self._logger = logger
        self._second = 0
        self._written = 0
        self._suppressed = 0

    def note(self, now: float, level: int, event: str, error: BaseException | None = None, **fields: object) -> None:
        """Log a line with ``fields`` and the traceback of ``error``, unless this second's limit of lines is reached."""
        if int(now) != self._second:
            self._second = int(now)
            self._written = 0
        if self._written >= LINES_PER_SECOND:
            self._suppressed += 1
            return
        self._written += 1
        if self._suppressed:
            fields["suppressed"] = self._suppressed
            self._suppressed = 0
        self._logger.log(level, event, exc_info=error, extra=fields)


class LineFormatter:
    """Formats a record as one line of JSON, in bytes with a newline. It never raises."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._encode = msgspec.json.Encoder(enc_hook=repr).encode

    def line(self, record: logging.LogRecord) -> bytes:
        """Return the line: ``ts level event node logger``, then the fields of ``extra``, then ``traceback``."""
        fields: dict[str, Any] = {
            "ts": datetime.fromtimestamp(record.created, UTC).strftime("%Y-%m-%dT%H:%M:%S.")
            + f"{int(record.msecs):03d}Z",
            "level": record.levelname.lower(),
            "event": record.getMessage(),
            "node": self._node,
            "logger": record.name,
        }
        fields.update((name, value) for name, value in vars(record).items() if name not in _STANDARD)
        if record.exc_text:
            fields["traceback"] = record.exc_text
        if dropped := getattr(record, "dropped", 0):
            fields["dropped"] = dropped
        try:
            return self._encode(fields) + b"\n"
        except ValueError, TypeError, RecursionError:  # lone surrogates, keys that are no strings, cycles
            return self._encode({name: ascii(value) for name, value in fields.items()}) + b"\n"


class _DroppingQueueHandler(QueueHandler):
    """A logging handler that queues records, and drops them instead of waiting when the queue is full."""

    def __init__(self, lines: queue.Queue[logging.LogRecord | None]) -> None:
        super().__init__(lines)
        self.dropped = 0
        self._unreported = 0

    def prepare(self, record: logging.LogRecord) -> logging.LogRecord:
        """Return a copy of the record with its message and traceback already formatted.

        The arguments might change before the writer thread runs, and the traceback would keep objects alive.
        """
        record = copy.copy(record)
        record.msg = record.getMessage()
        record.args = None
        if record.exc_info:
            record.exc_text = _FORMATTER.formatException(record.exc_info)
            record.exc_info = None
        return record

    def enqueue(self, record: logging.LogRecord) -> None:
        if self._unreported:
            record.dropped = self._unreported
        try:
            self.queue.put_nowait(record)
        except queue.Full:
            self.dropped += 1
            self._unreported += 1
        else:
            self._unreported = 0


class Log:
    """The running log: its queue and its writer thread. Call ``stop`` at the end."""

    def __init__(self, fd: int, node: str, lines_max: int) -> None:
        self._fd = fd
        self._formatter = LineFormatter(node)
        self._lines: queue.Queue[logging.LogRecord | None] = queue.Queue(lines_max)
        self.entrance = _DroppingQueueHandler(self._lines)
        self._unwritten = 0
        # A daemon thread, so that the process can exit even if the pipe stays blocked.
        self._writer = threading.Thread(target=self._write, name="log", daemon=True)
        self._writer.start()

    @property
    def dropped(self) -> int:
        """The number of lines lost to a full queue or a failed write."""
        return self.entrance.dropped + self._unwritten

    def stop(self) -> None:
        """Detach from the root logger, and wait a limited time for the queued lines to be written."""
        logging.getLogger().removeHandler(self.entrance)
        logging.captureWarnings(False)
        try:
            self._lines.put(None, timeout=STOP_S)
        except queue.Full:
            return
        self._writer.join(STOP_S)
        if not self._writer.is_alive():
            os.close(self._fd)

    def _write(self) -> None:
        while (record := self._lines.get()) is not None:
            line = memoryview(self._formatter.line(record))
            try:
                while line:
                    line = line[os.write(self._fd, line) :]
            except OSError:  # The pipe's reader is gone or the disk is full, so this cannot be reported.
                self._unwritten += 1


def is_blocked() -> bool:
    """Return whether the log's queue is full, so that lines are being lost."""
    return any(
        isinstance(handler, _DroppingQueueHandler) and isinstance(handler.queue, queue.Queue) and handler.queue.full()
        for handler in logging.getLogger().handlers
    )


def setup(node: str, *, level: str = "info", path: Path | None = None, lines_max: int = QUEUE_LINES_MAX) -> Log:
    """Send all logging of this process to stderr, or append it to ``path``. Raises ``OSError`` for a bad path."""
    # Use a separate descriptor, so that the writer thread holds no lock of sys.stderr when the interpreter exits.
    fd = os.dup(2) if path is None else os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    log = Log(fd, node, lines_max)
    root = logging.getLogger()
    root.addHandler(log.entrance)
    root.setLevel(level.upper())
    logging.captureWarnings(True)
    return log
