"""When each row of a history happened, and the order that this gives.

Histories are put together from clients' logs, sorted by other columns, or written when an operation ends. Then the
order of the rows is not that of the events, and whoever believed it would judge another history. Rows that do stand in
the order of their times are left as they are: their recorder knew more than the times tell where those are equal.
"""

from __future__ import annotations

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
"""The names under which rows tell their times, and the unit in seconds; None: whatever the numbers look like."""
UNITS = (1.0, 1e-3, 1e-6, 1e-9)
DAYS_OF_OURS_S = (1e9, 4.1e9)
"""Since 1970: from 2001 to 2099."""
NANOSECONDS_MIN = 1_000_000
"""Whole numbers are nanoseconds, as Jepsen has them. But hardly a history ends within a millisecond: where all are
smaller, nobody can tell the unit, and they only tell the order."""
NUMBER = re.compile(r"\s*[+-]?(\d+(\.\d*)?|\.\d+)([eE][+-]?\d+)?\s*\Z")
INSTANT = re.compile(r"\s*(\d{4}-\d\d-\d\d)[T ](\d\d:\d\d(?::\d\d)?)(?:[.,](\d{1,9}))?\s*(Z|[+-]\d\d(?::?\d\d)?)?\s*\Z")
SECOND_NS = 10**9
FORMS = "a number, or as 2026-01-02T03:04:05.678Z"

Moment = int | float


@dataclass(frozen=True, slots=True)
class Ordered:
    """``sorted``: the events had stood in another order. ``loose``: where equal times leave more than one order, the
    same events with nothing between clients but what the times prove; each operation has a process of its own there,
    whose real one is in ``processes``."""

    events: Sequence[Event]
    sorted: bool = False
    loose: Sequence[Event] = ()
    processes: Mapping[int, int] = field(default_factory=dict)


# ---- what rows tell


def moments(rows: Sequence[Map]) -> tuple[list[Moment | None], list[float]]:
    """Of each row: when, in whatever unit and None if it does not say; and in seconds. Raises HistoryError."""
    name = next((name for name in SCALES if any(row.get(name) is not None for row in rows)), None)
    if name is None:
        return [None] * len(rows), [0.0] * len(rows)
    found = [_moment(row, name) for row in rows]
    kinds = {kind for kind, _ in found if kind}
    if len(kinds) > 1:
        raise HistoryError(f"the rows tell their times in {' and '.join(sorted(kinds))}: nobody can compare them")
    told = [moment for _, moment in found]
    return told, _seconds(told, SCALES[name] if kinds == {"numbers"} else 1 / SECOND_NS)


def _moment(row: Map, name: str) -> tuple[str, Moment | None]:
    """And in which of the forms that cannot be compared with each other."""
    told = row.get(name)
    if told is None:
        return "", None
    told = told.value if isinstance(told, Tagged) else told
    if isinstance(told, str):
        instant = INSTANT.match(told)
        if instant is not None:
            return _instant(instant, row.line)
        told = _number(told) if NUMBER.match(told) else None
    if isinstance(told, bool) or not isinstance(told, int | float) or not math.isfinite(told):
        raise HistoryError(f"line {row.line}: {name} is {row[name]!r:.60}, which is no time: {FORMS}")
    return "numbers", int(told) if told == int(told) else told


def _number(told: str) -> Moment:
    try:
        return int(told)
    except ValueError:
        return float(told)


def _instant(found: re.Match[str], line: int) -> tuple[str, int]:
    """In nanoseconds since 1970, which is more than Python's own times can tell apart."""
    day, clock, fraction, zone = found.groups()
    try:
        whole = datetime.fromisoformat(f"{day}T{clock}{zone or ''}")
    except ValueError as error:
        raise HistoryError(f"line {line}: {found.group()!r} is no time: {error}") from None
    seconds = int((whole if zone else whole.replace(tzinfo=UTC)).timestamp())
    kind = "dates with a time zone" if zone else "dates without a time zone"
    return kind, seconds * SECOND_NS + int((fraction or "").ljust(9, "0"))


def _seconds(told: Sequence[Moment | None], scale: float | None) -> list[float]:
    """Of times that count from 1970: since the first of them."""
    known = [moment for moment in told if moment is not None]
    start, most = min(known), max(known)
    if scale is None:
        whole = all(isinstance(moment, int) for moment in known)
        usual = 1.0 if not whole else 1e-9 if most >= NANOSECONDS_MIN else 0.0
        scale = next((unit for unit in UNITS if _since_1970(start, most, unit)), usual)
    zero = start if _since_1970(start, most, scale) else 0
    return [0.0 if moment is None else (moment - zero) * scale for moment in told]


def _since_1970(start: Moment, most: Moment, unit: float) -> bool:
    """Two days at most: what begins a second after its own start and goes on for long has nanoseconds."""
    return DAYS_OF_OURS_S[0] <= start * unit <= DAYS_OF_OURS_S[1] and (most - start) * 10_000 <= start


# ---- the order


def ordered(events: Sequence[Event], when: Sequence[Moment | None], *, closed: bool = False) -> Ordered:
    """In the order of ``when``, the moment of each. Raises HistoryError if that cannot be told.

    With ``closed`` the order of the rows says nothing of different clients, even where their times are equal.
    """
    known = [moment for moment in when if moment is not None]
    if not closed and all(earlier <= later for earlier, later in pairwise(known)):
        return Ordered(events)
    if len(known) < len(when):
        raise HistoryError(
            f"the rows do not stand in the order of their times, and {len(when) - len(known)} of {len(when)} have "
            "none, so nobody can tell what happened first"
        )
    places = sorted(range(len(events)), key=when.__getitem__)  # type: ignore[arg-type]  # none is None here
    ticks, open_ = [], False
    for _, tick in groupby(places, key=when.__getitem__):
        these, undecided = _at_once([events[place] for place in tick])
        ticks.append(these)
        open_ = open_ or undecided
    found = [event for tick in ticks for event in tick]
    return Ordered(found, True, *_loosened(ticks)) if open_ else Ordered(found, True)


def _at_once(tick: list[Event]) -> tuple[list[Event], bool]:
    """Events of one moment, so that operations of different clients overlap in it: first what begins, last what ends.
    Between them are clients that end one operation and begin the next. Two of those cannot both overlap with the
    other's: then the order is not decided."""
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
    numbers, processes, current = count(), dict[int, int](), dict[int, int]()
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
