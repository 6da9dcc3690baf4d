"""Parses and formats durations, counts and values, for user input and for messages to users. Does no I/O."""

import math
import re
from collections.abc import Sequence
from datetime import MAXYEAR, MINYEAR, datetime, timedelta
from typing import Final

UNIT_S: Final = {"us": 1e-6, "µs": 1e-6, "ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}

TIMES_WITH_UNIT: Final = "500ms, 30s, 1m30s, 1.5h or 2d"
TIMES: Final = f"{TIMES_WITH_UNIT}, or as a number of seconds"
"""Examples of the accepted ways to write a duration, for error messages.

Every error about an invalid duration shows this text or ``TIMES_WITH_UNIT``, after the words "written as".
"""

MOMENTS: Final = "an age such as 10m, or a time such as 2027-01-05T03:12Z"
"""The accepted ways to write a point in time, for error messages."""

_PART: Final = re.compile(r"([0-9.]++)([a-zµ]++)")
_PARTS: Final = re.compile(f"(?:{_PART.pattern})+")

QUOTED_CHARS_MAX: Final = 64
"""The maximum length of a value that is quoted in an error message.

It is long enough to recognize a key or a name. It is short enough that a file pasted by mistake does not hide the rest
of the message.
"""

QUOTED_KEYS_MAX: Final = 20
"""How many keys an error message names, so that its advice stays on the screen."""


def seconds_in(text: str, *, needs_unit: bool = False) -> float:
    """Parse a duration such as ``500ms`` or ``1m30s`` into seconds.

    Invalid text gives NaN, so that the caller's range check rejects it. Units must be in descending order, because
    ``30s1m`` and ``1m1m`` are probably typos.

    A number without a unit means seconds. With ``needs_unit`` it is invalid instead. Use that option where a user might
    expect a bare number to mean milliseconds.
    """
    try:
        if text[-1:].isdigit() or not _PARTS.fullmatch(text.strip()):  # Each request of a client has a bare number.
            return math.nan if needs_unit else float(text)
        total_s = 0.0
        last_unit_s = math.inf
        for number, unit in _PART.findall(text):
            if UNIT_S[unit] >= last_unit_s:
                return math.nan
            last_unit_s = UNIT_S[unit]
            total_s += float(number) * last_unit_s
    except KeyError, ValueError:
        return math.nan
    return total_s


def moment_in(text: str, now: datetime) -> datetime | None:
    """Parse an age, which counts back from ``now``, or a time in ISO 8601, which may lack its zone. None if invalid."""
    age_s = seconds_in(text, needs_unit=True)
    try:
        moment = datetime.fromisoformat(text.strip()) if math.isnan(age_s) else now - timedelta(seconds=age_s)
    except ValueError, OverflowError:
        return None
    return moment if MINYEAR < moment.year < MAXYEAR else None  # Otherwise it might not exist in every zone.


def local_text(moment: datetime) -> str:
    """Format a time in the local zone. It has microseconds, so that it selects one change."""
    return moment.astimezone().isoformat(timespec="microseconds")


def duration_text(duration_s: float) -> str:
    """Format a duration in the largest unit that needs no fraction, as in ``30d`` or ``90s``."""
    for unit in ("d", "h", "m"):
        if duration_s >= UNIT_S[unit] and duration_s % UNIT_S[unit] == 0:
            return f"{duration_s // UNIT_S[unit]:.0f}{unit}"
    return f"{duration_s:.12g}s"


def counted(how_many: int, one: str, many: str = "") -> str:
    """Format a count, as in ``1 round`` or ``5 rounds``."""
    return f"{how_many:,} {one if how_many == 1 else many or one + 's'}"


def quoted(value: object) -> str:
    """Quote a value for an error message, escaping invisible characters and truncating it. Never pass a secret."""
    if isinstance(value, str | bytes):
        return repr(value) if len(value) <= QUOTED_CHARS_MAX else f"{value[:QUOTED_CHARS_MAX]!r}…"
    text = repr(value)
    return text if len(text) <= QUOTED_CHARS_MAX else f"{text[:QUOTED_CHARS_MAX]}…"


def quoted_list(keys: Sequence[str]) -> str:
    """Quote the first keys for an error message, and count the others."""
    more = f" and {len(keys) - QUOTED_KEYS_MAX:,} more" if len(keys) > QUOTED_KEYS_MAX else ""
    return ", ".join(map(quoted, keys[:QUOTED_KEYS_MAX])) + more


def keys_text(key: str, is_prefix: bool) -> str:
    """Name a key or a prefix in a message. A prefix gets no ``*``, because no command takes one."""
    return f"the keys that begin with {quoted(key)}" if is_prefix else quoted(key)
