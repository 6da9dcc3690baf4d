"""The types of the commands' arguments, such as a selector or a delay."""

import math
import re
from collections.abc import Callable
from dataclasses import dataclass

from dkv.notation import TIMES_WITH_UNIT, quoted, seconds_in
from dkv_harness.cluster.selectors import ROLES
from dkv_harness.errors import UsageError
from dkv_harness.runtime.node_names import NODE_NAME

DELAY_S_MAX = 60.0
"""The longest delay that can be injected. It exceeds every timeout in dkv, so a slower link would act as a cut one."""
JUMP_S_MAX = 86_400.0
WALL_JUMP_S_MAX = 1e9
RATE_BYTES_S_MAX = 1e12
"""The maximum values that a node's fault injection port accepts.

``JUMP_S_MAX`` limits a jump of the monotonic clock, ``WALL_JUMP_S_MAX`` a jump of the wall clock, and
``RATE_BYTES_S_MAX`` the bandwidth of a link.
"""
_PREFIXES = {"": 1, "k": 10**3, "m": 10**6, "g": 10**9, "ki": 2**10, "mi": 2**20, "gi": 2**30}


@dataclass(frozen=True, slots=True)
class Word:
    """The type of a command argument that is passed on as text.

    In a list of scheduled events, such arguments are checked against ``pattern`` before any node is started.
    """

    metavar: str
    pattern: str

    def fits(self, text: str) -> bool:
        return re.fullmatch(self.pattern, text) is not None


@dataclass(frozen=True, slots=True)
class Quantity:
    """The type of a numeric argument. It is text such as ``50ms`` on the command line, and a float in pytest.

    ``parse`` converts the text, or raises UsageError. ``allows`` returns whether a float is valid, and ``allowed``
    describes the valid range for error messages.
    """

    metavar: str
    parse: Callable[[str], float]
    show: Callable[[float], str]
    allows: Callable[[float], bool]
    allowed: str
    harmless: float | None = None
    """The value with which a command ends its own fault, such as a delay of 0."""

    def fits(self, text: str) -> bool:
        """Return True if ``text`` is a valid value. Otherwise raise a UsageError that explains the expected format."""
        self.parse(text)
        return True


def parse_duration(text: str, cut: str = "partition") -> float:
    """Parse a delay such as ``50ms`` or ``1.5s`` into seconds, or raise UsageError.

    If the delay is too long, the error message suggests the command named by ``cut`` instead.
    """
    seconds = seconds_in(text, needs_unit=True)  # A bare 50 is more likely meant as milliseconds than as seconds.
    if math.isnan(seconds):
        raise UsageError(f"{quoted(text)} is not a duration, which is written as {TIMES_WITH_UNIT}")
    if seconds > DELAY_S_MAX:
        raise UsageError(f"{text} is more than {DELAY_S_MAX:g} s: use `{cut}` to cut a link")
    return seconds


def parse_share(text: str) -> float:
    """Parse ``10%`` into 0.1, or raise UsageError. The minimum is 1%, below which timer errors would dominate."""
    if not re.fullmatch(r"(100|[1-9][0-9]?)%", text):
        raise UsageError(f"{text!r} is not a valid percentage of the time: write 1% to 100%")
    return int(text[:-1]) / 100


def parse_probability(text: str) -> float:
    """Parse ``0.5%`` into 0.005, or raise UsageError."""
    if not re.fullmatch(r"[0-9]{1,3}(\.[0-9]{1,6})?%", text) or float(text[:-1]) > 100:
        raise UsageError(f"{quoted(text)} is not a valid percentage of messages: write 0% to 100%")
    return float(text[:-1]) / 100


def parse_rate(text: str) -> float:
    """Parse ``100kB/s`` or ``8Mbit/s`` into bytes per second, and ``unlimited`` into 0. Raises UsageError."""
    if text == "unlimited":
        return 0.0
    # A small b is refused, because it means bytes to tc and bits to most people.
    if found := re.fullmatch(r"([0-9]{1,13}(?:\.[0-9]{1,6})?)((?i:[kmg]i?)?)(B|bit)(?:/s)?", text):
        rate_bytes_s = float(found[1]) * _PREFIXES[found[2].lower()] / (8 if found[3] == "bit" else 1)
        if RATE.allows(rate_bytes_s):
            return rate_bytes_s
    raise UsageError(f"{quoted(text)} is not a bandwidth from 1B/s to 1000GB/s: write 100kB/s, 8Mbit/s or unlimited")


def parse_jump(text: str) -> float:
    """Parse a jump of the monotonic clock, such as ``5s``, into seconds. Raises UsageError."""
    if not JUMP.allows(jump_s := _signed_seconds(text)):
        raise UsageError(f"{quoted(text)} is not a jump forwards of up to 24h, such as 5s; `wall-jump` can go back")
    return jump_s


def parse_wall_jump(text: str) -> float:
    """Parse a jump of the wall clock, such as ``1h`` or ``-30s``, into seconds. Raises UsageError."""
    if not WALL_JUMP.allows(jump_s := _signed_seconds(text)):
        raise UsageError(f"{quoted(text)} is not a jump of up to 30 years, such as 1h or -30s")
    return jump_s


def _signed_seconds(text: str) -> float:
    if text.startswith("-"):
        return -seconds_in(text[1:], needs_unit=True)
    return seconds_in(text.removeprefix("+"), needs_unit=True)


def _per_cent(share: float) -> str:
    return f"{share * 100:g}%"


NAME = Word("NAME", NODE_NAME)
_TERM = f"({NAME.pattern}|{'|'.join(ROLES)}|leader:[1-9]\\d*)"
SELECTOR = Word("SELECTOR", f"{_TERM}(,{_TERM})*")
NAME_OR_ROLE = Word("NAME", _TERM)
APPLICATION = Word("APP", r"[A-Za-z][A-Za-z0-9_-]{0,39}")
FROM = Word("FROM", SELECTOR.pattern)
TO = Word("TO", SELECTOR.pattern)
SIDES = Word("SIDE[/SIDE...]", f"{_TERM}([,/]{_TERM})*")
DELAY = Quantity(
    "DELAY",
    parse_duration,
    show=lambda delay_s: f"{delay_s * 1000:g} ms",
    allows=lambda delay_s: 0 < delay_s <= DELAY_S_MAX,
    allowed=f"in seconds, above 0 and up to {DELAY_S_MAX:g}",
    harmless=0,
)
SHARE = Quantity(
    "SHARE", parse_share, _per_cent, lambda it: 0.01 <= it <= 1, "a fraction of the time from 0.01 to 1", harmless=1
)
PROBABILITY = Quantity(
    "SHARE", parse_probability, _per_cent, lambda it: 0 < it <= 1, "a fraction above 0 and up to 1", harmless=0
)
RATE = Quantity(
    "RATE",
    parse_rate,
    show=lambda rate_bytes_s: f"{rate_bytes_s / 1000:g} kB/s" if rate_bytes_s else "unlimited",
    allows=lambda rate_bytes_s: 1 <= rate_bytes_s <= RATE_BYTES_S_MAX,
    allowed=f"in bytes per second, from 1 to {RATE_BYTES_S_MAX:g}",
    harmless=0,
)
JUMP = Quantity(
    "TIME",
    parse_jump,
    show=lambda jump_s: f"{jump_s:g} s",
    allows=lambda jump_s: 0 < jump_s <= JUMP_S_MAX,
    allowed=f"in seconds, above 0 and up to {JUMP_S_MAX:g}",
)
WALL_JUMP = Quantity(
    "TIME",
    parse_wall_jump,
    show=lambda jump_s: f"{abs(jump_s):.10g} s {'ahead' if jump_s > 0 else 'behind'}",
    allows=lambda jump_s: 0 < abs(jump_s) <= WALL_JUMP_S_MAX,
    allowed=f"in seconds, other than 0 and up to {WALL_JUMP_S_MAX:g} either way",
)


def is_service_name(term: str) -> bool:
    """Whether a term of a selector can only mean a user's service, and neither a node nor a role."""
    return APPLICATION.fits(term) and not NAME_OR_ROLE.fits(term)
