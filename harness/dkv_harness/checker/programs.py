"""Translates operations on several keys into *programs* with two kinds of instruction: check keys, and put a value.

A transaction that was answered becomes one program, whose checks express what the answer revealed about the keys. A
transaction of unknown outcome becomes one program for each of its branches (then and else). Scans and prefix deletions
become checks or puts of all matching keys that the history ever writes.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import pairwise, takewhile
from typing import Any, NamedTuple

from dkv.notation import counted
from dkv_harness.checker.actions import value_of
from dkv_harness.checker.words import reading, shown
from dkv_harness.history.operations import HistoryError, Operation
from dkv_harness.history.requests import LOST, UNTOLD, Command, Request, comparison, request_of


class Condition(NamedTuple):
    """A comparison of a key's value with ``operand``.

    The value of an absent key is None, which is neither less nor greater than any operand.
    """

    key: Any
    relation: str
    operand: Any

    def holds(self, value: Any) -> bool:
        """Whether ``value`` meets the condition. Raises HistoryError for values that cannot be ordered."""
        if self.relation == "=":
            return bool(value == self.operand)
        if self.relation == "!=":
            return bool(value != self.operand)
        try:
            return value is not None and bool(value < self.operand if self.relation == "<" else value > self.operand)
        except TypeError:
            raise HistoryError(f"{shown(value)} {self.relation} {shown(self.operand)} cannot be compared") from None


class Observation(NamedTuple):
    """The instruction to check that at least ``least`` and at most ``most`` of the conditions hold.

    ``words`` describes the part of the answer that implies this, for use in an explanation.
    """

    conditions: tuple[Condition, ...]
    least: int
    most: int
    words: str


class Put(NamedTuple):
    """The instruction to set a key. The value None deletes the key."""

    key: Any
    value: Any


Program = tuple[Observation | Put, ...]


def programs_of(operations: Sequence[Operation], keys: Iterable[str]) -> dict[Operation, list[Program]]:
    """Translate each operation into its possible programs of checks and writes.

    For a failed operation, the programs describe what it would have done. ``keys`` are the keys that exist at the
    beginning. Raises HistoryError for a malformed operation.
    """
    requests = {operation: request_of(operation) for operation in operations}
    commands = (command for request in requests.values() for command in (*request.then, *request.otherwise))
    names = sorted({*keys, *(each.key for each in commands if each.f == "w" and isinstance(each.key, str))})
    return {operation: list(_branches(request, names)) for operation, request in requests.items()}


def _branches(request: Request, keys: Sequence[str]) -> Iterator[Program]:
    conditions = tuple(Condition(value_of(key), relation, value_of(to)) for key, relation, to in request.compare)
    words = [comparison(each, shown) for each in request.compare]
    if request.succeeded is not False:
        held = [
            Observation((each,), 1, 1, f"took ‘{text}’ for true") for each, text in zip(conditions, words, strict=True)
        ]
        yield (*held, *(step for command in request.then for step in _steps(command, keys)))
    if request.succeeded is False or (request.succeeded is None and conditions):
        failed = Observation(conditions, 0, len(conditions) - 1, f"took ‘{' and '.join(words) or 'true'}’ for false")
        yield (failed, *(step for command in request.otherwise for step in _steps(command, keys)))


def _steps(command: Command, keys: Sequence[str]) -> Iterator[Observation | Put]:
    key = value_of(command.key)
    value = command.value
    if command.f == "w":
        yield Put(key, value_of(value))
    elif command.f == "d":
        if isinstance(value, bool):
            words = f"found {'something' if value else 'nothing'} to delete at key {shown(key)}"
            yield _sees(key, "!=" if value else "=", None, words)
        yield Put(key, None)
    elif command.f == "delete-prefix":
        under = _under(key, keys)
        if isinstance(value, int):
            words = f"counted {counted(value, 'key')} when it deleted the prefix {shown(key)}"
            yield Observation(tuple(Condition(each, "!=", None) for each in under), value, value, words)
        yield from (Put(each, None) for each in under)
    elif value is UNTOLD:
        return
    elif command.f == "scan":
        yield from _page(command.key, value, keys)
    elif value == LOST:
        yield _sees(key, "!=", None, f"found a value at key {shown(key)}")
    else:
        yield _sees(key, "=", value_of(value), reading(key, value))


def _sees(key: Any, relation: str, operand: Any, words: str) -> Observation:
    return Observation((Condition(key, relation, operand),), 1, 1, words)


def _under(prefix: str, keys: Sequence[str]) -> list[str]:
    return list(takewhile(lambda key: key.startswith(prefix), keys[bisect_left(keys, prefix) :]))


def _page(asked: Mapping[str, Any], items: Sequence[tuple[str, Any]], keys: Sequence[str]) -> Iterator[Observation]:
    prefix = asked.get("prefix") or ""
    after = asked.get("after")
    limit = asked.get("limit")
    found = dict(items)
    if any(earlier[0] >= later[0] for earlier, later in pairwise(items)):
        yield Observation((), 1, 1, "returned a page whose keys are repeated or out of order")
    if (limit and len(items) > limit) or any(not key.startswith(prefix) or (after and key <= after) for key in found):
        yield Observation((), 1, 1, "returned a page with keys that were not asked for")
    for key, value in items:
        yield _sees(key, "=", value_of(value), f"returned a page with {shown(key)} = {shown(value)}")
    for key in _under(prefix, keys):
        beyond = (after and key <= after) or (limit and len(items) == limit and key > items[-1][0])
        if key not in found and not beyond:
            yield _sees(key, "=", None, f"returned a page without {shown(key)}")
