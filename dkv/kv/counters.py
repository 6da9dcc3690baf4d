"""Counters: keys whose value is a signed 64-bit integer in decimal text, and the arithmetic of ``Op.INCR``."""

import re
from typing import Final, NamedTuple

from dkv.errors import BadRequest
from dkv.kv.commands import Code, Command, Row, Value
from dkv.notation import quoted

LEAST: Final = -(2**63)
MOST: Final = 2**63 - 1

_DECIMAL: Final = re.compile(r"0|-?[1-9][0-9]{0,18}")
"""Matches a decimal integer only in the canonical form that ``INCR`` writes.

A value such as "007" or " 7" does not match, because it is more likely an identifier or text than a counter.
"""


class Increment(NamedTuple):
    """The arguments of an increment: add ``by``, unless the sum would be below ``least`` or above ``most``."""

    by: int
    least: int
    most: int


def number_in(value: Value) -> int | None:
    """Parse a stored value as a counter. Return None if it is not a signed 64-bit integer in decimal text."""
    if not isinstance(value, str) or _DECIMAL.fullmatch(value) is None:
        return None
    number = int(value)
    return number if LEAST <= number <= MOST else None


def encode(by: int | str | None, least: int | str | None, most: int | str | None) -> str:
    """Validate an increment's amount, minimum and maximum, and encode them as the value of an ``INCR`` command.

    Raises ``BadRequest`` if they are invalid.
    """
    increment = Increment(_field("by", by, 1), _field("min", least, LEAST), _field("max", most, MOST))
    if increment.least > increment.most:
        raise BadRequest(f"min is {least} and max is {most}, so no sum could be accepted. Nothing was changed.")
    return str(increment.by) if least is None and most is None else " ".join(map(str, increment))


def increment_of(command: Command) -> Increment:
    by, *bounds = map(int, command.value.split())
    return Increment(by, *(bounds or (LEAST, MOST)))


def add(row: Row | None, increment: Increment) -> tuple[Code, int]:
    """Compute an increment of ``row``, and return its result code and the resulting counter. No row counts as 0."""
    number = 0 if row is None else number_in(row.value)
    if number is None:
        return Code.NOT_AN_INTEGER, 0
    if not increment.least <= number + increment.by <= increment.most:
        return Code.OUT_OF_RANGE, number
    return Code.OK, number + increment.by


def _field(name: str, given: int | str | None, default: int) -> int:
    number = default if given is None else number_in(given) if isinstance(given, str) else given
    if number is None or not LEAST <= number <= MOST:
        raise BadRequest(
            f"{name} must be a whole number from {LEAST} to {MOST}, not {quoted(given)}. Nothing was changed."
        )
    return number
