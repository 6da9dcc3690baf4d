"""``LogExcerpts`` puts the lines of the nodes' logs on the run's clock, and picks those around one moment.

Every program stamps its lines in its own way, or not at all, and faults set its clock. So a line's time is when the
testbed first saw it in the file: up to LOG_LOOK_S after it was written, or later if the program buffers its output.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from dkv_harness.history.records import LOG_LOOK_S, LogLine

LINES_BEFORE, LINES_AFTER, LINE_CHARS_MAX = 300, 60, 400
"""Of each log, so that it adds 150 KB to the page at most."""
READ_BYTES_MAX = 512 << 10
"""On either side of the moment."""

LogFiles = Callable[[], Mapping[tuple[str, str], Path]]
"""Gives the present logs by their node and their source."""


@dataclass
class _Growth:
    """The size of one file at each look that found it longer."""

    path: Path
    times_s: list[float] = field(default_factory=list)
    sizes: list[int] = field(default_factory=list)


class LogExcerpts:
    """Keeps only sizes while a run lasts, and reads the files at its end."""

    def __init__(self, files: LogFiles, clock: Callable[[], float]) -> None:
        self._files, self._clock = files, clock
        self._logs: dict[tuple[str, str], _Growth] = {}

    async def run(self) -> None:
        """Look until this is cancelled."""
        while True:
            self.look()
            await asyncio.sleep(LOG_LOOK_S)

    def look(self) -> None:
        for key, path in self._files().items():
            self._logs.setdefault(key, _Growth(path))
        for log in self._logs.values():
            with suppress(OSError):  # The node has not written yet.
                if (size := log.path.stat().st_size) > (log.sizes[-1] if log.sizes else 0):
                    log.times_s.append(round(self._clock(), 3))
                    log.sizes.append(size)

    def around(self, moment_s: float) -> list[LogLine]:
        """Of all logs, in the order of time."""
        lines = []
        for (node, source), log in self._logs.items():
            with suppress(OSError):  # The verdict does not depend on a log that is gone.
                lines += [LogLine(time_s, node, source, text) for time_s, text in _excerpt(log, moment_s + LOG_LOOK_S)]
        return sorted(lines, key=lambda line: line.time_s)


def _excerpt(log: _Growth, until_s: float) -> list[tuple[float, str]]:
    if not log.sizes:
        return []
    looks = bisect_right(log.times_s, until_s)
    middle = log.sizes[looks - 1] if looks else 0
    start, end = max(0, middle - READ_BYTES_MAX), min(log.sizes[-1], middle + READ_BYTES_MAX)
    with log.path.open("rb") as file:
        file.seek(start)
        lines = [*_lines(file.read(end - start), start)][start > 0 :]  # The first may have lost its beginning.
    before = bisect_right(lines, middle, key=lambda line: line[0])
    return [
        (log.times_s[bisect_left(log.sizes, line_end)], _clipped(text.decode(errors="replace")))
        for line_end, text in lines[max(0, before - LINES_BEFORE) : before + LINES_AFTER]
    ]


def _lines(data: bytes, offset: int) -> Iterator[tuple[int, bytes]]:
    """Those that say anything, each with the offset of its end."""
    for line in data.splitlines(keepends=True):
        offset += len(line)
        if line.strip():
            yield offset, line.rstrip()


def _clipped(text: str) -> str:
    """Both ends stay, since a traceback in one line has its error last."""
    half = LINE_CHARS_MAX // 2
    return text if len(text) <= LINE_CHARS_MAX else f"{text[: half - 1]}…{text[-half:]}"
