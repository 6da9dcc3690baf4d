r"""Prints untrusted text (keys, values, errors, paths) safely, and sets up robust standard output and error streams.

A terminal obeys escape sequences, and characters that change the direction of writing reorder the words around them. A
value in a history could use either to fake a verdict on the screen. So every unprintable character is written as an
escape, such as ``\x1b`` or ``\u202e``.
"""

import codecs
import io
import json
import os
import re
import sys
import unicodedata
from collections.abc import Sequence
from typing import Any, TextIO

lazy from rich.cells import cell_len

JOINERS = "\u200c\u200d"
"""The zero-width joiners, which are kept because they are part of words and emoji."""
MISTAKABLE = re.compile(r"[+-]?[\d.]+([eE][+-]?\d+)?|true|false|null|nil|nothing|\s.*|.*\s|.*\".*|", re.DOTALL)
"""Matches the strings that need quotes because they would otherwise look like a number, a keyword or an empty value."""


def clean(text: str) -> str:
    """Escape line breaks, control characters and invisible characters."""
    if text.isprintable():
        return text
    return "".join(
        c if c.isprintable() or c in JOINERS or unicodedata.category(c) == "Zs" else _escape(c) for c in text
    )


def _escape(character: str) -> str:
    return character.encode("unicode_escape", "surrogatepass").decode("ascii")


def shortened(text: str, chars_max: int) -> str:
    """Shorten a long text by cutting out its middle. The end is kept, because a traceback's last line matters most."""
    half = chars_max // 2
    return text if len(text) <= chars_max else f"{text[: half - 2]} … {text[-half + 1 :]}"


def bare(text: str) -> str:
    """Return the text as it is, or in quotes if it could be mistaken for something else."""
    return json.dumps(text, ensure_ascii=False) if MISTAKABLE.fullmatch(text) else text


def table(rows: Sequence[Sequence[str]], numbers_from: int = 99) -> list[str]:
    """Format rows as lines of aligned, escaped columns. Columns from ``numbers_from`` on are aligned right."""
    cells = [[clean(cell) for cell in row] for row in rows]
    if not cells:
        return []
    widths = [max(cell_len(row[column]) for row in cells) for column in range(len(cells[0]))]
    lines = []
    for row in cells:
        blanks = [" " * (width - cell_len(cell)) for cell, width in zip(row, widths, strict=True)]
        padded = [
            b + c if place >= numbers_from else c + b for place, (c, b) in enumerate(zip(row, blanks, strict=True))
        ]
        lines.append("  ".join(padded).rstrip())
    return lines


def duration(time_s: float) -> str:
    """Format a duration with about three digits: in milliseconds below one second, and otherwise in seconds."""
    if time_s == 0:
        return "0 ms"
    if time_s >= 10:
        return f"{time_s:.1f} s"
    if time_s >= 1:
        return f"{time_s:.2f} s"
    return f"{time_s * 1000:.{0 if time_s >= 0.1 else 1 if time_s >= 0.01 else 2}f} ms"


# ---- standard output and error that survive a closed pipe and a terminal that knows only ASCII


ERRORS = "dkv-harness"
"""The name under which ``_escape_unencodable`` is registered as a codec error handler."""


class Outlet(io.FileIO):
    """An output file that silently discards all further output once the reader has closed the pipe.

    That way a reader that stops early, such as ``| head -1`` or ``| grep -q``, does not change the command's exit code.
    A command that runs indefinitely can call ``unheard`` to learn that its output is being discarded.
    """

    unheard = False

    def write(self, data: Any, /) -> int:
        """Write the data. An error such as a full disk is raised only once, and later output is discarded."""
        if self.unheard:
            return memoryview(data).nbytes
        try:
            return super().write(data)
        except BrokenPipeError:
            self.unheard = True
            return memoryview(data).nbytes
        except OSError:
            self.unheard = True
            raise


def _escape_unencodable(error: UnicodeError) -> tuple[str | bytes, int]:
    """Replace a character that the encoding lacks by a backslash escape.

    An undecodable byte of a file name is written as that byte again.
    """
    if not isinstance(error, UnicodeEncodeError):
        raise error
    character = error.object[error.start]
    if "\udc80" <= character <= "\udcff":
        return bytes([ord(character) - 0xDC00]), error.start + 1
    return _escape(character), error.start + 1


codecs.register_error(ERRORS, _escape_unencodable)


def prepare() -> None:
    """Replace this process's standard output and error by streams that use ``Outlet`` and ``ERRORS``."""
    sys.stdout, sys.stderr = _opened(sys.stdout, 1), _opened(sys.stderr, 2)


def _opened(stream: TextIO | None, descriptor: int) -> TextIO:
    if stream is None:  # The stream was closed before the program started (`>&-`).
        return open(os.devnull, "w", encoding="utf-8")
    stream.flush()
    outlet = Outlet(descriptor, "wb", closefd=False)
    is_terminal = outlet.isatty()
    return io.TextIOWrapper(
        io.BufferedWriter(outlet),
        encoding=stream.encoding,
        errors=ERRORS,
        line_buffering=is_terminal or descriptor == 2,
    )


def unheard() -> bool:
    """Whether standard output is being discarded, because its reader is gone or a write has failed."""
    raw = getattr(getattr(sys.stdout, "buffer", None), "raw", None)
    return isinstance(raw, Outlet) and raw.unheard
