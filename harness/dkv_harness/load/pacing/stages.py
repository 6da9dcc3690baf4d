"""Parses a ramp such as ``30s:100,2m:100,10s:0``, and computes its level (users or rate) at a given time. Pure."""

import math
import re
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from dkv.notation import TIMES_WITH_UNIT, quoted, seconds_in
from dkv_harness.load.counters.by_stage import RateStage

_STAGE = re.compile(r"([^:]{1,32}):(\d{1,6})")


class Stage(NamedTuple):
    """One stage of a ramp: over ``duration_s``, the level moves linearly from the previous one (or 0) to ``level``."""

    duration_s: float
    level: int


def parse_stages(text: str, flag: str = "--dkv-ramp", what: str = "USERS") -> list[Stage]:
    """Parse a ramp. Raises ValueError, whose message uses ``flag`` and calls the levels ``what``."""
    stages = []
    for part in text.split(","):
        match = _STAGE.fullmatch(part.strip())
        if match is None or math.isnan(duration_s := seconds_in(match[1], needs_unit=True)):
            raise ValueError(
                f"{flag}: {quoted(part)} is not TIME:{what}; a ramp looks like 30s:100,2m:100,10s:0, "
                f"with times written as {TIMES_WITH_UNIT}"
            )
        stages.append(Stage(duration_s, int(match[2])))
    if not mean_level(stages):
        raise ValueError(
            f"{flag}: {text} makes no load; at least one stage needs a duration and a target above 0, as in 30s:100"
        )
    return stages


def mean_level(stages: Sequence[Stage]) -> float:
    """Return the time-weighted mean level of the ramp; 0 if its duration is 0."""
    area = sum(
        stage.duration_s * (before.level + stage.level) / 2 for before, stage in pairwise([Stage(0, 0), *stages])
    )
    return area and area / sum(stage.duration_s for stage in stages)


def level_at(stages: Sequence[Stage], time_s: float) -> float | None:
    """Return the level ``time_s`` after the ramp's start, or None once the last stage is over."""
    before = 0
    for duration_s, level in stages:
        if time_s < duration_s:
            return before + (level - before) * time_s / duration_s
        before = level
        time_s = time_s - duration_s
    return None


def stage_at(stages: Sequence[Stage], time_s: float) -> RateStage | None:
    """Return the stage that runs ``time_s`` after the ramp's start, or None once the last is over."""
    for number, (before, stage) in enumerate(pairwise([Stage(0, 0), *stages]), 1):
        if time_s < stage.duration_s:
            return RateStage(number, before.level, stage.level)
        time_s -= stage.duration_s
    return None


def users_at(stages: Sequence[Stage], time_s: float) -> int | None:
    """Return ``level_at`` rounded up to a whole number of users."""
    return None if (level := level_at(stages, time_s)) is None else math.ceil(level)
