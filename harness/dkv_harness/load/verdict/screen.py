"""Fits what dkv prints of a passing test on one screen, by leaving out what matters least. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum, auto
from typing import NamedTuple

LINES_MAX = 30
"""The height of a usual terminal."""
FLEET_LINES_MAX = 2 * LINES_MAX
"""The room for the results of a fleet, whose tables by name are what it is run for."""
EVENT_LINES_MAX = LINES_MAX // 4
"""The longest list of which each event gets a line when it is done. With their rows they fill half of the screen."""
MORE = "this summary is shortened to one screen; --dkv-out saves all results"


class Rank(IntEnum):
    """The kinds of lines, in the order in which they are left out."""

    PRINTED = auto()
    """What was printed while the test ran. Only a kept run has it again."""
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
    """Return at most ``room`` lines, unless more have the rank ALWAYS. MORE is for a run that is not kept."""
    new = [line for line in every if line.rank is not Rank.PRINTED]
    for least in Rank:
        shown = [line.text for line in new if line.rank >= least]
        if len(shown) < len(new) and not is_kept:
            shown.insert(0, MORE)
        if len(shown) <= room:
            break
    return shown
