"""The checker as a run uses it: ``feed`` events as they happen, ask for the ``verdict`` now and then.

Linearizability is closed under prefixes (an open operation is one of unknown outcome), so a verdict of invalid stays. A
verdict judges only keys touched since the last one, and of those only what came after the last cut: a moment up to
which the outcomes of all operations are settled. There the configurations are carried over; they are found by a search
that takes no state for dead, since what comes later may look at any.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from dkv_harness.checker import zones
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
from dkv_harness.history.records import Check, Validity

STEPS_MAX = 3_000_000
"""For each key, so that one that cannot be decided hides no violation on another: some ten to thirty seconds."""
FIRST_ROUND, GROWTH = 2_000, 4


class KeyJudge:
    """One key. ``initial``: where it stood before these operations (None: at the beginning)."""

    def __init__(
        self, model: Model, key: str | None, operations: Sequence[Operation], initial: Iterable[Start] | None = None
    ) -> None:
        self.key = key
        self.operations = [o for o in operations if o.type is not EventType.FAIL or o.error == MISMATCH]
        self.count = len(operations)
        self.search: zones.Searches | Serial | Orders | None = None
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
        decided = zones.decide(model, actions) if initial is None else None
        if decided is not None:
            self.validity = Validity.VALID if decided else Validity.INVALID
        else:
            self.search = zones.search(model, actions, initial)

    def settle(self, steps_max: int) -> KeyVerdict:
        """With growing budgets, until it is decided or has had ``steps_max`` steps."""
        allowance, spent = FIRST_ROUND, 0
        while self.validity is None and spent < steps_max:
            allowance = min(allowance, steps_max - spent)
            self.advance(allowance)
            spent += allowance
            allowance *= GROWTH
        return self.verdict()

    def advance(self, steps: int) -> None:
        """Go on until ``validity`` is known, for at most about so many steps."""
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
        """As far as it is known now."""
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
    """By key, in the order of their first operation."""
    keys: dict[str | None, list[Operation]] = {}
    for operation in operations:
        keys.setdefault(operation.key, []).append(operation)
    return keys


def judge(model: Model, keys: Mapping[str | None, Sequence[Operation]], steps_max: int = STEPS_MAX) -> Judgement:
    """A whole history, by its keys. Raises HistoryError for operations that the model does not have."""
    return Judgement(model.name, {key: KeyJudge(model, key, ours).settle(steps_max) for key, ours in keys.items()})


CUT_AFTER = 128
"""Operations since the last cut that make another one worth its search."""
CUT_STEPS = 30_000
CUT_STATES_MAX = 100
"""More states than this to carry over would cost every later verdict more than they save."""


@dataclass(slots=True)
class _Key:
    """``recent``: what must be judged again when the key is touched, from ``start`` on. ``patience``: how long it must
    be before a cut is tried; ``searched``: whether no quicker way judges it."""

    key: str | None
    patience: int
    all: list[Operation] = field(default_factory=list)
    recent: list[Operation] = field(default_factory=list)
    start: list[Start] | None = None
    touched: bool = True
    searched: bool = False
    verdict: KeyVerdict | None = None


class Checker:
    """``model``: a model or its name; None: inferred at each verdict, and everything judged again. ``initial``:
    what a register had in it before anybody wrote."""

    def __init__(
        self,
        model: str | Model | None = None,
        steps_max: int = STEPS_MAX,
        cut_after: int = CUT_AFTER,
        initial: Any = None,
    ) -> None:
        self._model = starting_with(MODELS[model], initial) if isinstance(model, str) else model
        self._initial = initial
        self._steps_max, self._cut_after = steps_max, cut_after
        self._pairing = Pairing()
        self._keys: dict[str | None, _Key] = {}

    def feed(self, event: Event) -> None:
        """The next event. Raises HistoryError if it cannot be."""
        operation = self._pairing.feed(event)
        if operation is None:
            return
        key = self._keys.get(operation.key)
        if key is None:
            key = self._keys[operation.key] = _Key(operation.key, self._cut_after)
        key.touched = True
        if event.type is EventType.INVOKE:
            key.all.append(operation)
            key.recent.append(operation)

    @property
    def operations(self) -> Sequence[Operation]:
        """All of them, in the order of invocation; those still open have no end yet."""
        return self._pairing.operations

    @property
    def model(self) -> Model:
        """What the operations are taken to mean. Raises HistoryError if that cannot be inferred."""
        return self._model or starting_with(infer(self.operations), self._initial)

    def adopt(self, model: Model) -> None:
        """A model that was chosen by the operations, before the first verdict."""
        assert all(key.verdict is None for key in self._keys.values()), "keys were judged by another model"
        self._model = model

    def history(self, key: str | None) -> Sequence[Operation]:
        """A key's operations."""
        return self._keys[key].all

    def verdict(self, steps_max: int | None = None) -> Judgement:
        """On everything fed so far, with at most ``steps_max`` steps a key (while a run goes on, fewer than at its end:
        a key that was not decided is judged again next time). Raises HistoryError for operations that the model does
        not have."""
        model = self.model
        if model.is_whole is not None and model.is_whole(self.operations):
            self._keys = {None: _Key(None, NEVER, list(self.operations), list(self.operations))}
        touched = [key for key in self._keys.values() if key.touched or self._model is None]
        for key in touched:  # Each search is dropped before the next begins: all together are larger than the history.
            if key.verdict is not None and key.verdict.validity is Validity.INVALID:
                continue
            if self._model and key.searched and not is_transactional(model) and model.machine is None:
                _cut(model.at(key.key), key, self._cut_after)
            judge = KeyJudge(model, key.key, key.recent if self._model else key.all, key.start if self._model else None)
            key.verdict = replace(judge.settle(steps_max or self._steps_max), operations=len(key.all))
            key.touched, key.searched = judge.validity is None, judge.search is not None
        return Judgement(model.name, {name: key.verdict for name, key in self._keys.items() if key.verdict})


def _cut(model: Model, key: _Key, cut_after: int) -> None:
    """Carry over where the key may be, at the last moment before which everything has ended, if that is few places."""
    if len(key.recent) < key.patience:
        return
    moment = min((o.invoked for o in key.recent if o.return_s is None), default=NEVER - 1)
    before = [operation for operation in key.recent if operation.invoked < moment]
    if len(before) > key.patience // 2:
        search = Search(Problem(model, model.actions(before), key.start, moment), CUT_STEPS)
        if search.advance(CUT_STEPS) is Outcome.LINEARIZABLE and search.configurations <= CUT_STATES_MAX:
            key.start = search.reached()
            key.recent = [operation for operation in key.recent if operation.returned >= moment]
            key.patience = len(key.recent) + cut_after
            return
    key.patience = 2 * len(key.recent)


def check(events: Iterable[Event], model: str | None = None, steps_max: int = STEPS_MAX) -> Judgement:
    """A whole history. Raises HistoryError."""
    return fed(events, model, steps_max).verdict()


def fed(
    events: Iterable[Event], model: str | Model | None = None, steps_max: int = STEPS_MAX, initial: Any = None
) -> Checker:
    """A checker of a whole history: nothing comes later, so no cut is worth its search. Raises HistoryError."""
    checker = Checker(model, steps_max, cut_after=NEVER, initial=initial)
    for event in events:
        checker.feed(event)
    return checker


# The checker's findings as the records of a verdict, one for each key that was refuted or not decided.


NAME = "linearizable"
EXPLAINED_MAX = 5
"""Keys whose violation is explained; each may take seconds, and the first says enough."""


def explanations(checker: Checker, judgement: Judgement) -> list[Explanation]:
    """Of the refuted keys, the earliest violation first."""
    found = [
        explain(checker.model, verdict.key, checker.history(verdict.key))
        for verdict in judgement.refuted[:EXPLAINED_MAX]
    ]
    return sorted(found, key=lambda explanation: explanation.time_s)


def checks(judgement: Judgement, explained: list[Explanation]) -> tuple[Check, ...]:
    """The violations, then what could not be decided; one that says valid if there is neither."""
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
    """Why a key was not decided, how far the search came, and what to do."""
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
