"""Shrinks a key's history to a few operations that are not linearizable by themselves.

Leaving operations out must not create a violation, such as a read of a value whose write is gone. So every reduction is
one that keeps a linearizable history linearizable. That holds if each remaining observer (an action that only reads)
keeps every change that may have produced what it saw:

- For a register, these are the changes to that value that were not certainly overwritten before. If one of them is left
  out, so is the observer. A cas or delete that depended on it becomes an unconditional write.
- For a state that grows by steps, such as a list, these are the steps whose elements the observer saw.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace as replaced

from dkv_harness.checker.actions import CHANGES, OBSERVERS, Action, Kind, Model
from dkv_harness.checker.algorithms import decide, search
from dkv_harness.checker.verdicts import Outcome
from dkv_harness.history.events import EventType
from dkv_harness.history.operations import NEVER, Operation

STEPS_MAX = 100_000
"""The most search steps for checking one subset. An undecided subset counts as linearizable."""
TRIALS_MAX = 400
TOTAL_STEPS_MAX = 500_000
LATER_OVERWRITES_MAX = 20


def shortest_prefix(operations: Sequence[Operation], refuted: Callable[[Sequence[Operation]], bool]) -> int:
    """Return the index in the history of the completion at which the history stops being linearizable.

    ``refuted`` returns whether some operations are not linearizable, and must be true of ``operations``.
    """
    ends = sorted(operation.returned for operation in operations if operation.returned != NEVER)
    place = bisect_left(ends, True, hi=len(ends) - 1, key=lambda end: refuted(until(operations, end)))
    return ends[place]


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
        self._stepped = any(action.kind is Kind.STEPS for action in actions)
        self._trials = self._steps = 0
        self._needs = self._dependencies()

    def reduce(self) -> list[Action]:
        """Return a small subset of the actions that is not linearizable. The whole set must not be linearizable.

        Halves, quarters and finally single actions are left out, until no more can go or the budget is spent.
        """
        kept = self._refuted_suffix()
        size = max(1, len(kept) // 2)
        while True:
            smaller = self._without_chunks(kept, size)
            if size == 1 and len(smaller) == len(kept):
                return [self._actions[index] for index in self._with_later_overwrites(smaller)]
            kept = smaller
            size = max(1, min(size // 2, len(kept) // 2))

    def _with_later_overwrites(self, kept: list[int]) -> list[int]:
        """Replace each kept change that serves only to overwrite a value by the latest change that serves as well."""
        needed = set().union(*(self._needs[index] for index in kept))
        for old in kept:
            if self._actions[old].kind not in CHANGES or old in needed:
                continue
            later = [index for index in range(old + 1, kept[-1]) if self._actions[index].kind in CHANGES]
            for index in later[: -LATER_OVERWRITES_MAX - 1 : -1]:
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
        while size < count:
            end = self.closed(set(range(count - size, count)))
            if self.refuted(end):
                return end
            size *= 2
        return list(range(count))

    def _without_chunks(self, kept: list[int], size: int) -> list[int]:
        start = 0
        while start < len(kept) and self._trials < TRIALS_MAX and self._steps < TOTAL_STEPS_MAX:
            fewer = self.closed({*kept[:start], *kept[start + size :]})
            if len(fewer) < len(kept) and self.refuted(fewer):
                kept = fewer
                start = min(start, len(kept))
            else:
                start += size
        return kept

    def closed(self, kept: set[int]) -> list[int]:
        """Return ``kept`` sorted, without the observers that depend on a change which is not in ``kept``."""
        lacking = [index for index in kept if self._actions[index].kind in OBSERVERS and not self._needs[index] <= kept]
        return sorted(kept.difference(lacking))

    def refuted(self, kept: Sequence[int]) -> bool:
        """Whether these actions are not linearizable by themselves. ``kept`` must be a result of ``closed``."""
        self._trials += 1
        here = set(kept)
        actions = [
            self._actions[index] if self._needs[index] <= here else self._as_plain_write(index) for index in kept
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

    # ---- which changes each action needs

    def _dependencies(self) -> list[frozenset[int]]:
        if self._stepped:
            return [self._contributors(action) for action in self._actions]
        changes = [index for index, action in enumerate(self._actions) if action.kind in CHANGES]
        known = sorted(
            (self._actions[index].operation.returned, self._actions[index].operation.invoked)
            for index in changes
            if self._actions[index].known
        )
        latest = []
        newest = -1
        for _, invoked in known:
            newest = max(newest, invoked)
            latest.append(newest)
        ends = [end for end, _ in known]
        self._done = self._latest_effects()
        return [self._makers(action, changes, ends, latest) for action in self._actions]

    def _makers(
        self, observer: Action, changes: Sequence[int], ends: Sequence[int], latest: Sequence[int]
    ) -> frozenset[int]:
        """Return the changes that may have produced the state that ``observer`` found.

        If all of them were overwritten before ``observer`` began, return the last one, so that the explanation shows
        the stale value. An observer may instead require any state except a certain one, as a failed cas does. If no
        change fits then, return the last change to that excluded state.
        """
        if observer.kind is Kind.SETS:
            return frozenset()
        before = bisect_left(ends, observer.operation.invoked)
        overwritten = latest[before - 1] if before else -1
        wanted = observer.kind in (Kind.SEES, Kind.SWAPS)
        possible = [
            index
            for index in changes
            if self._actions[index] is not observer
            and (self._actions[index].gives == observer.need) is wanted
            and self._actions[index].operation.invoked < observer.operation.returned
        ]
        found = [index for index in possible if self._done[index] >= overwritten]
        if found:
            return frozenset(found)
        if not wanted:
            possible = [
                index
                for index in changes
                if self._actions[index].gives == observer.need
                and self._actions[index].operation.returned < observer.operation.invoked
            ]
        return frozenset(sorted(possible, key=lambda index: self._actions[index].operation.returned)[-1:])

    def _latest_effects(self) -> list[int]:
        """Return for each action the position in the history by which it must have taken effect, if it did at all.

        That is its own return. If no other action produces its value, it is the first return of an action that found
        the value, if that is earlier.
        """
        seen: dict[object, int] = {}
        for action in self._actions:
            if action.kind is Kind.SEES or (action.kind is Kind.SWAPS and action.known):
                seen[action.need] = min(seen.get(action.need, NEVER), action.operation.returned)
        makers = Counter(action.gives for action in self._actions if action.kind in CHANGES)
        return [
            min(action.operation.returned, seen.get(action.gives, NEVER))
            if action.kind in CHANGES and makers[action.gives] == 1 and action.gives != self._model.initial
            else action.operation.returned
            for action in self._actions
        ]

    def _contributors(self, observer: Action) -> frozenset[int]:
        """Return the steps and overwrites that may be part of the state that ``observer`` saw."""
        if observer.kind is not Kind.SEES:
            return frozenset()
        return frozenset(
            index
            for index, action in enumerate(self._actions)
            if action.kind is not Kind.SEES
            and action.operation.invoked < observer.operation.returned
            and self._is_part_of(action, observer.need)
        )

    def _is_part_of(self, action: Action, state: object) -> bool:
        if isinstance(state, str):
            return state.startswith(action.gives) if action.kind is Kind.SETS else action.gives in state
        if isinstance(state, tuple | frozenset):
            return action.gives in state
        return True  # The state is a counter, whose value does not show which increments it contains.
