"""How times, counts and values are written, in what users type and in what they are told. Pure."""

from __future__ import annotations

import math
import re
from typing import Final

UNIT_S: Final = {"us": 1e-6, "ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3600.0}

QUOTED_CHARS_MAX: Final = 64
"""Enough to recognize a key or a name, while a file that was pasted by mistake does not bury the advice."""


def seconds_in(text: str) -> float:
    """Parse ``500ms``, ``30s``, ``5m``, ``1h`` or a number of seconds. Other text gives NaN, which is in no range."""
    with_unit = re.fullmatch(r"([0-9.]+)([a-z]+)", text.strip())
    try:
        return float(with_unit[1]) * UNIT_S[with_unit[2]] if with_unit else float(text)
    except (KeyError, ValueError):
        return math.nan


def counted(how_many: int, one: str, many: str = "") -> str:
    """Format a count, as in ``1 round`` or ``5 rounds``."""
    return f"{how_many:,} {one if how_many == 1 else many or one + 's'}"


def quoted(value: object) -> str:
    """Show a value in an error message, with its invisible characters, and shortened. Never pass a secret."""
    if isinstance(value, str | bytes):
        return repr(value) if len(value) <= QUOTED_CHARS_MAX else f"{value[:QUOTED_CHARS_MAX]!r}…"
    text = repr(value)
    return text if len(text) <= QUOTED_CHARS_MAX else f"{text[:QUOTED_CHARS_MAX]}…"
