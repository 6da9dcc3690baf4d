"""Writes the lines of ``dkv export``, so that an export which ends early cannot be mistaken for a complete one.

Invariant: until the export is complete, the last line that was written lacks its closing brace. So ``dkv import``
refuses the output of a process that was killed. Holding back only the line break would not do, since a file's last line
needs none.
"""

from collections.abc import Callable, Iterator
from concurrent.futures import wait
from contextlib import contextmanager, suppress
from select import PIPE_BUF
from typing import Final

from dkv.cli.commands import Unwritten, write_bytes
from dkv.cli.import_files import INCOMPLETE
from dkv.runtime.daemon_thread import in_thread

LINE_END: Final = b"}\n"

LAST_LINE_S: Final = 2.0
"""How long an export that a signal ends waits for its reader to accept the end of the last line."""


@contextmanager
def export_output() -> Iterator[Callable[[bytes], None]]:
    """Provide a function that writes whole lines to standard output. The end of the block closes the last line.

    If the block raises, that line gets a mark, because a reader of the output cannot see the exit code. An export that
    fails before its first key stays empty, which ``--replace`` refuses too.
    """
    held_back = b""

    def write(lines: bytes) -> None:
        nonlocal held_back
        for piece in _pieces(lines):
            data = held_back + piece.removesuffix(LINE_END)
            write_bytes(data[:PIPE_BUF])
            held_back = LINE_END
            if rest := data[PIPE_BUF:]:  # Of one long write, a full pipe could take just the end of the line before.
                write_bytes(rest)

    def mark() -> None:
        if held_back:
            with suppress(Unwritten):
                write_bytes(INCOMPLETE + b"\n")

    try:
        yield write
    except SystemExit, KeyboardInterrupt:  # The command must end even if its reader has stopped reading.
        wait([in_thread(mark)], LAST_LINE_S)
        raise
    except Exception:
        mark()
        raise
    write_bytes(held_back)


def _pieces(lines: bytes) -> Iterator[bytes]:
    """Split ``lines`` into groups of lines that a pipe takes whole or not at all. A longer line is a group by itself.

    A larger write waits for a slow reader at an arbitrary byte, which may be the end of a line.
    """
    start = 0
    while start < len(lines):
        last_break = lines.rfind(b"\n", start, start + PIPE_BUF)
        if last_break < 0:
            last_break = lines.index(b"\n", start)
        yield lines[start : last_break + 1]
        start = last_break + 1
