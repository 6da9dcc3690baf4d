"""One key's actions in the form that the search works on: small integers, tables, and what is still to come.

States are numbers (``DEAD`` is 0: see ``search``), actions are indices, events are ``index + 1`` for an invocation and
``-(index + 1)`` for a return.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence
from typing import Any, Final

from dkv_harness.checker.actions import CHANGES, ENDS, SEES, SEES_NOT, SETS, STEPS, SWAPS, Action, Kind, Model
from dkv_harness.checker.models import COUNTER, KV, RISING
from dkv_harness.history.operations import NEVER, Operation

# What other answers prove, before any order is looked for.
#
# ``idle``: told mismatches that no order can contradict; they may be left out. Who was told that a value was not
# there needs one moment of its own at which it was not. There is one if nobody can have brought the value about by
# then; or if another state was certainly there, at a moment after the last of those who bring the value about had
# returned, or within the mismatch's own time.
#
# ``happened``: actions of unknown outcome that took effect, since somebody found what they alone bring about.


WITNESSES_MAX: Final = 50
"""Looked at for each mismatch; who is not found among the first is hardly ever there."""
BEGINNING: Final = -1


def idle_actions(actions: Sequence[Action], initial: Collection[Any], used: Collection[Operation]) -> set[Action]:
    """The SEES_NOT that may be left out. ``initial``: the states there may be at first; ``used``: what had taken effect
    before that. ``actions`` in the order of invocation."""
    mismatches = [action for action in actions if action.kind is SEES_NOT]
    if not mismatches:
        return set()
    makers: dict[Any, list[Operation]] = {}
    for action in actions:
        if action.kind in CHANGES:
            makers.setdefault(action.gives, []).append(action.operation)
    witnesses = [action for action in actions if action.known and action.operation not in used]
    invocations = [action.operation.invoked for action in witnesses]
    found = set()
    for mismatch in mismatches:
        began, ended = mismatch.operation.invoked, mismatch.operation.returned
        ends = [maker.returned for maker in makers.get(mismatch.need, ()) if maker.invoked < ended]
        if mismatch.need in initial:
            ends.append(BEGINNING)
        if not ends:
            found.add(mismatch)
            continue
        place = bisect_right(invocations, min(max(ends), began))
        for witness in witnesses[place : place + WITNESSES_MAX]:
            if witness.operation.returned < ended and _apart(witness, mismatch.need):
                found.add(mismatch)
                break
    return found


def _apart(witness: Action, state: Any) -> bool:
    """Whether another state was there when the witness took effect, or directly before or after it."""
    if witness.kind is SEES:
        return bool(witness.need != state)
    if witness.kind is SETS:
        return bool(witness.gives != state)
    return witness.kind in (SWAPS, ENDS)


def happened(actions: Sequence[Action], there: Collection[Any]) -> dict[Operation, int]:
    """By when each of them had. ``there``: the values that somebody may have brought about, or found, before."""
    makers: dict[Any, list[Action]] = {}
    for action in actions:
        if action.kind in CHANGES:
            makers.setdefault(action.gives, []).append(action)
    found: dict[Operation, int] = {}
    finds = [action for action in actions if action.known and action.kind in (SEES, SWAPS)]
    finds.sort(key=lambda action: action.operation.returned)
    for action in finds:  # grows
        made_by = makers.get(action.need, [])
        if action.need in there or len(made_by) != 1:
            continue
        maker = made_by[0]
        if not maker.known and maker.operation not in found:
            found[maker.operation] = found.get(action.operation, action.operation.returned)
            if maker.kind is SWAPS:
                finds.append(maker)
    return found


# How long a value must stay once it is there: rule 10 of the search.
#
# A value that only one action brings about comes once; from then on it, or what a known cas makes of it, stays until
# the last who must still find it has begun. Whatever else must happen before that moment must have happened before
# the value comes. (Gibbons and Korach's zones, looked at from within a search that also has values which come twice.)


NONE: Final = -1


class Stays:
    """By state: ``until``, the last invocation of those who must find it or what grows out of it; ``not_before``, the
    last invocation of those who must be done before it comes; -1 where nothing is known. ``cluster``: the states that
    grow out of one another, by their first. By action: ``member``, the cluster that it is part of. ``blocks``: the
    known members of each cluster that grows straight: no value is taken twice, and all are single. ``tempting``:
    clusters that somebody of unknown outcome may look for."""

    def __init__(
        self,
        kinds: list[Kind],
        known: list[bool],
        needs: list[int],
        gives: list[int],
        spans: list[tuple[int, int]],
        single: list[bool],
    ) -> None:
        """``spans``: invocation and return; ``known``: happened within what is looked at. ``single``: states that one
        action brings about, once."""
        self.until = [NONE] * len(single)
        self.not_before = [NONE] * len(single)
        self.cluster = [NONE] * len(single)
        following: dict[int, int] = {}
        forked: set[int] = set()
        for kind, certain, need, given, (invoked, _) in zip(kinds, known, needs, gives, spans, strict=True):
            if certain and kind in (SEES, SWAPS) and single[need]:
                self.until[need] = max(self.until[need], invoked)
                if kind is SWAPS and (need in following or not single[given]):
                    forked.add(need)
                elif kind is SWAPS:
                    following[need] = given
        self._chain(following, [state for state in range(len(single)) if single[state]])
        self.member = [
            self._cluster_of(kind, need, given) for kind, need, given in zip(kinds, needs, gives, strict=True)
        ]
        self._expect(kinds, known, spans)
        self.blocks: dict[int, list[int]] = {}
        for index, member in enumerate(self.member):
            if member != NONE and known[index] and kinds[index] is not SEES_NOT:
                self.blocks.setdefault(member, []).append(index)
        for state in forked:
            self.blocks.pop(self.cluster[state], None)
        self.tempting = {
            self.cluster[need] for need, certain in zip(needs, known, strict=True) if need >= 0 and not certain
        }

    def _chain(self, following: dict[int, int], states: list[int]) -> None:
        later = set(following.values())
        for root in (*(state for state in states if state not in later), *states):
            chain, state = [], root
            while state >= 0 and self.cluster[state] == NONE:
                self.cluster[state] = root
                chain.append(state)
                state = following.get(state, NONE)
            until = NONE
            for state in reversed(chain):
                until = self.until[state] = max(until, self.until[state])

    def _cluster_of(self, kind: Kind, need: int, given: int) -> int:
        found = self.cluster[need] if kind in (SEES, SWAPS) else NONE
        return self.cluster[given] if found == NONE and kind in CHANGES else found

    def _expect(self, kinds: list[Kind], known: list[bool], spans: list[tuple[int, int]]) -> None:
        ended = sorted(
            (returned, invoked, member)
            for kind, certain, (invoked, returned), member in zip(kinds, known, spans, self.member, strict=True)
            if certain and kind is not SEES_NOT
        )
        ends = [returned for returned, _, _ in ended]
        first, second = (NONE, NONE), (NONE, NONE)  # the latest invocation, and the latest of another cluster
        latest = [(first, second)]
        for _, invoked, member in ended:
            if invoked > first[0]:
                first, second = (invoked, member), (second if member == first[1] else first)
            elif invoked > second[0] and member != first[1]:
                second = invoked, member
            latest.append((first, second))
        for state, until in enumerate(self.until):
            if until != NONE:
                first, second = latest[bisect_left(ends, until)]
                self.not_before[state] = (first if first[1] != self.cluster[state] else second)[0]


def singles(kinds: list[Kind], gives: list[int], states: int, initial: set[int]) -> list[bool]:
    """Which states one action alone brings about, and were not there from the start."""
    makers = Counter(given for kind, given in zip(kinds, gives, strict=True) if kind in CHANGES)
    return [makers[state] == 1 and state not in initial for state in range(states)]


DEAD: Final = 0
"""Any state that no remaining action can tell from any other such state."""
Start = tuple[Any, frozenset[Operation]]
"""A state, and the open operations that have already taken effect there (they are among the actions)."""


class Problem:
    """``initial``: where the key may be. ``horizon``: the position at which to stop, short of the end; what comes later
    is not known then, so no state may be taken for dead, no action for useless, and nobody waits in vain whose return
    is later.
    """

    def __init__(
        self,
        model: Model,
        actions: Sequence[Action],
        initial: Iterable[Start] | None = None,
        horizon: int = NEVER,
    ) -> None:
        steps = [action.gives for action in actions if action.kind is STEPS]
        if model is COUNTER and all(step >= 0 for step in steps):
            model = RISING
        self.model, self.horizon, self.final = model, horizon, horizon == NEVER
        self.stepped = bool(steps)
        self.grows = model.precedes is not None
        self.values: list[Any] = [None]
        self._ids: dict[Any, int] = {}
        self._observed = list(dict.fromkeys(action.need for action in actions if action.kind is SEES))
        self._sorted = sorted(self._observed) if model is KV or model is RISING else None
        initial = [(model.initial, frozenset[Operation]())] if initial is None else list(initial)
        self.actions = self._useful(self._telling(actions, initial))
        self._seen = self._happened(initial)
        self._compile()
        place = {action.operation: index for index, action in enumerate(self.actions)}
        self.initial = [
            (self.state(value), [place[operation] for operation in used if operation in place])
            for value, used in initial
        ]
        self.stays = None if self.stepped else self._stays(initial)
        self.due = self._due()
        self.absent = next((need for need, kind in zip(self.need, self.kind, strict=True) if kind is ENDS), -1)
        self.next_overwrite = self._foresee(SETS)
        self.next_ending = self._foresee(SETS, ENDS)
        self._steps: dict[tuple[int, int], int] = {}

    def _telling(self, actions: Sequence[Action], initial: Sequence[Start]) -> Sequence[Action]:
        """Without mismatches that no order can contradict."""
        if self.stepped:
            return actions
        used = frozenset[Operation]().union(*(operations for _, operations in initial))
        idle = idle_actions(actions, {value for value, _ in initial}, used)
        idle = {action for action in idle if action.operation.returned < self.horizon}
        return [action for action in actions if action not in idle] if idle else actions

    def _there(self, initial: Sequence[Start]) -> set[Any]:
        """The values that somebody may have brought about, or found, before the beginning."""
        used = frozenset[Operation]().union(*(operations for _, operations in initial))
        before = [action for action in self.actions if action.operation in used]
        return {value for value, _ in initial}.union(*((action.need, action.gives) for action in before))

    def _happened(self, initial: Sequence[Start]) -> dict[Operation, int]:
        if self.stepped or not self.final or all(action.known for action in self.actions):
            return {}
        return happened(self.actions, self._there(initial))

    def _stays(self, initial: Sequence[Start]) -> Stays:
        kept = range(len(self.actions))
        known = [self.known[index] and self.deadline[index] < self.horizon for index in kept]
        spans = [(self.actions[index].operation.invoked, self.deadline[index]) for index in kept]
        there = {self._ids.get(value, DEAD) for value in self._there(initial)}
        single = singles(self.kind, self.gives, len(self.values), {DEAD, *there})
        return Stays(self.kind, known, self.need, self.gives, spans, single)

    def _useful(self, actions: Sequence[Action]) -> list[Action]:
        """Without actions of unknown outcome that give a register a state which nobody can tell: in any order that
        contains one, it can be left out, since whoever finds the state after it (another change: nobody looks) finds
        the state before it just as well. Not so where something is only said not to have been there."""
        if not self.final or self.stepped or any(action.kind in (SEES_NOT, ENDS) for action in actions):
            return list(actions)
        kept = list(actions)
        while True:
            named = {action.need for action in kept if action.kind in (SEES, SWAPS)}
            fewer = [action for action in kept if action.known or action.gives in named]
            if len(fewer) == len(kept):
                return kept
            kept = fewer

    def _compile(self) -> None:
        actions = self.actions
        register = not self.stepped
        if register:  # every state that is named anywhere is kept apart; those that are not are DEAD from the start
            for action in actions:
                if action.kind not in (SETS, STEPS):
                    self._keep(action.need)
                if not self.final and action.kind in (SETS, SWAPS, ENDS):
                    self._keep(action.gives)
        self.kind = [action.kind for action in actions]
        self.known = [action.known or action.operation in self._seen for action in actions]
        self.need = [self.state(action.need) if action.kind not in (SETS, STEPS) else -1 for action in actions]
        self.gives = [self.state(action.gives) if action.kind in (SETS, SWAPS, ENDS) else -1 for action in actions]
        self.deadline = [self._seen.get(action.operation, action.operation.returned) for action in actions]
        classes: dict[Any, int] = {}
        self.alike = [
            classes.setdefault((action.kind, need, gives, action.gives if action.kind is STEPS else None), len(classes))
            for action, need, gives in zip(actions, self.need, self.gives, strict=True)
        ]
        marks = [(action.operation.invoked, index + 1) for index, action in enumerate(actions)]
        marks += [(end, -index - 1) for index, end in enumerate(self.deadline) if end < self.horizon]
        marks.sort()
        self.events = [mark for _, mark in marks]

    def tempting(self, state: int) -> bool:
        """Whether an action of unknown outcome might need this state, or one that grows out of it."""
        return self.stays is not None and self.stays.cluster[state] in self.stays.tempting

    def _due(self) -> list[int]:
        """By when each action must have taken effect: a write that comes once, when somebody who saw it returns."""
        due = list(self.deadline)
        if self.stays is not None:
            for index, kind in enumerate(self.kind):
                if kind is SETS and self.known[index]:
                    block = self.stays.blocks.get(self.gives[index], ())
                    due[index] = min([due[index], *(self.deadline[member] for member in block)])
        return due

    def _foresee(self, *kinds: Kind) -> list[int]:
        """For each event: the earliest moment by which one of the known changes of these kinds that are invoked after
        it must have taken effect."""
        earliest = NEVER
        found = [NEVER] * len(self.events)
        for position in range(len(self.events) - 1, -1, -1):
            found[position] = earliest
            index = self.events[position] - 1
            if index >= 0 and self.kind[index] in kinds and self.known[index]:
                earliest = min(earliest, self.due[index])
        return found

    def _keep(self, value: Any) -> int:
        number = self._ids.get(value)
        if number is None:
            number = self._ids[value] = len(self.values)
            self.values.append(value)
        return number

    def state(self, value: Any) -> int:
        """Its number; DEAD if nothing that is observed can come of it."""
        number = self._ids.get(value)
        if number is not None:
            return number
        if self.final:
            if not self.stepped:
                return DEAD
            if self.model.precedes is not None and not self._leads_anywhere(value):
                self._ids[value] = DEAD
                return DEAD
        return self._keep(value)

    def _leads_anywhere(self, value: Any) -> bool:
        """Whether steps from this state may lead to one that is observed."""
        assert self.model.precedes is not None
        if self._sorted is not None:  # what a text or a number precedes comes directly after it
            place = bisect_left(self._sorted, value)
            return place < len(self._sorted) and self.model.precedes(value, self._sorted[place])
        return any(self.model.precedes(value, seen) for seen in self._observed)

    def step(self, state: int, index: int) -> int:
        """The state after a STEPS action. DEAD stays dead."""
        if state == DEAD:
            return DEAD
        known = self._steps.get((state, self.alike[index]))
        if known is None:
            assert self.model.step is not None, f"{self.model.name} has no steps"
            known = self.state(self.model.step(self.values[state], self.actions[index].gives))
            self._steps[state, self.alike[index]] = known
        return known


# What is still to come of a key's history, and what is open: who waits for which state, who brings it about.
#
# Kept up to date event by event by the search; a configuration's mask says which of the open actions are done in it.


class Prospects:
    """``looks``, ``unknown``: masks of the open actions that only look, or are of unknown outcome. ``negatives``: those
    open or to come that are told what was not there."""

    def __init__(self, problem: Problem) -> None:
        self._problem = problem
        self.looks = self.unknown = self.negatives = 0
        self._sees: defaultdict[int, int] = defaultdict(int)  # state → mask of open looks that it satisfies
        self._not: defaultdict[int, int] = defaultdict(int)  # state → mask of open looks that it alone does not satisfy
        self._not_all = 0
        self._waiting: defaultdict[int, int] = defaultdict(int)  # state → mask of open known actions that need it
        self._makers: defaultdict[int, int] = defaultdict(int)  # state → mask of open actions that bring it about
        self._future_waiting: defaultdict[int, int] = defaultdict(int)
        self._future_makers: defaultdict[int, int] = defaultdict(int)
        self._mentions: defaultdict[int, int] = defaultdict(int)  # by those open or to come
        self._future_looks = self._pressing = 0  # SEES that must be done by the horizon: to come, and a mask
        self._one_maker = problem.stepped and problem.grows  # any overwrite may lead back to any state
        self._may_strand = not problem.stepped or problem.grows
        for index in range(len(problem.actions)):
            self._expect(index)

    def _expect(self, index: int) -> None:
        problem = self._problem
        kind, need = problem.kind[index], problem.need[index]
        self._future_waiting[need] += self._waits(index)
        self._future_looks += self._presses(index)
        self.negatives += kind is SEES_NOT or kind is ENDS
        if need >= 0:
            self._mentions[need] += 1
        if kind is SETS or kind is SWAPS or kind is ENDS:
            self._future_makers[self._maker(problem.gives[index])] += 1

    def _maker(self, state: int) -> int:
        return 0 if self._one_maker else state

    def _presses(self, index: int) -> bool:
        return self._problem.kind[index] is SEES and self._problem.deadline[index] < self._problem.horizon

    def _waits(self, index: int) -> bool:
        """Whether it must find the state that it needs, by the horizon."""
        problem = self._problem
        kind = problem.kind[index]
        waits = kind is SEES or (kind is SWAPS and problem.known[index])
        return waits and problem.deadline[index] < problem.horizon

    def begin(self, index: int, bit: int) -> None:
        """The action is open from now on, under this bit."""
        problem = self._problem
        kind, need = problem.kind[index], problem.need[index]
        if kind is SEES:
            self._sees[need] |= bit
            self.looks |= bit
        elif kind is SEES_NOT:
            self._not[need] |= bit
            self._not_all |= bit
            self.looks |= bit
        elif not problem.known[index]:
            self.unknown |= bit
        if self._presses(index):
            self._future_looks -= 1
            self._pressing |= bit
        if self._waits(index):
            self._waiting[need] |= bit
            self._future_waiting[need] -= 1
        if kind is SETS or kind is SWAPS or kind is ENDS:
            maker = self._maker(problem.gives[index])
            self._makers[maker] |= bit
            self._future_makers[maker] -= 1

    def end(self, index: int, bit: int) -> bool:
        """The action has returned. Whether the state that it needs is of no interest to anybody from now on."""
        problem = self._problem
        kind, need = problem.kind[index], problem.need[index]
        if kind is SEES:
            self._sees[need] &= ~bit
        elif kind is SEES_NOT:
            self._not[need] &= ~bit
            self._not_all &= ~bit
        self.looks &= ~bit
        self._pressing &= ~bit
        if self._waits(index):
            self._waiting[need] &= ~bit
        if kind is SETS or kind is SWAPS or kind is ENDS:
            self._makers[self._maker(problem.gives[index])] &= ~bit
        self.negatives -= kind is SEES_NOT or kind is ENDS
        if need < 0:
            return False
        self._mentions[need] -= 1
        return not self._mentions[need] and problem.final and not problem.stepped

    def satisfied(self, state: int) -> int:
        """The mask of open looks for which this state will do."""
        return self._sees.get(state, 0) | (self._not_all & ~self._not.get(state, 0))

    def loss(self, state: int) -> tuple[int, int]:
        """Rule 3, for a state that is left: the mask of those who wait for it (all bits: some are still to come), and
        of those who bring it back. A configuration is lost that has not placed one of the first, but all of the second.
        """
        maker = self._maker(state)
        if not self._may_strand or self._future_makers.get(maker, 0):
            return 0, 0
        return -1 if self._future_waiting.get(state, 0) else self._waiting.get(state, 0), self._makers.get(maker, 0)

    def hopeless(self, mask: int) -> bool:
        """Rule 9: a dead state of growing things is left by overwriting only; whoever waits to see something waits for
        ever."""
        if self._future_makers.get(0, 0) or self._makers.get(0, 0) & ~mask:
            return False
        return bool(self._future_looks or self._pressing & ~mask)
