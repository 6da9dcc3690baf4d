"""Parses query strings and header values, and raises ``BadRequest`` with the reason if they are invalid. Pure.

An unknown, repeated or malformed parameter is an error, and never falls back to a default: a misspelt ``level`` must
not silently change the read's guarantee. Only ``forward`` accepts any value, since it changes how a request is routed,
and not what it means.
"""

import math
import re
from functools import lru_cache
from typing import Final
from urllib.parse import parse_qsl, unquote, unquote_to_bytes

from dkv.api.admission.limits import TIMEOUT_S_MAX, TIMEOUT_S_MIN
from dkv.errors import BadRequest
from dkv.kv.commands import REVISION_MAX, TTL_MS_MAX
from dkv.notation import TIMES, seconds_in
from dkv.protocol.levels import BY_STRENGTH, Level

Parameters = dict[str, str]

FORWARD: Final = "forward"
"""The name of the query parameter that asks a follower to forward the request to the leader.

Every route accepts it, so that a program can add it to all its requests.
"""

PARAMETERS_MAX: Final = 16
"""The maximum number of query parameters. It is more than any route accepts."""

LIFETIME_S_MAX: Final = TTL_MS_MAX // 1000
LIFETIME: Final = f"more than 0 and at most {LIFETIME_S_MAX} seconds (100 years)"
REVISIONS: Final = f"a whole number from 0 to {REVISION_MAX}"
_TIMEOUTS: Final = f"from {TIMEOUT_S_MIN} to {TIMEOUT_S_MAX:g} seconds"
_AGES: Final = f"from 0 to {LIFETIME_S_MAX} seconds"
"""The allowed ranges of values, as text for error messages."""

_LEVELS: Final = {level.value: level for level in Level}
_LEVEL_NAMES: Final = ", ".join(level.value for level in reversed(BY_STRENGTH))
_NUMBER: Final = r"\d{1,12}(?:\.\d{1,9})?"
_DURATION: Final = re.compile(f"{_NUMBER}|(?:{_NUMBER}[a-z]{{1,2}}){{1,6}}", re.ASCII)
"""The syntax of a duration in a request: plain digits of a bounded length, with optional units.

It is stricter than the command line, which also accepts ``1e3``, ``.5`` and ``inf``.
"""
_NO_ESCAPE: Final = re.compile(r"%(?![0-9A-Fa-f]{2}).{0,2}")
_FLAGS: Final = {"": True, "1": True, "true": True, "0": False, "false": False}


def parse_query(raw: str, allowed: frozenset[str]) -> Parameters:
    """Parse a query string: ``level=none&raw`` gives ``{"level": "none", "raw": ""}``. Raises ``BadRequest``."""
    try:
        pairs = _pairs(raw)
    except ValueError:
        raise BadRequest(f"The query string is not UTF-8, or has more than {PARAMETERS_MAX} parameters.") from None
    found: Parameters = {}
    for name, value in pairs:
        if name not in allowed and name != FORWARD:
            known = ", ".join(sorted({*allowed, FORWARD}))
            raise BadRequest(
                f"Unknown query parameter {name[:100]!r}; this endpoint accepts: {known}. A key goes into the path, "
                "as /v1/kv/KEY; write a ? in a key as %3F."
            )
        if name in found:
            raise BadRequest(f"Query parameter {name!r} is given twice.")
        found[name] = value
    return found


def _pairs(raw: str) -> list[tuple[str, str]]:
    if "%" in raw or "+" in raw or raw.count("&") >= PARAMETERS_MAX:
        return parse_qsl(raw, keep_blank_values=True, errors="strict", max_num_fields=PARAMETERS_MAX)
    pairs = []  # Most queries have nothing to decode.
    for pair in raw.split("&"):
        if pair:
            name, _, value = pair.partition("=")
            pairs.append((name, value))
    return pairs


def parse_key(raw: str) -> str:
    """Percent-decode the key in a path, which may contain slashes. Raises ``BadRequest``."""
    if "%" not in raw:
        return raw
    broken = _NO_ESCAPE.search(raw)
    if broken is not None:
        raise BadRequest(
            f"{broken[0]!r} in the path is not a percent-encoding, which is % and two hexadecimal digits. Write a % "
            "in a key as %25."
        )
    try:
        return unquote_to_bytes(raw).decode("utf-8")
    except UnicodeDecodeError:
        raise BadRequest("The key in the path is not UTF-8 once percent-decoded.") from None


def parse_level(text: str) -> Level:
    """Parse the name of a read level. Raises ``BadRequest``."""
    level = _LEVELS.get(text)
    if level is None:
        raise BadRequest(f"Unknown level {text[:100]!r}; the levels are: {_LEVEL_NAMES}.")
    return level


def parse_flag(name: str, text: str) -> bool:
    """Parse a boolean: ``?raw``, ``raw=1`` and ``raw=true``, or ``raw=0`` and ``raw=false``. Raises ``BadRequest``."""
    flag = _FLAGS.get(text.lower())
    if flag is None:
        raise BadRequest(f"{name} is {text[:100]!r}; use 1 or 0.")
    return flag


def parameter_in(query: str, name: str) -> str | None:
    """Return the value of one query parameter, or None if it is absent. The rest of the query is not validated."""
    for pair in query.split("&"):
        given, _, text = pair.partition("=")
        if _unquoted(given) == name:
            return _unquoted(text)
    return None


def flag_in(query: str, name: str) -> bool | None:
    """Like ``parameter_in``, for a boolean. Every value except ``0`` and ``false`` counts as true."""
    text = parameter_in(query, name)
    return None if text is None else _FLAGS.get(text.lower(), True)


def _unquoted(text: str) -> str:
    return unquote(text) if "%" in text else text


def parse_integer(name: str, text: str) -> int:
    """Parse a revision or an index, from 0 to ``REVISION_MAX``. Raises ``BadRequest``."""
    if not (text.isascii() and text.isdecimal() and len(text) <= 19 and int(text) <= REVISION_MAX):
        raise BadRequest(f"{name} is {text[:100]!r}; it must be {REVISIONS}.")
    return int(text)


def parse_duration(name: str, text: str, wanted: str = "a time") -> float:
    """Parse ``500ms``, ``1m30s`` or a bare number of seconds, and return seconds. Raises ``BadRequest``.

    ``wanted`` describes the allowed range in the error message. The caller has to check that range.
    """
    seconds = seconds_in(text) if _DURATION.fullmatch(text) else math.nan
    if math.isnan(seconds):
        raise BadRequest(f"{name} is {text[:100]!r}; it must be {wanted}, written as {TIMES}.")
    return seconds


def parse_wait(name: str, text: str, wait_s_max: float) -> float:
    """Parse how long a request may wait for a key or a lock. Raises ``BadRequest``."""
    wanted = f"from 0 to {wait_s_max:g} seconds; to wait longer, retry"
    wait_s = parse_duration(name, text, wanted)
    if wait_s > wait_s_max:
        raise BadRequest(f"{name} is {text!r}; it must be {wanted}.")
    return wait_s


@lru_cache(maxsize=256)  # Each forwarded write has this header, and most have one of a few values.
def parse_timeout(text: str) -> float:
    """Parse ``X-DKV-Timeout`` into seconds. Raises ``BadRequest``."""
    timeout_s = parse_duration("X-DKV-Timeout", text, _TIMEOUTS)
    if not TIMEOUT_S_MIN <= timeout_s <= TIMEOUT_S_MAX:
        raise BadRequest(f"X-DKV-Timeout is {text!r}; it must be {_TIMEOUTS}.")
    return timeout_s


def parse_freshness(text: str) -> float:
    """Parse the parameter ``freshness`` into seconds. Raises ``BadRequest``."""
    freshness_s = parse_duration("freshness", text, _AGES)
    if freshness_s > LIFETIME_S_MAX:
        raise BadRequest(f"freshness is {text!r}; it must be {_AGES}.")
    return freshness_s


def to_ttl_ms(ttl_s: float) -> int:
    """Convert a time to live to whole milliseconds, but never to 0, which means "for ever". Raises ``BadRequest``."""
    if not 0.0 < ttl_s <= LIFETIME_S_MAX:
        raise BadRequest(f"ttl is {ttl_s:.12g}; it must be {LIFETIME}.")
    return max(1, round(ttl_s * 1000))
