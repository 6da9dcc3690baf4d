"""The types of the commands' arguments, such as a selector or a delay."""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from dataclasses import dataclass

from dkv.notation import TIMES_WITH_UNIT, quoted, seconds_in
from dkv_harness.cluster.selectors import ROLES
from dkv_harness.errors import UsageError

DELAY_S_MAX = 60.0
"""The longest delay that can be injected. It exceeds every timeout in dkv, so a slower link would act as a cut one."""


@dataclass(frozen=True, slots=True)
class Word:
    """An argument that is passed on as text. A list of events is checked against ``pattern`` before any node runs."""

    metavar: str
    pattern: str

    def fits(self, text: str) -> bool:
        return re.fullmatch(self.pattern, text) is not None


@dataclass(frozen=True, slots=True)
class Quantity:
    """An argument that is a number: text such as ``50ms`` in a command, and a float in pytest.

    ``parse`` raises UsageError. ``allows`` tells which floats a test may give, and ``allowed`` says that in words.
    """

    metavar: str
    parse: Callable[[str], float]
    show: Callable[[float], str]
    allows: Callable[[float], bool]
    allowed: str

    def fits(self, text: str) -> bool:
        """Return True, or raise a UsageError that says how the quantity is written."""
        self.parse(text)
        return True


def parse_duration(text: str) -> float:
    """Parse ``50ms`` or ``1.5s`` into seconds, or raise UsageError."""
    seconds = seconds_in(text, needs_unit=True)  # A bare 50 is more likely meant as milliseconds than as seconds.
    if math.isnan(seconds):
        raise UsageError(f"{quoted(text)} is not a duration, which is written as {TIMES_WITH_UNIT}")
    if seconds > DELAY_S_MAX:
        raise UsageError(f"{text} is more than {DELAY_S_MAX:g} s: `partition` cuts")
    return seconds


def parse_share(text: str) -> float:
    """Parse ``10%`` into 0.1, or raise UsageError. The minimum is 1%, below which timer errors would dominate."""
    if not re.fullmatch(r"(100|[1-9][0-9]?)%", text):
        raise UsageError(f"{text!r} is not a share of the time: write 1% to 100%")
    return int(text[:-1]) / 100


def _per_cent(share: float) -> str:
    return f"{share * 100:g}%"


NAME = Word("NAME", r"n[1-9]\d*")
_TERM = f"({NAME.pattern}|{'|'.join(ROLES)}|leader:[1-9]\\d*)"
SELECTOR = Word("SELECTOR", f"{_TERM}(,{_TERM})*")
FROM = Word("FROM", SELECTOR.pattern)
TO = Word("TO", SELECTOR.pattern)
SIDES = Word("SIDE[/SIDE...]", f"{_TERM}([,/]{_TERM})*")
DELAY = Quantity(
    "DELAY",
    parse_duration,
    show=lambda delay_s: f"{delay_s * 1000:g} ms",
    allows=lambda delay_s: 0 < delay_s <= DELAY_S_MAX,
    allowed=f"in seconds, above 0 and up to {DELAY_S_MAX:g}",
)
SHARE = Quantity("SHARE", parse_share, _per_cent, lambda it: 0.01 <= it <= 1, "a fraction of the time from 0.01 to 1")
