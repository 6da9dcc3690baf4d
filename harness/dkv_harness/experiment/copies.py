"""Checks a copy of the store, such as a restored backup, against the writes of a history. No I/O.

Chaos runs use it on their backups, and scenarios on a restored or recovered cluster.

For each write W there is a time span in which its value may have been the key's current value. The span starts when W
began. It ends at the first acknowledgement of another write that began after W was acknowledged. A copy is correct only
if the spans of all its values share a moment, and that moment lies within the time in which the copy was made. Only
times that the clients measured are used, because the system's revisions are not trusted.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from math import inf

from dkv_harness.history.events import Event, EventType
from dkv_harness.history.operations import pair
from dkv_harness.history.records import Check, Validity

SHOWN_MAX = 8


@dataclass(frozen=True, slots=True)
class Write:
    """One write to a key.

    ``value`` is None for a delete. ``acknowledged_s`` is infinity if the write's outcome is unknown.
    """

    value: str | None
    began_s: float
    acknowledged_s: float = inf


@dataclass(frozen=True, slots=True)
class Copy:
    """A copy of the store, which claims to show its contents at one moment between ``began_s`` and ``ended_s``.

    ``title`` names the copy in messages.
    """

    title: str
    began_s: float
    ended_s: float
    values: Mapping[str, str]


Writes = Mapping[str, Sequence[Write]]
BEGINNING = Write(None, -inf, -inf)
"""A dummy delete that precedes all real writes of a key. It represents the key's initial state, absent."""


def writes_of(events: Iterable[Event]) -> dict[str, list[Write]]:
    """Return the writes in a history of single-key (register) operations, by key.

    Writes with an unknown outcome are included, and writes that definitely failed are not.
    """
    found: dict[str, list[Write]] = {}
    for operation in pair(events):
        writes = found.setdefault(str(operation.key), [])
        if operation.f == "read" or operation.type is EventType.FAIL:
            continue
        value = None if operation.f == "delete" else operation.value[1] if operation.f == "cas" else operation.value
        ended_s = operation.return_s if operation.type is EventType.OK else None
        writes.append(Write(value, operation.invoke_s, inf if ended_s is None else ended_s))
    return found


def check(name: str, copy: Copy, writes: Writes) -> Check:
    """Check that the copy misses no write acknowledged before it began, and shows all keys as of a single moment.

    Only the keys in ``writes`` are checked.
    """

    def wrong(key: str, what: str) -> Check:
        sentence = f"{copy.title} {what}"
        return Check(name=name, validity=Validity.INVALID, sentence=sentence, key=key, time_s=copy.ended_s)

    def held(key: str) -> str:
        return f"{key} = {copy.values[key]}" if key in copy.values else f"no {key}"

    from_s = dict[str, float]()
    until_s = dict[str, float]()
    for key, all_writes in writes.items():
        begun = [BEGINNING, *(write for write in all_writes if write.began_s <= copy.ended_s)]
        spans = [(write.began_s, _replaced_s(write, begun)) for write in begun if write.value == copy.values.get(key)]
        if not spans:
            return wrong(key, f"has {held(key)}, which no client had written by then")
        until_s[key] = max(end_s for _, end_s in spans)
        if (age_s := copy.began_s - until_s[key]) > 0:
            return wrong(key, f"has {held(key)}, although a later write was acknowledged {age_s:.3f} s before it began")
        from_s[key] = min(start_s for start_s, end_s in spans if end_s >= copy.began_s)
    if writes:
        old = min(until_s, key=until_s.__getitem__)
        new = max(from_s, key=from_s.__getitem__)
        if until_s[old] < from_s[new]:
            past = f"which was over at {until_s[old]:.3f} s"
            future = f"which began at {from_s[new]:.3f} s"
            return wrong(old, f"is not one state: it has {held(old)}, {past}, and {held(new)}, {future}")
    owed = sum(write.acknowledged_s < copy.began_s for each in writes.values() for write in each)
    return Check(name=name, validity=Validity.VALID, detail={"keys": len(copy.values), "writes_before": owed})


def last_writes(key: str, copy: Copy, writes: Writes) -> tuple[str, ...]:
    """Describe the last writes of ``key`` that began before the copy was complete."""
    lines = []
    for write in [each for each in writes[key] if each.began_s <= copy.ended_s][-SHOWN_MAX:]:
        end = "?" if write.acknowledged_s == inf else f"{write.acknowledged_s:.3f}"
        action = "delete" if write.value is None else f"write {write.value}"
        lines.append(f"{write.began_s:.3f} to {end} s  {key}  {action}")
    return tuple(lines)


def _replaced_s(write: Write, writes: Sequence[Write]) -> float:
    """Return the time by which this write was certainly overwritten, or infinity."""
    return min((other.acknowledged_s for other in writes if other.began_s > write.acknowledged_s), default=inf)
