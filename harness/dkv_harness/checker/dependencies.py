"""Finds the writes that may have produced the state that an operation saw.

The module ``minimal`` needs this when it shrinks a history, because it must keep these writes together with the
operation. Only a few operations of a long history are ever examined. So the writes are looked up on demand, and for a
register through an index.
"""

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import accumulate

from dkv_harness.checker.actions import CHANGES, Action, Kind, Model
from dkv_harness.history.operations import NEVER


class RegisterDependencies:
    """Finds the writes on which an action depends, for a register, where each write replaces the whole value.

    Actions are identified by their indices.
    """

    def __init__(self, model: Model, actions: Sequence[Action]) -> None:
        self._actions = actions
        self._deadlines = _deadlines(model, actions)
        self._changes = [index for index, action in enumerate(actions) if action.kind in CHANGES]
        self._changes_to: dict[object, list[int]] = defaultdict(list)
        for index in self._changes:
            self._changes_to[actions[index].gives].append(index)
        self._spans_of_value: dict[object, _Spans] = {}
        known = [actions[index].operation for index in self._changes if actions[index].known]
        known.sort(key=lambda operation: operation.returned)
        self._returns = [operation.returned for operation in known]
        self._latest_invocations = list(accumulate((operation.invoked for operation in known), max))

    def of(self, index: int) -> frozenset[int]:
        """Return the indices of the writes that may have produced the state that the action at ``index`` found.

        If every write of that state was overwritten before the action began, the read was stale. The last of these
        writes is then returned, so that the explanation shows where the value came from.

        Some actions, such as a failed cas, require any state except a certain one. If no write can have produced
        another state for such an action, the last write of the excluded state is returned.
        """
        action = self._actions[index]
        if action.kind is Kind.SETS:
            return frozenset()
        invoked = action.operation.invoked
        returned = action.operation.returned
        overwritten = self._overwritten_before(invoked)
        to_value = self._changes_to.get(action.need, [])
        if action.kind in (Kind.SEES, Kind.SWAPS):
            fitting = set(self._spans_to(action.need).overlapping(overwritten, returned))
            stale = (other for other in to_value if self._actions[other].operation.invoked < returned)
        else:
            current = self._all_spans.overlapping(overwritten, returned)
            fitting = {other for other in current if self._actions[other].gives != action.need}
            stale = (other for other in to_value if self._actions[other].operation.returned < invoked)
        fitting.discard(index)
        if fitting:
            return frozenset(fitting)
        by_return = sorted((self._actions[other].operation.returned, other) for other in stale if other != index)
        return frozenset(other for _, other in by_return[-1:])

    def _overwritten_before(self, position: int) -> int:
        """Return a position such that every write that returned before it is certainly overwritten at ``position``.

        Positions are indexes of events in the history. The result is the latest invocation of any write that had
        returned by ``position``, or -1 if there is none.
        """
        count = bisect_left(self._returns, position)
        return self._latest_invocations[count - 1] if count else -1

    def _spans_to(self, value: object) -> _Spans:
        if value not in self._spans_of_value:
            self._spans_of_value[value] = self._spans(self._changes_to.get(value, []))
        return self._spans_of_value[value]

    @cached_property
    def _all_spans(self) -> _Spans:
        return self._spans(self._changes)

    def _spans(self, changes: Sequence[int]) -> _Spans:
        return _Spans([(self._actions[index].operation.invoked, self._deadlines[index], index) for index in changes])


class _Spans:
    """An index of the intervals of the history in which writes may have taken effect.

    Each interval is (start, end, the write's index).
    """

    def __init__(self, spans: Sequence[tuple[int, int, int]]) -> None:
        self._endless = sorted((start, index) for start, end, index in spans if end == NEVER)
        """The intervals that have no end, as (start, index). They belong to writes that may take effect at any later
        time.

        They are stored separately. Among the others, a single one would force every lookup to scan back to its start.
        """
        self._finite = sorted(span for span in spans if span[1] != NEVER)
        self._latest_ends = list(accumulate((end for _, end, _ in self._finite), max))

    def overlapping(self, low: int, high: int) -> Iterator[int]:
        """Yield the changes whose span starts before ``high``, and ends at ``low`` or later."""
        for _, index in self._endless[: bisect_left(self._endless, (high,))]:
            yield index
        first = bisect_left(self._latest_ends, low)
        for _, end, index in self._finite[first : bisect_left(self._finite, (high,))]:
            if end >= low:
                yield index


def _deadlines(model: Model, actions: Sequence[Action]) -> list[int]:
    """Return for each action the position in the history by which it must have taken effect, if it did at all.

    Normally that is the action's return. But a write of a unique value must also have taken effect by the time that the
    first read of that value returns, which may be earlier.
    """
    seen: dict[object, int] = {}
    for action in actions:
        if action.kind is Kind.SEES or (action.kind is Kind.SWAPS and action.known):
            seen[action.need] = min(seen.get(action.need, NEVER), action.operation.returned)
    makers = Counter(action.gives for action in actions if action.kind in CHANGES)
    return [
        min(action.operation.returned, seen.get(action.gives, NEVER))
        if action.kind in CHANGES and makers[action.gives] == 1 and action.gives != model.initial
        else action.operation.returned
        for action in actions
    ]


class StepDependencies:
    """The dependencies among the actions of a key whose state grows by steps, such as a list or a counter."""

    def __init__(self, actions: Sequence[Action]) -> None:
        self._actions = actions

    def of(self, index: int) -> frozenset[int]:
        """Return the indices of the updates that may have contributed to the state that the action at ``index`` saw.

        These are appends, increments and overwrites. Each call scans all actions.
        """
        observer = self._actions[index]
        if observer.kind is not Kind.SEES:
            return frozenset()
        return frozenset(
            other
            for other, action in enumerate(self._actions)
            if action.kind is not Kind.SEES
            and action.operation.invoked < observer.operation.returned
            and _is_part_of(action, observer.need)
        )


def _is_part_of(action: Action, state: object) -> bool:
    if isinstance(state, str):
        return state.startswith(action.gives) if action.kind is Kind.SETS else action.gives in state
    if isinstance(state, tuple | frozenset):
        return action.gives in state
    return True  # The state is a counter, whose value does not show which increments it contains.
