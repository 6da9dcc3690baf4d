"""The stages of a ramp, such as ``30s:100,2m:100,10s:0``, and how many users they want at a given time. Pure."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from typing import NamedTuple

_STAGE = re.compile(r"(\d{1,6})([smh]):(\d{1,6})")
_UNIT_S = {"s": 1, "m": 60, "h": 3600}


class Stage(NamedTuple):
    """Within ``duration_s`` the number of users goes evenly from that of the stage before, or 0, to ``users``."""

    duration_s: int
    users: int


def parse_stages(text: str) -> list[Stage]:
    """Raises ValueError."""
    stages = []
    for part in text.split(","):
        if (match := _STAGE.fullmatch(part.strip())) is None:
            raise ValueError(f"--dkv-ramp: {part!r} is not TIME:USERS; a ramp looks like 30s:100,2m:100,10s:0")
        stages.append(Stage(int(match[1]) * _UNIT_S[match[2]], int(match[3])))
    if not any(stage.duration_s for stage in stages) or not any(stage.users for stage in stages):
        raise ValueError(f"--dkv-ramp: {text} makes no load; it needs some time and some users, as in 30s:100")
    return stages


def users_at(stages: Sequence[Stage], time_s: float) -> int | None:
    """None once the last stage is over."""
    before = 0
    for duration_s, users in stages:
        if time_s < duration_s:
            return math.ceil(before + (users - before) * time_s / duration_s)
        before, time_s = users, time_s - duration_s
    return None
