"""Predicts the answer to a write, compares the real answer with it, and adds the new state to the model's timeline.

Two things cannot be predicted: the new revision, and whether a key near the end of its TTL has already expired. Both
are taken from the real answer, and are only checked to be within the allowed bounds.
"""

import operator
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from dkv_harness.workloads.owners.model.lifetime import Lifetime
from dkv_harness.workloads.owners.model.operations import (
    Answer,
    Batch,
    Change,
    Command,
    Comparison,
    DeletePrefix,
    Result,
    Txn,
    Value,
    Write,
)
from dkv_harness.workloads.owners.model.promises import Broken, Promise, Tally
from dkv_harness.workloads.owners.model.timeline import Owed, Row, Step, Timeline

COUNTERS = range(-(2**63), 2**63)
RELATIONS: Mapping[str, Callable[[Any, Any], bool]] = {
    "=": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    ">": operator.gt,
}


def judge_write(timeline: Timeline, write: Write, answer: Answer, sent_s: float, answered_s: float) -> None:
    """Judge the answer to a write that was first sent at ``sent_s``. Raises ``Broken``."""
    step = Step(sent_s, answered_s)
    timeline.steps.append(step)
    writing = _Writing(timeline, sent_s, answered_s)
    match write:
        case Command():
            writing.run([write], answer.results)
        case Batch():
            step.is_atomic = write.is_atomic or not timeline.is_sharded
            writing.run(write.commands, answer.results)
        case Txn():
            writing.transact(write, answer)
        case DeletePrefix():
            writing.delete_prefix(write.prefix, answer.deleted)
    writing.check_revisions()


def judge_repetition(tally: Tally, write: Write, first: Answer, again: Answer) -> None:
    """Check that the answer to a repeated write with the same idempotency id agrees with the first. Raises
    ``Broken``.
    """
    template = "{} got {}, and under the same id {}"
    is_alike = replace(first, results=()) == replace(again, results=()) and len(first.results) == len(again.results)
    tally.expect(Promise.IDS, is_alike, template, write, first, again)
    for command, result, repeated in zip(_commands_run(write, first), first.results, again.results, strict=False):
        if not _agree(result, repeated):
            raise Broken(Promise.IDS, template.format(command, result, repeated))


def _commands_run(write: Write, answer: Answer) -> Sequence[Command]:
    match write:
        case Command():
            return [write]
        case Batch():
            return write.commands
        case Txn():
            return write.then if answer.succeeded else write.otherwise or ()
        case DeletePrefix():
            return ()


def predict(command: Command, row: Row | None, new_revision: int) -> Result:
    """Return what a command answers if its key has this row."""
    found = row is not None
    revision = row.revision if row else 0
    if command.cmd == "get":
        return Result(found, revision, row.value if row else None)
    if command.cmd == "renew" and not found:
        return Result(False)
    if command.cas not in (None, revision):
        return Result(found, revision, error="CAS_MISMATCH")
    if command.cmd == "renew":
        return Result(True, revision)
    if command.cmd == "delete":
        return Result(found, new_revision if found else 0)
    if command.cmd == "set":
        return Result(found, new_revision, command.value)
    counter = counter_in(row)
    if counter is None:
        return Result(found, revision, error="NOT_AN_INTEGER")
    counter += 1 if command.by is None else command.by
    is_low = command.min is not None and counter < command.min
    is_high = command.max is not None and counter > command.max
    if is_low or is_high or counter not in COUNTERS:
        return Result(found, revision, error="OUT_OF_RANGE")
    return Result(found, new_revision, str(counter))


def counter_in(row: Row | None) -> int | None:
    """Return the number that ``incr`` adds to, or None if the value is no counter."""
    if row is None:
        return 0
    if isinstance(row.value, str) and re.fullmatch(r"0|-?[1-9]\d*", row.value) and int(row.value) in COUNTERS:
        return int(row.value)
    return None


def holds(comparison: Comparison, row: Row | None) -> bool:
    relation = RELATIONS[comparison.op]
    if isinstance(comparison.operand, Value):
        if row is None:
            return comparison.op == "!="
        return relation(_as_bytes(row.value), _as_bytes(comparison.operand))
    if comparison.target == "exists":
        return relation(row is not None, comparison.operand)
    return relation(getattr(row, comparison.target, 0), comparison.operand)


class _Writing:
    """Applies one write to the newest state."""

    def __init__(self, timeline: Timeline, sent_s: float, answered_s: float) -> None:
        self._timeline = timeline
        self._expect = timeline.tally.expect
        self._sent_s = sent_s
        self._answered_s = answered_s
        self._revisions: dict[str, int] = {}

    def run(self, commands: Sequence[Command], results: Sequence[Result]) -> None:
        counts = len(commands), len(results)
        self._expect(Promise.WRITES, len(commands) == len(results), "{} commands got {} results", *counts)
        for command, result in zip(commands, results, strict=True):
            row = self._row_met(command, result.found)
            right = predict(command, row, result.revision)
            template = "{} got {} and not {}; the key had {}"
            self._expect(
                _promise_of(command), _agree(result, right), template, command, result, right, row or "no value"
            )
            if not result.error:
                self._apply(command, row, result)

    def transact(self, txn: Txn, answer: Answer) -> None:
        outcomes = []
        for comparison in txn.comparisons:
            rows = self._possible_rows(comparison.key)
            outcomes.append({holds(comparison, row) for row in rows})
        first_failures: list[int | None] = []
        for place, possible in enumerate(outcomes):
            if False in possible:
                first_failures.append(place)
            if True not in possible:
                break
        if answer.succeeded:
            is_right = all(True in possible for possible in outcomes)
        elif txn.otherwise is None:
            is_right = answer.failed in first_failures
        else:
            is_right = bool(first_failures) and answer.failed is None
        self._expect(Promise.TRANSACTIONS, is_right, "{} got {}, but its comparisons give {}", txn, answer, outcomes)
        branch = txn.then if answer.succeeded else txn.otherwise
        self.run(branch or (), answer.results)

    def delete_prefix(self, prefix: str, deleted: int) -> None:
        least = most = 0
        for key in filter(self._timeline.row, self._timeline.keys(prefix)):
            rows = self._possible_rows(key)
            least += all(rows)
            most += any(rows)
            self._timeline.put(key, None)
        template = "deleting {!r} counted {} keys, but it had {} to {}"
        self._expect(Promise.PREFIX_DELETIONS, least <= deleted <= most, template, prefix, deleted, least, most)
        self._timeline.changes.append(Owed(Change("delete_prefix", prefix, None, 0), deleted > 0))

    def check_revisions(self) -> None:
        """Check that the revisions of this write are higher than each key's previous revision. Raises ``Broken``.

        In a cluster with one Raft group, they must also be higher than those of all earlier writes, and all keys of one
        write must get the same revision.
        """
        timeline = self._timeline
        for key, revision in self._revisions.items():
            before = timeline.revisions.get(key, 0) if timeline.is_sharded else timeline.newest_revision
            self._expect(Promise.REVISIONS, revision > before, "{!r} got revision {} after {}", key, revision, before)
        if distinct := set(self._revisions.values()):
            is_one_entry = timeline.is_sharded or len(distinct) == 1
            self._expect(Promise.REVISIONS, is_one_entry, "one write got the revisions {}", distinct)
            timeline.revisions |= self._revisions
            timeline.newest_revision = max(distinct)
            timeline.newest_revision_s = self._answered_s

    def _possible_rows(self, key: str) -> list[Row | None]:
        row = self._timeline.row(key)
        if row is None or row.was_gone(self._sent_s):
            return [None]
        if row.may_be_gone(self._answered_s):
            return [row, None]
        return [row]

    def _row_met(self, command: Command, found: bool) -> Row | None:
        """Return the row that the command's key had when the command ran, or None if it had no value.

        If the key's TTL may have run out, ``found`` from the command's answer decides whether it had expired.
        """
        row = self._timeline.row(command.key)
        if row is None or row.lifetime is None:
            return row
        if found:
            self._expect(Promise.EXPIRY, not row.was_gone(self._sent_s), "{} found the expired {}", command, row)
            return row
        self._timeline.tally.counts[Promise.NOT_EARLY] += 1
        if not row.may_be_gone(self._answered_s):
            raise Broken(Promise.WRITES, f"{command} did not find {row}: the key was lost, or has expired early")
        self._timeline.put(command.key, None)
        return None

    def _apply(self, command: Command, row: Row | None, result: Result) -> None:
        lifetime = None
        if command.ttl_s is not None:
            lifetime = Lifetime(command.ttl_s, self._sent_s, self._timeline.clocks_right_until_s)
        if command.cmd in ("set", "incr"):
            assert result.value is not None, f"{result} has passed for the answer to {command}"
            if row and (command.keep_ttl or command.cmd == "incr"):
                lifetime = row.lifetime
            created = row.created if row else result.revision
            self._change("set", command.key, Row(result.value, result.revision, created, lifetime), result)
        elif row and command.cmd == "delete":
            self._change("delete", command.key, None, result)
        elif row and command.cmd == "renew":
            self._timeline.put(command.key, row._replace(lifetime=lifetime))

    def _change(self, kind: str, key: str, row: Row | None, result: Result) -> None:
        self._timeline.put(key, row)
        self._timeline.changes.append(Owed(Change(kind, key, result.value, result.revision), result.found))
        self._revisions[key] = result.revision


def _promise_of(command: Command) -> Promise:
    if command.cas is not None:
        return Promise.CONDITIONS
    if command.cmd == "incr":
        return Promise.COUNTERS
    return Promise.WRITES


def _agree(one: Result, other: Result) -> bool:
    if one.is_lost or other.is_lost:
        return one.revision == other.revision
    return one == other


def _as_bytes(value: Value) -> bytes:
    return value.encode() if isinstance(value, str) else value
