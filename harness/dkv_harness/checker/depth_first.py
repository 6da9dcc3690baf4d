"""A depth-first search for a linearization of one key, with backtracking (Wing and Gong) and memoization (Lowe).

It complements the module ``search``, which is breadth-first and tracks all possible configurations at once. (A
configuration is a state, plus the set of unfinished operations that have taken effect.) That search is equally fast for
valid and invalid histories, but it cannot cope with many operations of unknown outcome. Those never finish, and each
subset of them is another configuration. This search follows one order at a time. If a valid order exists, it is usually
found after little backtracking.

An action is *known* if it certainly succeeded, and its *deadline* is the position of its return in the history. A
*change* is an action that may modify the state.

Of the numbered rules in ``search``, these apply here:

- Rule 1: an observer (an action that only reads) takes effect as soon as it can.
- Rule 2: dead states, which no remaining action needs, are merged into one.
- Rule 6: of several equivalent actions, the one with the earliest deadline goes first.
- Rule 7: an action of unknown outcome takes effect only if the next action needs its result.
- Rule 8: a node is skipped if it differs from a visited one only by having used more actions of unknown outcome.
"""

from collections.abc import Iterator
from typing import NamedTuple

from dkv_harness.checker.actions import OBSERVERS, Kind
from dkv_harness.checker.problem import DEAD, Problem
from dkv_harness.checker.search import COMPARISONS_PER_STEP
from dkv_harness.checker.verdicts import Outcome

SEES, SEES_NOT, SETS, SWAPS, ENDS, STEPS = Kind
REMEMBERED_MAX = 400_000
"""The search gives up when it remembers this many nodes, which take some 100 MB."""


class Place(NamedTuple):
    """A node of the depth-first search for a linearization.

    ``done`` is the number of return events in the history that the search has passed. The two bit masks say which
    unfinished actions have already been put into the order. ``placed`` covers the actions that are known to have
    succeeded, and ``used`` covers those of unknown outcome.
    """

    done: int
    state: int
    placed: int
    used: int


class _Stage(NamedTuple):
    """The actions that are in progress at one return event of the history, which is at position ``end``.

    ``due`` is the bit that stands for the returning action. ``changes`` has the writing actions, sorted by when they
    return, and ``observers`` has the read-only ones. Both hold (index, bit) pairs, and only actions that are known to
    have succeeded.
    """

    end: int
    due: int
    changes: tuple[tuple[int, int], ...]
    observers: tuple[tuple[int, int], ...]


class DepthFirst:
    """The depth-first search. Call ``advance`` until ``outcome`` is no longer RUNNING.

    ``problem`` must cover the history up to its end (``Problem.final``).
    """

    def __init__(self, problem: Problem, remembered_max: int = REMEMBERED_MAX) -> None:
        assert problem.final, "the depth-first search needs the history up to its end"
        self._problem = problem
        self._left = remembered_max
        self.outcome = Outcome.RUNNING
        self.steps = 0
        known = [index for index in range(len(problem.actions)) if problem.known[index]]
        self._ends = sorted((problem.deadline[index], index) for index in known)
        self._begins = known  # In the order of invocation, as all actions are.
        self._begun = 0
        self._bit: dict[int, int] = {}
        self._free: list[int] = []
        self._stages: list[_Stage] = []
        self._needed_until = [-1] * len(problem.values)  # By state: the last deadline of an action that needs it.
        for index, need in enumerate(problem.need):
            if need >= 0:
                self._needed_until[need] = max(self._needed_until[need], problem.deadline[index])
        # Maps each class of equivalent actions to the (index, bit) of its members of unknown outcome, in order.
        self._equivalent: dict[int, list[tuple[int, int]]] = {}
        self._makers: dict[int, list[int]] = {}  # Maps a state to the classes in ``_equivalent`` that produce it.
        self._bit_of_unknown: dict[int, int] = {}
        self._classify()
        self._seen: dict[tuple[int, int, int], list[int]] = {}
        self._stack = [place for place in self._initial_places() if place is not None]

    def _classify(self) -> None:
        problem = self._problem
        for index, known in enumerate(problem.known):
            if not known:
                bit = self._bit_of_unknown[index] = 1 << len(self._bit_of_unknown)
                alike = self._equivalent.setdefault(problem.alike[index], [])
                if not alike and problem.kind[index] is not STEPS:
                    self._makers.setdefault(problem.gives[index], []).append(problem.alike[index])
                alike.append((index, bit))

    def _initial_places(self) -> Iterator[Place | None]:
        for state, indices in self._problem.initial:
            stage = self._stage(0)
            placed = used = 0
            for index in indices:
                used |= self._bit_of_unknown.get(index, 0)
                placed |= self._bit.get(index, 0)
            assert stage is None or placed.bit_count() + used.bit_count() == len(indices), (
                "an action of an initial configuration is not open at the first return"
            )
            yield self._settled(0, state, placed, used)

    def advance(self, steps: int) -> Outcome:
        """Continue for about ``steps`` steps. A step is the visit of one node."""
        limit = self.steps + steps
        while self.outcome is Outcome.RUNNING and self.steps < limit:
            if not self._stack:
                self.outcome = Outcome.NOT
                break
            place = self._stack.pop()
            self.steps += 1
            if place.done == len(self._ends):
                self.outcome = Outcome.LINEARIZABLE
            elif self._is_new(place):
                if self._left == 0:
                    self.outcome = Outcome.TOO_WIDE
                self._left -= 1
                self._stack += reversed(list(self._next(place)))
        if self.outcome is not Outcome.RUNNING:
            self._seen.clear()
            self._stack.clear()
        return self.outcome

    def _is_new(self, place: Place) -> bool:
        """Return whether the search node ``place`` is worth visiting, and if so remember it.

        It is redundant if it differs from a visited node only by having used more actions of unknown outcome (rule 8 in
        ``search``).
        """
        before = self._seen.setdefault(place[:3], [])
        self.steps += len(before) // COMPARISONS_PER_STEP
        if any(used & place.used == used for used in before):
            return False
        before.append(place.used)
        return True

    def _stage(self, done: int) -> _Stage | None:
        """Return the actions in progress at the return event that follows the first ``done`` ones, or None at the end.

        The results are computed on demand, and cached.
        """
        problem = self._problem
        while len(self._stages) <= done < len(self._ends):
            end, index = self._ends[len(self._stages)]
            before = self._stages[-1] if self._stages else _Stage(0, 0, (), ())
            changes = [pair for pair in before.changes if pair[1] != before.due]
            observers = [pair for pair in before.observers if pair[1] != before.due]
            if before.due:
                self._free.append(before.due)
            while self._begun < len(self._begins):
                begun = self._begins[self._begun]
                if problem.actions[begun].operation.invoked > end:
                    break
                bit = self._free.pop() if self._free else 1 << (len(changes) + len(observers))
                self._bit[begun] = bit
                (observers if problem.kind[begun] in OBSERVERS else changes).append((begun, bit))
                self._begun += 1
            changes.sort(key=lambda pair: problem.deadline[pair[0]])
            self._stages.append(_Stage(end, self._bit[index], tuple(changes), tuple(observers)))
        return self._stages[done] if done < len(self._ends) else None

    def _settled(self, done: int, state: int, placed: int, used: int) -> Place:
        """Return the search node that results from making all moves that need no choice (rules 1 and 2 in ``search``).

        Every read that matches the state takes effect, and a state that no remaining action needs is replaced by DEAD.
        If the next action to return has already taken effect, the node advances past that return, and this repeats.
        """
        kind = self._problem.kind
        need = self._problem.need
        while True:
            stage = self._stage(done)
            if stage is None:
                return Place(done, DEAD, 0, 0)
            if not self._problem.stepped and self._needed_until[state] < stage.end:
                state = DEAD
            for index, bit in stage.observers:
                if (need[index] == state) is (kind[index] is SEES):
                    placed |= bit
            if not placed & stage.due:
                return Place(done, state, placed, used)
            placed ^= stage.due
            done += 1

    def _next(self, place: Place) -> Iterator[Place]:
        """Yield the children of the search node ``place``, each of which applies one more writing action.

        The actions that return soonest are tried first, and those of unknown outcome last.
        """
        problem = self._problem
        stage = self._stage(place.done)
        assert stage is not None
        done, state, placed, used = place
        twins = set()
        for index, bit in stage.changes:
            if placed & bit or problem.alike[index] in twins:
                continue
            twins.add(problem.alike[index])  # rule 6
            after = self._after(index, state)
            if after is not None:
                yield self._settled(done, after, placed | bit, used)
        for index, bit in self._unknown(place, stage):
            after = self._after(index, state)
            if after is not None and after != state:
                yield self._settled(done, after, placed, used | bit)

    def _after(self, index: int, state: int) -> int | None:
        """Return the state after an action, or None if the action cannot take effect in ``state``."""
        kind = self._problem.kind[index]
        need = self._problem.need[index]
        if (kind is SWAPS and state != need) or (kind is ENDS and state == need):
            return None
        return self._problem.step(state, index) if kind is STEPS else self._problem.gives[index]

    def _unknown(self, place: Place, stage: _Stage) -> Iterator[tuple[int, int]]:
        """Yield the actions of unknown outcome whose result an unfinished action may need next (rule 7 in
        ``search``).
        """
        problem = self._problem
        state = place.state
        wanted = []
        anything = problem.stepped
        for index, bit in (*stage.observers, *stage.changes):
            if not place.placed & bit and problem.need[index] >= 0:
                if problem.kind[index] in (SEES, SWAPS):
                    wanted.append(problem.need[index])
                else:  # It needs any state other than ``need``.
                    anything = anything or problem.need[index] == state
        if anything:
            for members in self._equivalent.values():
                yield from self._first_unused(members, place.used, stage.end)
            return
        seen = set(wanted)
        while wanted:
            for alike in self._makers.get(wanted.pop(), ()):
                for index, bit in self._first_unused(self._equivalent[alike], place.used, stage.end):
                    yield index, bit
                    need = problem.need[index]
                    if need >= 0 and need not in seen:
                        seen.add(need)
                        wanted.append(need)

    def _first_unused(self, members: list[tuple[int, int]], used: int, end: int) -> Iterator[tuple[int, int]]:
        """Yield at most one of the equivalent actions in ``members``: the first that is not in the bit mask ``used``.

        Nothing is yielded if that action was not invoked before the position ``end``.
        """
        for index, bit in members:
            if not used & bit:
                if self._problem.actions[index].operation.invoked < end:
                    yield index, bit
                return
