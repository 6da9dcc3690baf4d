"""A best-first search for a linearization under any sequential specification.

A configuration is a set of *placed* operations, which have taken effect, and the state that they lead to. The
configuration that has come furthest is continued first. Operations that were answered are *required*. Those of unknown
outcome are *optional*, and are tried last, because most of them never took effect.

Tracking which optional operations were used makes the search exponential in their number. So if the model has finitely
many states, the search first solves a relaxed problem, in which an optional operation may take effect any number of
times. If the relaxed problem has no valid order, the real one has none either. If the order that is found uses some
optional operations twice, the search restarts, and limits those operations to one use.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import Enum
from heapq import heappop, heappush
from itertools import count
from typing import Any, NamedTuple

from dkv_harness.checker.verdicts import Outcome
from dkv_harness.history.operations import Operation

CONFIGURATIONS_MAX = 600_000
"""The search gives up when it remembers this many configurations, which take some 300 MB if their states are small."""
DETOUR = 6
"""The priority penalty in the best-first search for trying an operation of unknown outcome.

Each answered operation that is put into the order improves the priority by 1. So the search first tries to reorder
about this many of the most recent operations, and only then assumes that an unanswered one took effect.
"""
STATES_SHOWN_MAX = 4


class Times(Enum):
    """How many times an operation (a ``Move``) may take effect in the order that is searched for."""

    ONCE = 0
    AT_MOST_ONCE = 1
    ANY = 2


@dataclass(slots=True, eq=False)
class Move:
    """An operation, in the form that the search for a linearization uses.

    ``step`` maps a state to the states that the operation may lead to, and yields none if the operation is impossible
    in that state. The operation must take effect before the event at index ``deadline`` of the history.
    ``is_read_only`` must be true only if the operation never changes the state.
    """

    operation: Operation
    step: Callable[[Any], Iterable[Any]]
    times: Times
    deadline: int
    is_read_only: bool = False

    @classmethod
    def of(cls, operation: Operation, step: Callable[[Any], Iterable[Any]], *, is_read_only: bool = False) -> Move:
        """Make the move of an operation: required if it was answered, and optional if its outcome is unknown."""
        times = Times.ONCE if operation.answered else Times.AT_MOST_ONCE
        return cls(operation, step, times, operation.returned, is_read_only)


Awaited = Callable[[Move, Any, Any], Iterable[Move]]
"""A function that lets the search prune orders that are bound to fail.

It takes an operation (``Move``) and the states before and after it. It returns the answered operations that must
already have taken effect at that point. If one of them has not, the order is abandoned.
"""


class _Configuration(NamedTuple):
    """A node of the search: a state, and which operations (*moves*) have taken effect.

    The answered operations are sorted by deadline. All those before index ``first`` have taken effect, and ``placed``
    has a bit for each later one that has too. ``latest`` is the position of the last invocation among those that have
    taken effect. For the operations of unknown outcome, ``used`` has a bit for each that took effect, and ``twice`` for
    each that took effect more than once.
    """

    first: int
    placed: int
    state: Any
    latest: int
    used: int
    twice: int


class Orders:
    """The best-first search for a linearization. Call ``advance`` until ``outcome`` is no longer RUNNING.

    Pass ``finite`` if applying the operations any number of times can produce only finitely many states. ``awaited``
    prunes orders that are bound to fail (see ``Awaited``). ``weight`` is the time and memory that one state costs, as a
    multiple of a small state's cost.
    """

    def __init__(
        self,
        initial: Any,
        moves: Sequence[Move],
        *,
        finite: bool = False,
        awaited: Awaited | None = None,
        weight: int = 1,
    ) -> None:
        self._initial = initial
        self._awaited = awaited
        self._weight = weight
        self._required = sorted((move for move in moves if move.times is Times.ONCE), key=lambda move: move.deadline)
        self._optional = [move for move in moves if move.times is not Times.ONCE]
        self._place = {move: place for place, move in enumerate(self._required)}
        self._open = _open_at_deadlines(self._required)
        self._counted = 0 if finite else -1
        self._ticket = count(0, -1)
        self.outcome = Outcome.RUNNING
        self.steps = self.width = 0
        self._begin()

    def _begin(self) -> None:
        self._seen: dict[tuple[int, int, Any], list[int]] = {}
        self._waiting: list[tuple[int, int, bool, _Configuration]] = []
        self._furthest = self._held = 0
        self.last_states: list[Any] = []
        self._offer(0, _Configuration(0, 0, self._initial, -1, 0, 0))

    def advance(self, steps: int) -> Outcome:
        """Continue for about ``steps`` steps."""
        limit = self.steps + steps
        while self.outcome is Outcome.RUNNING and self.steps < limit:
            if not self._waiting:
                self.outcome = Outcome.NOT
            elif self._held * self._weight > CONFIGURATIONS_MAX:
                self.outcome = Outcome.TOO_WIDE
            else:
                self._continue()
        if self.outcome is not Outcome.RUNNING:
            self._seen = {}
            self._waiting = []
        return self.outcome

    @property
    def obstacle(self) -> Operation:
        """The first operation that the search could not fit into any order.

        ``last_states`` has some of the states in which the search tried to apply it.
        """
        return self._required[min(self._furthest, len(self._required) - 1)].operation

    def moment(self) -> tuple[int, float]:
        """Return the search's progress: roughly how many events it has passed, and the time that it has reached."""
        return 2 * self._furthest, self.obstacle.invoke_s

    def _continue(self) -> None:
        cost, _, detour, at = heappop(self._waiting)
        if at.first < len(self._required):
            (self._place_optional if detour else self._place_required)(cost, at)
        elif at.twice:
            self._counted |= at.twice
            self._begin()
        else:
            self.outcome = Outcome.LINEARIZABLE

    def _place_required(self, cost: int, at: _Configuration) -> None:
        ready = [self._required[place] for place in self._open[at.first] if not at.placed >> place - at.first & 1]
        for move in ready:
            # A read-only move that fits is placed at once, since that rules out no order of the other required moves.
            if move.is_read_only and self._after(at, move):
                self._offer(cost - 1, self._with(at, move, at.state))
                if not any(other.deadline < move.operation.invoked for other in self._available(at)):
                    return
        for move in reversed(ready):
            for state in () if move.is_read_only else self._after(at, move):
                self._offer(cost - 1, self._with(at, move, state))
        if self._optional:
            heappush(self._waiting, (cost + DETOUR, next(self._ticket), True, at))

    def _available(self, at: _Configuration) -> Iterable[Move]:
        return (move for move in self._optional if move.deadline > at.latest)

    def _place_optional(self, cost: int, at: _Configuration) -> None:
        now = self._required[at.first].deadline
        for number, move in enumerate(self._optional):
            bit = 0 if move.times is Times.ANY else 1 << number
            again = at.used & bit
            if move.operation.invoked > now or move.deadline < at.latest or again & self._counted:
                continue
            for state in self._after(at, move):
                if state != at.state:
                    found = _Configuration(at.first, at.placed, state, at.latest, at.used | bit, at.twice | again)
                    self._offer(cost + DETOUR * bool(again), found)

    def _after(self, at: _Configuration, move: Move) -> list[Any]:
        self.steps += self._weight
        return [state for state in move.step(at.state) if not self._is_premature(at, move, state)]

    def _is_premature(self, at: _Configuration, move: Move, state: Any) -> bool:
        for other in self._awaited(move, at.state, state) if self._awaited else ():
            distance = self._place[other] - at.first
            if other is not move and distance >= 0 and not at.placed >> distance & 1:
                return True
        return False

    def _with(self, at: _Configuration, move: Move, state: Any) -> _Configuration:
        first = at.first
        placed = at.placed | 1 << self._place[move] - at.first
        while placed & 1:
            first = first + 1
            placed = placed >> 1
        return _Configuration(first, placed, state, max(at.latest, move.operation.invoked), at.used, at.twice)

    def _offer(self, cost: int, at: _Configuration) -> None:
        used = at.used & self._counted
        rivals = self._seen.setdefault(at[:3], [])
        self.steps += len(rivals) // 32
        if any(not rival & ~used for rival in rivals):
            return
        rivals.append(used)
        self._held += 1
        if at.first > self._furthest:
            self._furthest = at.first
            self.last_states = []
        if at.first == self._furthest and len(self.last_states) < STATES_SHOWN_MAX and at.state not in self.last_states:
            self.last_states.append(at.state)
        heappush(self._waiting, (cost, next(self._ticket), False, at))
        self.width = max(self.width, len(self._waiting))


def _open_at_deadlines(moves: Sequence[Move]) -> list[list[int]]:
    """Return, for each move, the indices of the moves that are in progress at that move's deadline.

    These have been invoked by then, and their own deadline is not earlier. ``moves`` is sorted by deadline.
    """
    coming = sorted(range(len(moves)), key=lambda place: -moves[place].operation.invoked)
    found = []
    open_ = list[int]()
    for place, move in enumerate(moves):
        begun = []
        while coming and moves[coming[-1]].operation.invoked < move.deadline:
            begun.append(coming.pop())
        open_ = sorted(other for other in open_ + begun if other >= place)
        found.append(open_)
    return found
