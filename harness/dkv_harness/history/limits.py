"""Limits on the length of a history's tokens and lines, which are checked before anything is parsed.

A file may have any size. But an enormous token or line means that the file is damaged or is not a history, and it would
keep the readers busy for minutes. Each check looks no further ahead than its limit, so it refuses such a file at once.
"""

import re
from collections.abc import Iterable
from typing import Any

from dkv_harness.history.operations import HistoryError

TOKEN_CHARACTERS_MAX = 16 * 1024 * 1024
"""The longest token. It fits dkv's largest value, which is 2 MiB, or 12 MiB with every character written as an
escape.
"""

LINE_CHARACTERS_MAX = 4 * TOKEN_CHARACTERS_MAX
"""The longest line in formats with one event per line. A line may hold several values, and dkv returns up to 32 MiB of
them in one reply.
"""

LEVELS_MAX = 100
"""The maximum nesting depth of lists and maps in a history's values.

The file readers and the checker traverse values recursively, with up to four nested calls per level. Python allows
1,000 nested calls.
"""
TOO_DEEP = f"a value is nested more than {LEVELS_MAX} levels deep, which is the limit. Record a hash or a text of it"

WHOLE_TOKENS = re.compile(
    r"""(?: [\s,\[\](){}]++
          | "(?:[^"\\]++|\\.)*+"            # a string
          | [^\s,"\[\](){};\\]++(?=.)       # a number or a word, if its end is in sight
          | ;[^\n]*+\n | \\.                # EDN's comments and characters
        )*+""",
    re.VERBOSE | re.DOTALL,
)
"""Matches a sequence of complete EDN or JSON tokens. It stops before a token that extends past the searched range.

The repetition is possessive (``*+``), because a plain ``*`` would use memory for each repetition.
"""


def refuse_long_tokens(text: str) -> None:
    """Raise HistoryError if an EDN or JSON token exceeds TOKEN_CHARACTERS_MAX.

    The length of lines is not checked, because a whole history may be on a single line.
    """
    place = 0
    while len(text) - place > TOKEN_CHARACTERS_MAX:
        found = WHOLE_TOKENS.match(text, place, place + TOKEN_CHARACTERS_MAX + 1)
        if found is None or found.end() == place:
            raise _too_long(text, place, "a string, word or comment of", TOKEN_CHARACTERS_MAX)
        place = found.end()


def refuse_long_lines(text: str) -> None:
    """Raise HistoryError if a line is too long."""
    if (place := long_line(text, LINE_CHARACTERS_MAX)) is not None:
        raise _too_long(text, place, "a length of", LINE_CHARACTERS_MAX)


def refuse_deep(values: Iterable[Any]) -> None:
    """Raise HistoryError if a value is nested too deeply. This is slow, so call it only to explain a RecursionError."""
    level = list(values)
    for _ in range(LEVELS_MAX + 1):
        nested = [value for value in level if isinstance(value, dict | list | tuple)]
        if not nested:
            return
        level = [item for value in nested for item in (value.values() if isinstance(value, dict) else value)]
    raise HistoryError(TOO_DEEP)


def long_line(text: str, characters_max: int) -> int | None:
    """Return where the first line of more than ``characters_max`` characters begins, or None if there is none."""
    place = 0
    while len(text) - place > characters_max:
        end = text.rfind("\n", place, place + characters_max + 1)
        if end < 0:
            return place
        place = end + 1
    return None


def _too_long(text: str, place: int, what: str, characters_max: int) -> HistoryError:
    line = text.count("\n", 0, place) + 1
    return HistoryError(
        f"line {line} has {what} more than {characters_max:,} characters, which is the limit; it begins with "
        f"{text[place : place + 20]!r}. See whether the file is damaged there, or record hashes of such large values"
    )
