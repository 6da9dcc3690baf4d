"""Checks that the watchers of a chaos run received every change once and in order. No I/O.

Every written value is unique, so an event identifies its write. The invariants are:

- For each watcher and key, revisions increase strictly.
- All watchers that listened from the beginning to the end received the same events.
- An acknowledged write was received, and a write that certainly failed was not.
- A write that was acknowledged before another one began was received before it.
- No watcher lags for long while a majority that it can reach makes progress.
"""

from bisect import bisect_left
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from math import inf

from msgspec.structs import replace

from dkv_harness.history.events import EventType
from dkv_harness.history.operations import MISMATCH, Operation
from dkv_harness.history.records import Check, Validity, declare_check

NAME = declare_check(
    "watches", "each watcher receives every change once and in order, and never lags 15 s behind a healthy cluster"
)
WRITES = ("write", "cas")
BEHIND_S = 15
"""The maximum time that a watcher may take to receive an acknowledged change.

Only the seconds in which the cluster made progress are counted. The limit allows for a switch to another node. Without
pings, dkv needs 4 s to detect that a node is cut off, or 9 s to detect that a connection is silent. The client may then
lose another 5 s on a node that cannot serve it either.
"""


@dataclass(frozen=True, slots=True)
class Heard:
    """One event that a watcher received. ``value`` is None for a deletion."""

    key: str
    value: str | None
    revision: int
    time_s: float


@dataclass(slots=True)
class Watcher:
    """The events that one watcher received. ``trouble`` says why it stopped early, and is "" if it did not."""

    name: str
    heard: list[Heard] = field(default_factory=list)
    trouble: str = ""

    def by_key(self) -> dict[str, list[Heard]]:
        keys: dict[str, list[Heard]] = {}
        for event in self.heard:
            keys.setdefault(event.key, []).append(event)
        return keys


def judge(watchers: Sequence[Watcher], operations: Iterable[Operation]) -> Check:
    """Check the watchers' events against ``operations``, which must be all operations on the watched registers."""
    done: dict[str, list[Operation]] = {}
    for operation in operations:
        if operation.key is not None and operation.f != "read":
            done.setdefault(operation.key, []).append(operation)
    for watcher in watchers:
        for key, heard in watcher.by_key().items():
            if (sentence := _unordered(heard)) or (sentence := _unexplained(heard, done.get(key, []))):
                return _violation(f"{watcher.name} {sentence}", key, heard)
    whole = [watcher for watcher in watchers if not watcher.trouble]
    for watcher in whole:
        mine = watcher.by_key()
        for other in whole:
            for key, heard in other.by_key().items():
                if missed := {event.revision for event in heard} - {event.revision for event in mine.get(key, [])}:
                    sentence = f"{watcher.name} missed {key} at revision {min(missed)}, of which {other.name} heard"
                    return _violation(sentence, key, heard)
        for key, changes in done.items():
            if sentence := _missing(mine.get(key, []), changes):
                # The key's last event may be older than the change that is missing.
                check = _violation(f"{watcher.name} {sentence}", key, mine.get(key, []))
                return replace(check, time_s=max(check.time_s or 0.0, *(each.invoke_s for each in changes)))
    detail = {"heard": [len(watcher.heard) for watcher in watchers]}
    if len(whole) < len(watchers):
        troubles = "; ".join(f"{each.name}: {each.trouble}" for each in watchers if each.trouble)
        return Check(name=NAME, validity=Validity.UNKNOWN, sentence=troubles, detail=detail)
    return Check(name=NAME, validity=Validity.VALID, detail=detail)


def progress(operations: Iterable[Operation], reached: Collection[str], *, is_sharded: bool) -> list[int]:
    """Return the whole seconds since the run's start in which the cluster made progress, in ascending order.

    A watcher's lag is counted only in these seconds, so that it is not blamed for an outage or an overloaded machine. A
    second is included if a write was acknowledged in it, and if one of the nodes in ``reached`` (those that the client
    can reach) answered in it.

    In a sharded cluster, one Raft group may be down while the others continue. So a second is then also excluded if a
    write that did not succeed was in progress. A cas that failed only because of a mismatch does not exclude it.
    """
    written = set[int]()
    served = set[int]()
    stalled = set[int]()
    for operation in operations:
        if operation.known and operation.return_s is not None:
            if operation.f in WRITES:
                written.add(int(operation.return_s))
            if operation.node in reached:
                served.add(int(operation.return_s))
        elif is_sharded and operation.f in WRITES and operation.error != MISMATCH:
            stalled.update(range(int(operation.invoke_s), int(operation.return_s or operation.invoke_s) + 1))
    return sorted((written & served) - stalled)


def behind(watchers: Sequence[Watcher], operations: Iterable[Operation], seconds: Sequence[int]) -> Check:
    """Check that every watcher received each acknowledged write within ``BEHIND_S`` seconds.

    Only the seconds in which the cluster made progress are counted. ``seconds`` lists them, as ``progress`` returns
    them.
    """
    writes = sorted(
        (each.return_s, each.key, _written(each))
        for each in operations
        if each.known and each.f in WRITES and each.return_s is not None and each.key is not None
    )
    heard_at = [{(event.key, event.value): event.time_s for event in watcher.heard} for watcher in watchers]
    longest_s = 0
    for acknowledged_s, key, value in writes:
        for watcher, times in zip(watchers, heard_at, strict=True):
            heard_s = times.get((key, value), acknowledged_s if watcher.trouble else inf)
            lacked_s = bisect_left(seconds, heard_s - 1) - bisect_left(seconds, acknowledged_s)
            longest_s = max(longest_s, lacked_s)
            if lacked_s >= BEHIND_S:
                when = "never heard" if heard_s == inf else f"heard only at {heard_s:.1f} s"
                sentence = (
                    f"{watcher.name} stayed behind: it {when} that {key} was set to {value} at {acknowledged_s:.1f} "
                    f"s, while a majority that it could reach went on for {lacked_s} s"
                )
                return Check(name=NAME, validity=Validity.INVALID, sentence=sentence, key=key, time_s=acknowledged_s)
    return Check(name=NAME, validity=Validity.VALID, detail={"behind_s": longest_s})


def _violation(sentence: str, key: str, heard: Sequence[Heard]) -> Check:
    time_s = heard[-1].time_s if heard else None
    return Check(name=NAME, validity=Validity.INVALID, sentence=sentence, key=key, time_s=time_s)


def _unordered(heard: Sequence[Heard]) -> str:
    for before, event in pairwise(heard):
        if event.revision == before.revision:
            return f"heard twice of {event.key} at revision {event.revision}"
        if event.revision < before.revision:
            return f"heard of {event.key} at revision {event.revision} after {before.revision}"
    return ""


def _unexplained(heard: Sequence[Heard], done: Sequence[Operation]) -> str:
    """Describe the first watch event in ``heard`` that contradicts the operations in ``done``, or return "".

    An event is contradictory if its value was never written, if its write was refused, or if it arrived twice or out of
    order.
    """
    writes = {_written(operation): operation for operation in done if operation.f in WRITES}
    begun_last = -1
    delivered = set[str]()
    for event in heard:
        if event.value is None:
            continue
        write = writes.get(event.value)
        if write is None or write.type is EventType.FAIL:
            return f"heard that {event.key} was set to {event.value}, which was refused or never written"
        if event.value in delivered:
            return f"heard twice that {event.key} was set to {event.value}"
        delivered.add(event.value)
        if write.returned < begun_last:
            return f"heard too late that {event.key} was set to {event.value}: behind a write that began afterwards"
        begun_last = max(begun_last, write.invoked)
    return ""


def _missing(heard: Sequence[Heard], done: Sequence[Operation]) -> str:
    values = {event.value for event in heard}
    for operation in done:
        if operation.known and operation.f in WRITES and _written(operation) not in values:
            return f"did not hear that {operation.key} was set to {_written(operation)}, which was acknowledged"
    deleted = sum(event.value is None for event in heard)
    certain = sum(operation.f == "delete" and operation.known and operation.result is True for operation in done)
    untold = (each for each in done if each.type is EventType.INFO or (each.known and each.result is None))
    perhaps = sum(operation.f == "delete" for operation in untold)
    if not certain <= deleted <= certain + perhaps:
        return f"heard of {deleted} deletions, but {certain} were acknowledged and {perhaps} have an unknown outcome"
    return ""


def _written(operation: Operation) -> str:
    """Return the value that a write or a cas writes. A cas has [expected, new] as its value."""
    return str(operation.value[1] if operation.f == "cas" else operation.value)
