"""Shortens the output of a passing test to one screen, by leaving out the least important lines. Pure."""

from collections.abc import Sequence
from enum import IntEnum, auto
from typing import NamedTuple

LINES_MAX = 30
"""The height of a usual terminal."""
FLEET_LINES_MAX = 2 * LINES_MAX
"""The maximum number of lines for the results of a ``FleetUser`` test.

It is larger than LINES_MAX, because the tables by request name are the main result of such a test.
"""
EVENT_LINES_MAX = LINES_MAX // 4
"""If a test has at most this many events, it prints a full progress line as each event finishes.

That many progress lines and that many rows in the table of events together fill half of the screen.
"""
MORE = "this summary is shortened to one screen; --dkv-out saves all results"


class Rank(IntEnum):
    """The kinds of lines, in the order in which they are left out."""

    PRINTED = auto()
    """Lines that were already printed while the test ran. They are repeated only in the saved results."""
    NODES = auto()
    REMARKS = auto()
    STALLS_BY_NAME = auto()
    NAMES = auto()
    CODES = auto()
    FIGURES = auto()
    OUTSIDE_WINDOWS = auto()
    ALWAYS = auto()


class Line(NamedTuple):
    rank: Rank
    text: str


def lines(rank: Rank, *texts: str) -> list[Line]:
    return [Line(rank, text) for text in texts]


def fitted(every: Sequence[Line], room: int, *, is_kept: bool) -> list[str]:
    """Return at most ``room`` lines, dropping the lowest ranks first. Lines of rank ALWAYS are never dropped.

    If lines are dropped and the results are not saved (``is_kept`` is false), the hint MORE is put first.
    """
    new = [line for line in every if line.rank is not Rank.PRINTED]
    for least in Rank:
        shown = [line.text for line in new if line.rank >= least]
        if len(shown) < len(new) and not is_kept:
            shown.insert(0, MORE)
        if len(shown) <= room:
            break
    return shown
