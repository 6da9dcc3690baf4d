"""Checks the recorded history of kept keys against the batches that were written. No I/O.

Each key has one writer, and each set has a value of its own. So a version can be traced to its batch. A missing
deletion shows as a gap: the next version's old value, or the key's final value, does not follow from the one before.

A writer may set a key to the value that it has. That is no batch, so a version of it shows as one too many.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter

from dkv.client import Change, ChangedValue
from dkv.notation import counted
from dkv_harness.history.events import EventType
from dkv_harness.history.records import Check, Validity, declare_check

NAME = declare_check(
    "key history",
    "each applied change of a kept key has exactly one version, and a key's versions lead to its value without a gap",
)
SHOWN_MAX = 8

Flaw = tuple[str, str | bytes | None, str]
"""A key, the value at which its history goes wrong, and the violation's message."""


@dataclass(slots=True)
class Batch:
    """An atomic write of ``values``, in which None deletes its key. ``end`` is ``INFO`` if its outcome is unknown."""

    values: Mapping[str, str | None]
    end: EventType = EventType.INFO
    sent_s: float = 0.0

    def line(self, key: str) -> str:
        action = "delete" if self.values[key] is None else f"set to {self.values[key]}"
        return f"{self.sent_s:.3f} s  {key}  {action} → {'unknown' if self.end is EventType.INFO else self.end}"


def check(batches: Sequence[Batch], changes: Sequence[Change], stored: Mapping[str, str | bytes]) -> Check:
    """Judge the ``changes`` that the cluster lists, given the keys that are ``stored`` after the last write."""
    for key, value, sentence in (*_wrong_batches(batches, changes), *_gaps(changes, stored)):
        return violation(batches, sentence, key, value)
    acknowledged = sum(batch.end is EventType.OK for batch in batches)
    if not acknowledged:
        return Check(name=NAME, validity=Validity.UNKNOWN, sentence="no write of a kept key was acknowledged")
    return Check(name=NAME, validity=Validity.VALID, detail={"versions": len(changes), "batches": acknowledged})


def violation(batches: Sequence[Batch], sentence: str, key: str, value: str | bytes | None = None) -> Check:
    """Return a violation with the last writes of ``key``. They end with the set of ``value``, if there was one."""
    own = [batch for batch in batches if key in batch.values]
    end = next((place for place, batch in enumerate(own, 1) if value and batch.values[key] == value), len(own))
    shown = own[:end][-SHOWN_MAX:]
    return Check(
        name=NAME,
        validity=Validity.INVALID,
        sentence=sentence,
        key=key,
        time_s=shown[-1].sent_s if shown else None,
        last_operations=tuple(batch.line(key) for batch in shown),
    )


def _value(content: ChangedValue | None) -> str | bytes | None:
    return None if content is None else content.value


def _wrong_batches(batches: Sequence[Batch], changes: Sequence[Change]) -> Iterator[Flaw]:
    """Yield a flaw for each set that is not recorded as often as it was applied."""
    recorded: dict[tuple[str, str | bytes], list[Change]] = defaultdict(list)
    for change in changes:
        if change.new is not None:
            recorded[change.key, change.new.value].append(change)
    for batch in batches:
        found = {(key, value): recorded.pop((key, value), []) for key, value in batch.values.items() if value}
        is_applied = batch.end is EventType.OK or (batch.end is EventType.INFO and any(found.values()))
        for (key, value), versions in found.items():
            if len(versions) != is_applied:
                what = {EventType.OK: "acknowledged", EventType.FAIL: "refused"}.get(batch.end, "applied")
                yield key, value, f"the {what} set of {key} to {value!r} has {counted(len(versions), 'version')}"
        if len({change.time for versions in found.values() for change in versions}) > 1:
            key = min(batch.values)
            yield key, batch.values[key], f"the versions of the batch {dict(batch.values)} have different times"
    for key, unsent in recorded:
        yield key, None, f"{key} has a version with the value {unsent!r}, which nobody wrote"


def _gaps(changes: Sequence[Change], stored: Mapping[str, str | bytes]) -> Iterator[Flaw]:
    """Yield a flaw wherever a value does not follow from the key's previous version."""
    values: dict[str, str | bytes | None] = {}
    for change in sorted(changes, key=attrgetter("key", "number")):
        key = change.key
        old = _value(change.old)
        if old != values.get(key):
            sentence = f"{key} was {values.get(key)!r} by its history, but the next version replaces {old!r}"
            yield key, _value(change.new) or old, sentence
        values[key] = _value(change.new)
    for key in sorted(values.keys() | stored.keys()):
        if values.get(key) != stored.get(key):
            yield key, None, f"{key} is {stored.get(key)!r}, but its history ends with {values.get(key)!r}"
