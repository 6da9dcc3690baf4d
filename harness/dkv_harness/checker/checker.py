"""The checker's entry points: ``check`` for a whole history, and ``Checker`` for one that is still growing.

Each key is checked separately. A run calls ``Checker.feed`` for each event, and ``Checker.verdict`` now and then. Every
prefix of a linearizable history is linearizable, if its unfinished operations count as having an unknown outcome. So a
key that was found invalid stays invalid.

Verdicts are incremental. A verdict checks only the keys that were used since the last one, and only their operations
after the last *cut*. A cut is a past moment such that every operation invoked before it has completed by now. The
checker saves the *configurations* that are possible at the cut, and later searches start from them. A configuration is
a state of the key, together with the unfinished operations that have already taken effect.

The search that computes a cut must not merge the states that no operation has read so far, as other searches do. A
later operation may still read any of them.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from dkv_harness.checker import algorithms
from dkv_harness.checker.actions import Model
from dkv_harness.checker.explanation import explain, named
from dkv_harness.checker.models import MODELS, infer, starting_with
from dkv_harness.checker.orders import Orders
from dkv_harness.checker.problem import Problem, Start
from dkv_harness.checker.search import Search
from dkv_harness.checker.serial import Serial
from dkv_harness.checker.transactions import is_transactional
from dkv_harness.checker.verdicts import ADVICE, Explanation, Judgement, KeyVerdict, Outcome, overlap
from dkv_harness.history.events import Event, EventType
from dkv_harness.history.operations import MISMATCH, NEVER, Operation, Pairing
from dkv_harness.history.records import Check, Validity, declare_check

STEPS_MAX = 3_000_000
"""The most search steps for one key, which take 10 to 30 s. The budget is per key, so that a key that is hard to decide
cannot hide a violation on another.
"""
FIRST_ROUND = 2_000
GROWTH = 4


class KeyJudge:
    """Checks one key's operations for linearizability: by a fast algorithm if one applies, and otherwise by a search.

    ``initial`` has the search states from which to start, if the earlier part of the history was already checked. None
    means the beginning of the history.
    """

    def __init__(
        self, model: Model, key: str | None, operations: Sequence[Operation], initial: Iterable[Start] | None = None
    ) -> None:
        self.key = key
        self.operations = [o for o in operations if o.type is not EventType.FAIL or o.error == MISMATCH]
        self.count = len(operations)
        self.search: algorithms.Searches | Serial | Orders | None = None
        self.validity: Validity | None = None
        model = model.at(key)
        if model.machine is not None:
            machine = model.machine(model, operations)
            if machine.flaw():
                self.validity = Validity.INVALID
            else:
                self.search = machine.search()
            return
        actions = model.actions(operations)
        decided = algorithms.decide(model, actions) if initial is None else None
        if decided is not None:
            self.validity = Validity.VALID if decided else Validity.INVALID
        else:
            self.search = algorithms.search(model, actions, initial)

    def settle(self, steps_max: int) -> KeyVerdict:
        """Search with growing budgets until the key is decided or ``steps_max`` steps are spent."""
        allowance = FIRST_ROUND
        spent = 0
        while self.validity is None and spent < steps_max:
            allowance = min(allowance, steps_max - spent)
            self.advance(allowance)
            spent += allowance
            allowance *= GROWTH
        return self.verdict()

    def advance(self, steps: int) -> None:
        """Continue the search for about ``steps`` steps, and set ``validity`` if it ends."""
        if self.validity is not None or self.search is None:
            return
        outcome = self.search.advance(steps)
        if outcome is Outcome.LINEARIZABLE:
            self.validity = Validity.VALID
        elif outcome is Outcome.NOT:
            self.validity = Validity.INVALID
        elif outcome is Outcome.TOO_WIDE:
            self.validity = Validity.UNKNOWN

    def verdict(self) -> KeyVerdict:
        """Return the verdict so far, which is unknown while the search has not ended."""
        search = self.search
        validity = self.validity or Validity.UNKNOWN
        undecided = validity is Validity.UNKNOWN
        return KeyVerdict(
            key=self.key,
            validity=validity,
            operations=self.count,
            unknown=sum(operation.type is EventType.INFO for operation in self.operations),
            overlap=overlap(self.operations),
            width=search.width if search else 1,
            steps=search.steps if search else 0,
            window=search.moment() if search and undecided else None,
            advice=ADVICE if undecided else "",
        )


def partition(operations: Iterable[Operation]) -> dict[str | None, list[Operation]]:
    """Group operations by key. The keys are in the order of their first operations."""
    keys: dict[str | None, list[Operation]] = {}
    for operation in operations:
        keys.setdefault(operation.key, []).append(operation)
    return keys


def judge(model: Model, keys: Mapping[str | None, Sequence[Operation]], steps_max: int = STEPS_MAX) -> Judgement:
    """Judge a whole history that is grouped by key. Raises HistoryError for operations that the model does not have."""
    return Judgement(model.name, {key: KeyJudge(model, key, ours).settle(steps_max) for key, ours in keys.items()})


CUT_AFTER = 128
"""The checker tries to save its progress on a key after this many new operations on that key.

The saved point in the history is called a *cut*, and later searches resume from it. Computing a cut costs a search.
"""
CUT_STEPS = 30_000
CUT_STATES_MAX = 100
"""The checker saves its progress at a point in the history (a *cut*) only if it has at most this many search states.

Every later search has to start from all these states. With more of them, that would cost more than the cut saves.
"""


@dataclass(slots=True)
class _KeyState:
    """What the checker keeps of one key between verdicts.

    A *cut* is a point in the history from which later searches resume. ``recent`` has the operations since the last
    cut, and ``start`` has the search states at that cut. ``touched`` is true if the next verdict must check the key
    again. ``searched`` is true if the key needed a search, because no fast algorithm applies. For such a key, a new cut
    is tried when ``recent`` has grown to ``next_cut_at`` operations.
    """

    key: str | None
    next_cut_at: int
    all: list[Operation] = field(default_factory=list)
    recent: list[Operation] = field(default_factory=list)
    start: list[Start] | None = None
    touched: bool = True
    searched: bool = False
    verdict: KeyVerdict | None = None


class Checker:
    """Judges a history while it is being recorded.

    ``model`` is a model or its name. With None, each verdict infers the model and judges the whole history again.
    ``initial`` is a register's value before the first write.
    """

    def __init__(
        self,
        model: str | Model | None = None,
        steps_max: int = STEPS_MAX,
        cut_after: int = CUT_AFTER,
        initial: Any = None,
    ) -> None:
        self._model = starting_with(MODELS[model], initial) if isinstance(model, str) else model
        self._initial = initial
        self._steps_max = steps_max
        self._cut_after = cut_after
        self._pairing = Pairing()
        self._keys: dict[str | None, _KeyState] = {}

    def feed(self, event: Event) -> None:
        """Add the next event. Raises HistoryError if the event does not fit those before it."""
        operation = self._pairing.feed(event)
        if operation is None:
            return
        key = self._keys.get(operation.key)
        if key is None:
            key = self._keys[operation.key] = _KeyState(operation.key, self._cut_after)
        key.touched = True
        if event.type is EventType.INVOKE:
            key.all.append(operation)
            key.recent.append(operation)

    @property
    def operations(self) -> Sequence[Operation]:
        """All operations in the order of invocation, including those that are still open."""
        return self._pairing.operations

    @property
    def model(self) -> Model:
        """The model that was given, or else the inferred one. Raises HistoryError if none can be inferred."""
        return self._model or starting_with(infer(self.operations), self._initial)

    def adopt(self, model: Model) -> None:
        """Set the model after the operations were fed. This must happen before the first verdict."""
        assert all(key.verdict is None for key in self._keys.values()), "keys were judged by another model"
        self._model = model

    def history(self, key: str | None) -> Sequence[Operation]:
        """Return all operations on a key."""
        return self._keys[key].all

    def verdict(self, steps_max: int | None = None) -> Judgement:
        """Judge everything that was fed so far, with at most ``steps_max`` steps for each key.

        A run can give a small budget while it goes on and a large one at its end, because an undecided key is judged
        again next time. Raises HistoryError for operations that the model does not have.
        """
        model = self.model
        if model.is_whole is not None and model.is_whole(self.operations):
            self._keys = {None: _KeyState(None, NEVER, list(self.operations), list(self.operations))}
        touched = [key for key in self._keys.values() if key.touched or self._model is None]
        # Search one key at a time. All searches together would need more memory than the history itself.
        for key in touched:
            if key.verdict is not None and key.verdict.validity is Validity.INVALID:
                continue
            if self._model and key.searched and not is_transactional(model) and model.machine is None:
                _cut(model.at(key.key), key, self._cut_after)
            judge = KeyJudge(model, key.key, key.recent if self._model else key.all, key.start if self._model else None)
            key.verdict = replace(judge.settle(steps_max or self._steps_max), operations=len(key.all))
            key.touched = judge.validity is None
            key.searched = judge.search is not None
        return Judgement(model.name, {name: key.verdict for name, key in self._keys.items() if key.verdict})


def _cut(model: Model, key: _KeyState, cut_after: int) -> None:
    """Try to save the checker's progress on a key, up to the invocation of its oldest unfinished operation.

    Later searches then resume from that point (the *cut*). The cut is made only if a short search reaches it with few
    search states. Otherwise the next attempt waits until the key has twice as many operations since the previous cut.
    """
    if len(key.recent) < key.next_cut_at:
        return
    moment = min((o.invoked for o in key.recent if o.return_s is None), default=NEVER - 1)
    before = [operation for operation in key.recent if operation.invoked < moment]
    if len(before) > key.next_cut_at // 2:
        search = Search(Problem(model, model.actions(before), key.start, moment), CUT_STEPS)
        if search.advance(CUT_STEPS) is Outcome.LINEARIZABLE and search.configurations <= CUT_STATES_MAX:
            key.start = search.reached()
            key.recent = [operation for operation in key.recent if operation.returned >= moment]
            key.next_cut_at = len(key.recent) + cut_after
            return
    key.next_cut_at = 2 * len(key.recent)


def check(events: Iterable[Event], model: str | None = None, steps_max: int = STEPS_MAX) -> Judgement:
    """Judge a whole history. Raises HistoryError if it is malformed."""
    return fed(events, model, steps_max).verdict()


def fed(
    events: Iterable[Event], model: str | Model | None = None, steps_max: int = STEPS_MAX, initial: Any = None
) -> Checker:
    """Return a checker that was fed a whole history. Raises HistoryError if the history is malformed.

    The checker saves no points from which to resume its searches (*cuts*), because they help only if more events
    follow.
    """
    checker = Checker(model, steps_max, cut_after=NEVER, initial=initial)
    for event in events:
        checker.feed(event)
    return checker


# ---- results as the checks of a run's verdict


NAME = declare_check("linearizable", "there is an order of all operations that explains every response")
EXPLAINED_MAX = 5
"""The maximum number of violations that are explained. Each may take seconds, and the first is usually enough."""


def explanations(checker: Checker, judgement: Judgement) -> list[Explanation]:
    """Explain the violations of up to ``EXPLAINED_MAX`` keys, and sort the explanations by time."""
    found = [
        explain(checker.model, verdict.key, checker.history(verdict.key))
        for verdict in judgement.refuted[:EXPLAINED_MAX]
    ]
    return sorted(found, key=lambda explanation: explanation.time_s)


def checks(judgement: Judgement, explained: list[Explanation]) -> tuple[Check, ...]:
    """Return a check for each invalid key, then one for each undecided key. If all keys are valid, return one check."""
    reasons = {explanation.key: explanation for explanation in explained}
    violations = [_violation(explanation, judgement.keys[explanation.key]) for explanation in explained]
    violations += [
        Check(
            name=NAME, validity=Validity.INVALID, key=verdict.key, sentence=f"{named(verdict.key)} is not linearizable"
        )
        for verdict in judgement.refuted
        if verdict.key not in reasons
    ]
    undecided = [v for v in judgement.keys.values() if v.validity is Validity.UNKNOWN]
    doubts = [
        Check(name=NAME, validity=Validity.UNKNOWN, key=v.key, sentence=doubt(v), detail=_detail(v)) for v in undecided
    ]
    if violations or doubts:
        return (*violations, *doubts)
    operations = sum(verdict.operations for verdict in judgement.keys.values())
    detail = {"operations": operations, "keys": len(judgement.keys), "model": judgement.model}
    return (Check(name=NAME, validity=Validity.VALID, detail=detail),)


def doubt(verdict: KeyVerdict) -> str:
    """Return a sentence on why a key was not decided, how far the search got, and what would help."""
    events, time_s = verdict.window or (0, 0.0)
    what = "the history" if verdict.key is None else named(verdict.key)
    return (
        f"{what} was not decided: after {events} of its events (at {time_s:.3f} s) {verdict.width} "
        f"possible states were held, with up to {verdict.overlap} of {verdict.operations} operations open at once; "
        f"{verdict.advice}"
    )


def _violation(explanation: Explanation, verdict: KeyVerdict) -> Check:
    return Check(
        name=NAME,
        validity=Validity.INVALID,
        sentence=explanation.sentence,
        key=explanation.key,
        time_s=explanation.time_s,
        operations=tuple(operation.as_dict() for operation in explanation.operations),
        detail=_detail(verdict),
    )


def _detail(verdict: KeyVerdict) -> dict[str, object]:
    return {
        "operations": verdict.operations,
        "unknown": verdict.unknown,
        "overlap": verdict.overlap,
        "width": verdict.width,
        "steps": verdict.steps,
    }
