r"""What others wrote (keys, values, errors, paths) on a line of ours: it stays text, whatever is in it.

A terminal obeys escape sequences, and letters that turn the direction of writing move the words around them: a history
could print a verdict of its own. So whatever is not for reading is written out, as ``\x1b`` or ``\u202e``.
"""

from __future__ import annotations

import codecs
import io
import json
import os
import re
import sys
import unicodedata
from collections.abc import Sequence
from typing import Any, TextIO

JOINERS = "\u200c\u200d"
"""Part of words and emoji; they only change the letters beside them."""
MISTAKABLE = re.compile(r"[+-]?[\d.]+([eE][+-]?\d+)?|true|false|null|nil|nothing|\s.*|.*\s|.*\".*|", re.DOTALL)
"""As a text, it looks like something else: a number, nothing at all."""


def clean(text: str) -> str:
    """On one line, and without anything that a terminal would obey or nobody sees."""
    if text.isprintable():
        return text
    return "".join(
        c if c.isprintable() or c in JOINERS or unicodedata.category(c) == "Zs" else _escape(c) for c in text
    )


def _escape(character: str) -> str:
    return character.encode("unicode_escape", "surrogatepass").decode("ascii")


def shortened(text: str, chars_max: int) -> str:
    """Both ends of a long text, since a traceback tells the most in its last line."""
    half = chars_max // 2
    return text if len(text) <= chars_max else f"{text[: half - 2]} … {text[-half + 1 :]}"


def bare(text: str) -> str:
    """A text without quotes, if it cannot be taken for anything else then."""
    return json.dumps(text, ensure_ascii=False) if MISTAKABLE.fullmatch(text) else text


def table(rows: Sequence[Sequence[str]], numbers_from: int = 99) -> list[str]:
    """Clean lines of columns that line up, two blanks between them; from column ``numbers_from`` on to the right."""
    from rich.cells import cell_len  # letters with marks, and those of double width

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


def counted(how_many: int, one: str, many: str = "") -> str:
    """``1 round``, ``5 rounds``."""
    return f"{how_many:,} {one if how_many == 1 else many or one + 's'}"


# Standard output and error as they are: a pipe that nobody reads any more, a terminal that knows only ASCII.
#
# A verb's result is its exit code, so a reader who has seen enough (``| head -1``, ``| grep -q``) changes nothing of
# it; a verb that would go on for ever asks ``unheard``.


ERRORS = "dkv-harness"
"""The name of ``plainly`` among Python's ways to treat characters that an encoding does not have."""
_PLAIN = {
    **dict(zip("·–—─━×µ●○■‖▲▌█▒░┃’“”", '-----xu*o#|^|#+.|\'""', strict=True)),
    **dict(zip("┌└┘│▶▼‘", "+++|>v'", strict=True)),
    "→": "->",
    "←": "<-",
    "↔": "<->",
    "↛": "-/->",
    "↮": "<-/->",
    "≥": ">=",
    "≤": "<=",
    "…": "...",
    "∅": "none",
    "∞": "inf",
    "✅": "yes",
    "❌": "no",
    "\ufffd": "?",
}
"""What this program writes itself, as a terminal that knows only ASCII can show it."""


class Outlet(io.FileIO):
    """Writes to a descriptor until the reader is gone, and from then on to nobody."""

    unheard = False

    def write(self, data: Any, /) -> int:
        """Raises OSError as ever, for a full disk say, but once: what is left in buffers cannot be written either."""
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


def plainly(error: UnicodeError) -> tuple[str | bytes, int]:
    """A character that the encoding does not have: in ASCII if it has a counterpart there, else as Python writes it.

    A byte of a file's name that was no text is that byte again.
    """
    if not isinstance(error, UnicodeEncodeError):
        raise error
    character = error.object[error.start]
    if "\udc80" <= character <= "\udcff":
        return bytes([ord(character) - 0xDC00]), error.start + 1
    return _PLAIN.get(character, character.encode("ascii", "backslashreplace").decode()), error.start + 1


codecs.register_error(ERRORS, plainly)


def prepare() -> None:
    """Make this process's standard output and error such streams."""
    sys.stdout, sys.stderr = _opened(sys.stdout, 1), _opened(sys.stderr, 2)


def _opened(stream: TextIO | None, descriptor: int) -> TextIO:
    if stream is None:  # it was closed before we began (`>&-`)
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
    """Whether nobody reads standard output any more."""
    raw = getattr(getattr(sys.stdout, "buffer", None), "raw", None)
    return isinstance(raw, Outlet) and raw.unheard
