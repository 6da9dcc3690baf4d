"""Parses the timestamps of a history's rows, and sorts the events by them.

The rows of a file need not be in the order of events. The file may have been merged from several clients' logs, sorted
by another column, or written as operations ended. Trusting the order of its rows would then check the wrong history. If
the rows are already sorted by time, their order is kept, because the program that recorded them knew the true order of
events with equal timestamps.
"""

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import count, groupby, pairwise

import msgspec

from dkv_harness.history.edn import Map, Tagged
from dkv_harness.history.events import Event, EventType
from dkv_harness.history.operations import HistoryError

SCALES = {"time_s": 1.0, "time_ms": 1e-3, "time_us": 1e-6, "time_ns": 1e-9, "time": None, "timestamp": None}
"""The fields that may hold a row's time, each with its unit in seconds. None means that the unit is guessed."""
UNITS = (1.0, 1e-3, 1e-6, 1e-9)
UNIX_TIMES_S = (1e9, 4.1e9)
"""The range of times that are taken for Unix times: from 2001 to 2099."""
NANOSECONDS_MIN = 1_000_000
"""The threshold from which integer timestamps without a unit are interpreted as nanoseconds, as in Jepsen.

It applies to the largest timestamp of the history. Below it, nanoseconds would mean that the whole history lasted under
a millisecond, which is implausible. The unit is then unknown, and the timestamps are used only to order the events.
"""
NUMBER = re.compile(r"\s*[+-]?(\d+(\.\d*)?|\.\d+)([eE][+-]?\d+)?\s*\Z")
INSTANT = re.compile(r"\s*(\d{4}-\d\d-\d\d)[T ](\d\d:\d\d(?::\d\d)?)(?:[.,](\d{1,9}))?\s*(Z|[+-]\d\d(?::?\d\d)?)?\s*\Z")
SECOND_NS = 10**9
FORMS = "a number, or as 2026-01-02T03:04:05.678Z"

Moment = int | float


@dataclass(frozen=True, slots=True)
class Ordered:
    """A history's events in the order in which they happened.

    ``sorted`` is True if the file had them in a different order.

    Events with equal timestamps may have happened in more than one order. In that case ``loose`` is a second version of
    the events, which assumes no order beyond what the timestamps prove. There each operation has its own process
    number, and ``processes`` maps that number to the real process.
    """

    events: Sequence[Event]
    sorted: bool = False
    loose: Sequence[Event] = ()
    processes: Mapping[int, int] = field(default_factory=dict)


# ---- reading times


def moments(rows: Sequence[Map]) -> tuple[list[Moment | None], list[float]]:
    """Return two lists of the rows' timestamps. Raises HistoryError.

    The first is in the file's own unit, with None for a row that has no timestamp. The second is in seconds.
    """
    name = next((name for name in SCALES if any(row.get(name) is not None for row in rows)), None)
    if name is None:
        return [None] * len(rows), [0.0] * len(rows)
    found = [_moment(row, name) for row in rows]
    kinds = {kind for kind, _ in found if kind}
    if len(kinds) > 1:
        raise HistoryError(f"the rows mix time formats, {' and '.join(sorted(kinds))}: they cannot be compared")
    moments = [moment for _, moment in found]
    return moments, _seconds(moments, SCALES[name] if kinds == {"numbers"} else 1 / SECOND_NS)


def _moment(row: Map, name: str) -> tuple[str, Moment | None]:
    """Parse the time in the field ``name`` of a row. Return its notation, such as numbers or dates, and its value.

    Times in different notations cannot be compared.
    """
    value = row.get(name)
    if value is None:
        return "", None
    value = value.value if isinstance(value, Tagged) else value
    if isinstance(value, str):
        instant = INSTANT.match(value)
        if instant is not None:
            return _instant(instant, row.line)
        value = _number(value) if NUMBER.match(value) else None
    if isinstance(value, bool) or not isinstance(value, int | float) or not math.isfinite(value):
        raise HistoryError(f"line {row.line}: {name} is {row[name]!r:.60}, which is not a time: {FORMS}")
    return "numbers", int(value) if value == int(value) else value


def _number(text: str) -> Moment:
    try:
        return int(text)
    except ValueError:
        return float(text)


def _instant(found: re.Match[str], line: int) -> tuple[str, int]:
    """Parse an ISO 8601 time into its notation (with or without a time zone) and its nanoseconds since 1970.

    The fraction of a second is parsed separately, because ``datetime`` has only microseconds.
    """
    day, clock, fraction, zone = found.groups()
    try:
        whole = datetime.fromisoformat(f"{day}T{clock}{zone or ''}")
    except ValueError as error:
        raise HistoryError(f"line {line}: {found.group()!r} is not a time: {error}") from None
    seconds = int((whole if zone else whole.replace(tzinfo=UTC)).timestamp())
    kind = "dates with a time zone" if zone else "dates without a time zone"
    return kind, seconds * SECOND_NS + int((fraction or "").ljust(9, "0"))


def _seconds(moments: Sequence[Moment | None], scale: float | None) -> list[float]:
    """Convert times into seconds. ``scale`` is their unit in seconds, or None to guess it.

    Unix times are converted into seconds since the earliest of them.
    """
    known = [moment for moment in moments if moment is not None]
    start = min(known)
    most = max(known)
    if scale is None:
        whole = all(isinstance(moment, int) for moment in known)
        usual = 1.0 if not whole else 1e-9 if most >= NANOSECONDS_MIN else 0.0
        scale = next((unit for unit in UNITS if _is_unix_time(start, most, unit)), usual)
    zero = start if _is_unix_time(start, most, scale) else 0
    return [0.0 if moment is None else (moment - zero) * scale for moment in moments]


def _is_unix_time(start: Moment, most: Moment, unit: float) -> bool:
    """Whether timestamps from ``start`` to ``most`` are plausible as Unix times, if one unit is ``unit`` seconds.

    They must also span only a few days. A wider span more likely means nanoseconds since the start of a long run.
    """
    return UNIX_TIMES_S[0] <= start * unit <= UNIX_TIMES_S[1] and (most - start) * 10_000 <= start


# ---- ordering events


def ordered(events: Sequence[Event], when: Sequence[Moment | None], *, closed: bool = False) -> Ordered:
    """Sort the events by their times, which are given in ``when``.

    Raises HistoryError if sorting is necessary and some events have no time. With ``closed``, the original order of
    different clients' events is ignored, even where their times are equal.
    """
    known = [moment for moment in when if moment is not None]
    if not closed and all(earlier <= later for earlier, later in pairwise(known)):
        return Ordered(events)
    if len(known) < len(when):
        raise HistoryError(
            f"the rows are not sorted by time, and {len(when) - len(known)} of {len(when)} have none, so their order "
            "is unknown"
        )
    places = sorted(range(len(events)), key=when.__getitem__)  # type: ignore[arg-type]  # none is None here
    ticks = []
    open_ = False
    for _, tick in groupby(places, key=when.__getitem__):
        these, undecided = _order_simultaneous([events[place] for place in tick])
        ticks.append(these)
        open_ = open_ or undecided
    found = [event for tick in ticks for event in tick]
    return Ordered(found, True, *_loosened(ticks)) if open_ else Ordered(found, True)


def _order_simultaneous(tick: list[Event]) -> tuple[list[Event], bool]:
    """Order events that have the same timestamp, so that as many operations of different clients as possible overlap.

    Return the ordered events, and whether the order is ambiguous. Invocations come first and completions last. A client
    that ends one operation and begins the next at this timestamp must keep that order, so its events go in the middle.
    If two or more clients do that, no single order lets all their operations overlap, and the order is ambiguous.
    """
    if len(tick) == 1:
        return tick, False
    ended: set[int] = set()
    ranks = []
    for event in tick:
        begins = event.type is EventType.INVOKE
        ranks.append(1 if event.process in ended else 0 if begins else 2)
        if not begins:
            ended.add(event.process)
    begun: set[int] = set()
    for place in range(len(tick) - 1, -1, -1):
        if tick[place].type is EventType.INVOKE:
            begun.add(tick[place].process)
        else:
            ranks[place] = 1 if tick[place].process in begun else 2
    turning = {event.process for event, rank in zip(tick, ranks, strict=True) if rank == 1}
    return [tick[place] for place in sorted(range(len(tick)), key=ranks.__getitem__)], len(turning) > 1


def _loosened(ticks: Sequence[Sequence[Event]]) -> tuple[list[Event], dict[int, int]]:
    numbers = count()
    processes = dict[int, int]()
    current = dict[int, int]()
    found: list[Event] = []
    for tick in ticks:
        ends = []
        for event in tick:
            if event.type is EventType.INVOKE:
                number = current[event.process] = next(numbers)
                processes[number] = event.process
                found.append(msgspec.structs.replace(event, process=number))
            else:
                ends.append(msgspec.structs.replace(event, process=current.get(event.process, -1)))
        found += ends
    return found, processes
