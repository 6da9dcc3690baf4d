"""Shrinks a key's history to a few operations that are not linearizable by themselves.

Removing operations must not create a new violation, such as a read of a value whose write was removed. So a read is
kept only together with every write that may have produced the state that it saw:

- For a register, these are the writes of that value that were not certainly overwritten before the read. If one of them
  is removed, the read is removed too. A cas or delete that depended on the removed write is turned into an
  unconditional write.
- For a state that grows step by step, such as a list, these are the appends whose elements the read saw.
"""

from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import replace as replaced
from functools import cache
from itertools import islice

from dkv_harness.checker.actions import CHANGES, OBSERVERS, Action, Kind, Model
from dkv_harness.checker.algorithms import decide, search
from dkv_harness.checker.dependencies import RegisterDependencies, StepDependencies
from dkv_harness.checker.verdicts import Outcome
from dkv_harness.history.events import EventType
from dkv_harness.history.operations import NEVER, Operation

STEPS_MAX = 100_000
"""The limit on search steps for checking one subset of the actions, while a violation is minimized.

If the limit is reached, the subset is treated as linearizable, and so is not used as the explanation.
"""
TRIALS_MAX = 400
TOTAL_STEPS_MAX = 500_000
LATER_OVERWRITES_MAX = 20
SCANNED_MAX = 20_000_000
SCANS_MIN = 128
"""The lower bound on the size limit for a subset of actions that is checked while a violation is minimized.

For a list or counter, each read in the subset costs a scan of the whole history. So the size limit is ``SCANNED_MAX``
(about 5 s of scanning) divided by the history's length, but at least this number.
"""


def shortest_prefix(
    operations: Sequence[Operation], refuted: Callable[[Sequence[Operation]], bool], guess_s: float | None = None
) -> int:
    """Return the index of the event in the history at which the history stops being linearizable.

    That event is the completion of an operation. ``refuted(ops)`` returns True if ``ops`` are not linearizable, and
    must do so for ``operations``. ``guess_s`` is an estimate of the event's time. It does not affect the result, but
    saves calls of ``refuted``: the search starts there, and moves away in growing steps.
    """
    ends = sorted(operation.returned for operation in operations if operation.returned != NEVER)

    def is_refuted(end: int) -> bool:
        return refuted(until(operations, end))

    low = 0
    high = len(ends) - 1
    if guess_s is not None:
        earlier = sum(each.returned != NEVER and (each.return_s or 0.0) < guess_s for each in operations)
        place = min(earlier, high - 1)
        distance = 1
        while low <= place < high:
            if is_refuted(ends[place]):
                high = place
                place -= distance
            else:
                low = place + 1
                place += distance
            distance *= 2
    return ends[bisect_left(ends, True, low, high, key=is_refuted)]


def until(operations: Sequence[Operation], position: int) -> list[Operation]:
    """Return the history up to and including the event at index ``position``.

    Operations that had not completed by then get an unknown outcome.
    """
    return [
        operation if operation.returned <= position else _open(operation)
        for operation in operations
        if operation.invoked <= position
    ]


def _open(operation: Operation) -> Operation:
    if operation.returned == NEVER:
        return operation
    return replaced(operation, type=EventType.INFO, result=None, returned=NEVER, return_s=None, error=None)


class Reduction:
    """Shrinks the actions of one key. Its methods name actions by their indices."""

    def __init__(self, model: Model, actions: Sequence[Action]) -> None:
        self._model = model
        self._actions = actions
        self._trials = self._steps = 0
        if any(action.kind is Kind.STEPS for action in actions):
            self._needs = cache(StepDependencies(actions).of)
            self._subset_max = max(SCANS_MIN, SCANNED_MAX // len(actions))
        else:
            self._needs = cache(RegisterDependencies(model, actions).of)
            self._subset_max = len(actions)

    def reduce(self) -> list[Action]:
        """Return a small subset of the actions that is not linearizable. The whole set must not be linearizable.

        Halves, quarters and finally single actions are left out, until no more can go or the budget is spent.
        """
        kept = self._refuted_suffix()
        if len(kept) > self._subset_max:
            return list(self._actions)
        size = max(1, len(kept) // 2)
        while True:
            smaller = self._without_chunks(kept, size)
            if size == 1 and len(smaller) == len(kept):
                return [self._actions[index] for index in self._with_later_overwrites(smaller)]
            kept = smaller
            size = max(1, min(size // 2, len(kept) // 2))

    def _with_later_overwrites(self, kept: list[int]) -> list[int]:
        """Make a minimal violation ``kept`` easier to read, by replacing old writes in it with more recent ones.

        This applies to writes whose value is never read, and which matter only because they overwrite another value.
        Each is replaced with the latest write for which the result is still not linearizable.
        """
        needed = set().union(*map(self._needs, kept))
        for old in kept:
            if self._is_budget_spent and len(kept) > LATER_OVERWRITES_MAX:
                break
            if self._actions[old].kind not in CHANGES or old in needed:
                continue
            later = (index for index in range(kept[-1] - 1, old, -1) if self._actions[index].kind in CHANGES)
            for index in islice(later, LATER_OVERWRITES_MAX):
                other = sorted({*kept, index} - {old})
                if index not in kept and self.closed(set(other)) == other and self.refuted(other):
                    kept = other
                    break
        return kept

    def _refuted_suffix(self) -> list[int]:
        """Return a short suffix of the history that is not linearizable, found by doubling its length.

        A suffix is tried first because recent operations explain a violation best.
        """
        count = len(self._actions)
        size = 4
        while size < count and size <= self._subset_max:
            end = self.closed(set(range(count - size, count)))
            if self.refuted(end):
                return end
            size *= 2
        return list(range(count))

    @property
    def _is_budget_spent(self) -> bool:
        return self._trials >= TRIALS_MAX or self._steps >= TOTAL_STEPS_MAX

    def _without_chunks(self, kept: list[int], size: int) -> list[int]:
        start = 0
        while start < len(kept) and not self._is_budget_spent:
            fewer = self.closed({*kept[:start], *kept[start + size :]})
            if len(fewer) < len(kept) and self.refuted(fewer):
                kept = fewer
                start = min(start, len(kept))
            else:
                start += size
        return kept

    def closed(self, kept: set[int]) -> list[int]:
        """Return ``kept`` sorted, without the reads that depend on a write which is not in ``kept``."""
        lacking = [index for index in kept if self._actions[index].kind in OBSERVERS and not self._needs(index) <= kept]
        return sorted(kept.difference(lacking))

    def refuted(self, kept: Sequence[int]) -> bool:
        """Whether the actions at the indices ``kept`` are not linearizable by themselves.

        ``kept`` must include the writes on which its reads depend, as the results of ``closed`` do.
        """
        self._trials += 1
        here = set(kept)
        actions = [
            self._actions[index] if self._needs(index) <= here else self._as_plain_write(index) for index in kept
        ]
        decided = decide(self._model, actions)
        if decided is not None:
            self._steps += len(kept)
            return not decided
        trial = search(self._model, actions)
        outcome = trial.advance(STEPS_MAX)
        self._steps += trial.steps + len(kept)
        return outcome is Outcome.NOT

    def _as_plain_write(self, index: int) -> Action:
        action = self._actions[index]
        return replaced(action, kind=Kind.SETS, need=None)
