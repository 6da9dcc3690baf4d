"""The check that every acknowledged write appears exactly once in the final reads."""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

from dkv_harness.experiment.checks import listed, not_applicable
from dkv_harness.experiment.onsets import dated
from dkv_harness.history.events import Event, EventType
from dkv_harness.history.records import (
    Check,
    Validity,
    declare_check,
)

NAME = declare_check("acknowledged exactly once", "every acknowledged element is there once in the final reads")
CHANGES = ("append", "add", "increment")


@dataclass
class _KeyWrites:
    """The list or set elements, or counter increments, that were written to one key.

    ``certain`` has the acknowledged writes, and ``perhaps`` has those whose outcome is unknown.
    """

    certain: list[Any] = field(default_factory=list)
    perhaps: list[Any] = field(default_factory=list)


def presence(
    events: Sequence[Event], finals: Sequence[Event], model: str, leaders: Iterable[tuple[str, float]] = ()
) -> Check:
    """Check that every acknowledged write appears exactly once in the final reads.

    This applies to lists, sets and counters, whose value shows every change. A register shows only its last value: its
    final reads are part of the history, and the linearizability check decides whether they are right.

    ``finals`` are completed reads after which nothing was written. ``leaders`` pairs each leader with the time when it
    was first seen.
    """
    if model in ("register", "store", "bank"):
        return not_applicable(NAME, "the keys hold no lists, sets or counters; linearizability covers the final reads")
    keys = _writes_by_key(events)
    flaw = _counter_violation if model == "counter" else _list_violation
    for final in finals:
        if final.key is not None and (sentence := flaw(final, keys.get(final.key, _KeyWrites()))):
            if model != "counter" and (loss := _loss(events, finals, leaders)):
                sentence = f"{loss}; {sentence}"
            check = Check(name=NAME, validity=Validity.INVALID, sentence=sentence, key=final.key, time_s=final.time_s)
            if model != "counter" and (missing := _first_missing(events, final)):
                return dated(check, missing.time_s)
            return check
    if not finals:
        return Check(name=NAME, validity=Validity.UNKNOWN, sentence="no key was read after the last write")
    return Check(name=NAME, validity=Validity.VALID)


def _first_missing(events: Sequence[Event], final: Event) -> Event | None:
    """Return the ``ok`` event of the first acknowledged write whose element is missing from the read ``final``.

    Return None if no element is missing.
    """
    present = set(final.value or ())
    writes = (event for event in events if event.type is EventType.OK and event.f in CHANGES and event.key == final.key)
    return next((write for write in writes if write.value not in present), None)


def _loss(events: Sequence[Event], finals: Sequence[Event], leaders: Iterable[tuple[str, float]]) -> str:
    """Describe the acknowledged writes whose elements are missing from the final reads, or return "" if none is.

    The text says how many there are, which nodes acknowledged them, and which node became leader afterwards.
    """
    left: dict[str | None, set[Any]] = {}
    for final in finals:
        left.setdefault(final.key, set()).update(final.value or ())
    writes = [event for event in events if event.type is EventType.OK and event.f in CHANGES and event.key in left]
    lost = [write for write in writes if write.value not in left[write.key]]
    if not lost:
        return ""
    first = lost[0]
    nodes = sorted({write.node or "a node" for write in lost})
    sentence = (
        f"{len(lost)} of {len(writes)} acknowledged writes {'was' if len(lost) == 1 else 'were'} lost, "
        f"acknowledged by {listed(nodes)} from {first.time_s:.1f} s to {lost[-1].time_s:.1f} s"
    )
    for (old, _), (new, since_s) in pairwise(sorted(leaders, key=lambda leader: leader[1])):
        if old == first.node != new and since_s >= first.time_s:
            return f"{sentence}; {new} took over from {old} at {since_s:.1f} s"
    return sentence


def _writes_by_key(events: Iterable[Event]) -> dict[str, _KeyWrites]:
    keys: dict[str, _KeyWrites] = {}
    under_way: dict[int, Event] = {}
    for event in events:
        if event.f not in CHANGES or event.key is None:
            continue
        key = keys.setdefault(event.key, _KeyWrites())
        if event.type is EventType.INVOKE:
            under_way[event.process] = event
            continue
        under_way.pop(event.process, None)
        if event.type is EventType.OK:
            key.certain.append(event.value)
        elif event.type is EventType.INFO:
            key.perhaps.append(event.value)
    for event in under_way.values():
        if event.key is not None:
            keys[event.key].perhaps.append(event.value)
    return keys


def _list_violation(final: Event, key: _KeyWrites) -> str:
    seen = Counter(final.value or [])
    where = f"in the final read of {final.key} at {final.node}"
    for element in key.certain:
        if seen[element] == 0:
            return f"{element} was acknowledged and is missing {where}"
    possible = set(key.certain) | set(key.perhaps)
    for element, count in seen.items():
        if count > 1:
            return f"{element} is there {count} times {where}"
        if element not in possible:
            return f"{element} is there {where}, although it was refused or never written"
    return ""


def _counter_violation(final: Event, key: _KeyWrites) -> str:
    least = sum(key.certain)
    most = sum(key.certain) + sum(key.perhaps)
    if least <= (final.value or 0) <= most:
        return ""
    return (
        f"the final read of {final.key} at {final.node} is {final.value}: increments totalling {least} were "
        f"acknowledged, and {most - least} more have an unknown outcome"
    )
