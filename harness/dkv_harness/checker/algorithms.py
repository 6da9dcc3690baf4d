"""Chooses the algorithm that checks a key: a fast one if it applies (``decide``), and else a search (``search``).

A search works on configurations. A configuration is a possible state of the key, together with the set of unfinished
operations that have already taken effect.
"""

from collections.abc import Iterable, Sequence

from dkv_harness.checker import cycles, ranks, zones
from dkv_harness.checker.actions import Action, Model
from dkv_harness.checker.depth_first import DepthFirst
from dkv_harness.checker.problem import Problem, Start
from dkv_harness.checker.search import Search
from dkv_harness.checker.serial import Serial
from dkv_harness.checker.transactions import are_lists, is_transactional
from dkv_harness.checker.verdicts import Outcome

SOLO_STEPS = 20_000
"""How many steps the breadth-first ``Search`` runs alone before ``DepthFirst`` starts too. They take some 50 ms."""
SOLO_WIDTH_MAX = 5_000
"""The breadth-first ``Search`` runs alone until it holds this many search states. Then ``DepthFirst`` starts too.

A limit on steps is not enough. The completion of a single operation could create hundreds of thousands of search
states, which takes seconds.
"""
SLICE_STEPS = 5_000


def decide(model: Model, actions: Sequence[Action]) -> bool | None:
    """Return whether a key's whole history is linearizable, by a quick algorithm, or None if that needs a search."""
    if is_transactional(model):
        return cycles.contradiction(actions) is None if are_lists(actions) else None
    grown = ranks.spelled(model, actions)
    if ranks.applies(*grown):
        return ranks.refute(*grown) is None
    if zones.applies(model, actions):
        return zones.linearizable(model, actions)
    return False if ranks.refute_growth(model, actions) is not None else None


def search(model: Model, actions: Sequence[Action], initial: Iterable[Start] | None = None) -> Searches | Serial:
    """Return a new search for a linearization of a key's ``actions``, for when ``decide`` has no answer.

    ``initial`` has the search states from which to start, if the earlier part of the history was already checked. None
    means the beginning of the history.
    """
    if is_transactional(model):
        return Serial(actions, model.initial, initials=model.initials)
    return Searches(Problem(model, actions, initial))


class Searches:
    """Runs the breadth-first ``Search`` and ``DepthFirst`` as one search, until either decides the key.

    ``Search`` runs first, because it quickly decides most keys, linearizable or not. If it takes long or holds many
    search states, the two searches alternate.
    """

    def __init__(self, problem: Problem) -> None:
        self._problem = problem
        self._broad = Search(problem, SOLO_WIDTH_MAX)
        self._deep: DepthFirst | None = None
        self._spent = 0  # The steps used by a first ``Search`` that exceeded SOLO_WIDTH_MAX and had to be restarted.
        self.outcome = Outcome.RUNNING

    @property
    def steps(self) -> int:
        """The steps of both searches together."""
        return self._spent + self._broad.steps + (self._deep.steps if self._deep else 0)

    @property
    def width(self) -> int:
        """The maximum number of configurations (search states) that ``Search`` held at once."""
        return self._broad.width

    def moment(self) -> tuple[int, float]:
        """Return the progress of ``Search``: how many events it has processed, and the time that it has reached."""
        return self._broad.moment()

    def advance(self, steps: int) -> Outcome:
        """Continue for about ``steps`` steps."""
        limit = self.steps + steps
        while self.outcome is Outcome.RUNNING and self.steps < limit:
            if self._deep is None:
                self._begin(limit)
            else:
                self._alternate(self._deep, limit)
        return self.outcome

    def _begin(self, limit: int) -> None:
        outcome = self._broad.advance(min(limit, SOLO_STEPS) - self.steps)
        if outcome is Outcome.TOO_WIDE:
            self._spent, self._broad = self._broad.steps, Search(self._problem)
        elif outcome is not Outcome.RUNNING:
            self.outcome = outcome
        if outcome is Outcome.TOO_WIDE or self.steps >= SOLO_STEPS:
            self._deep = DepthFirst(self._problem)

    def _alternate(self, deep: DepthFirst, limit: int) -> None:
        running = [search for search in (deep, self._broad) if search.outcome is Outcome.RUNNING]
        if not running:
            self.outcome = Outcome.TOO_WIDE
            return
        search = min(running, key=lambda search: search.steps)
        outcome = search.advance(min(limit - self.steps, SLICE_STEPS))
        if outcome in (Outcome.LINEARIZABLE, Outcome.NOT):
            self.outcome = outcome
