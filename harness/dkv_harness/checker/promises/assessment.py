"""Decides which promises (consistency models) a history keeps.

A promise is reported as kept only if a valid order of the operations was found for it, or for a stronger promise.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from dkv_harness.checker.actions import Model
from dkv_harness.checker.bank import BANK, Bank
from dkv_harness.checker.checker import Checker, doubt, explanations, partition
from dkv_harness.checker.promises.anomalies import Anomaly, anomaly_of, clauses
from dkv_harness.checker.promises.footprints import BadRead, Footprints, footprints_of
from dkv_harness.checker.promises.ladder import OF_SESSIONS, Promise
from dkv_harness.checker.promises.solver import Solver
from dkv_harness.checker.verdicts import Judgement
from dkv_harness.history.operations import HistoryError, Operation
from dkv_harness.history.records import Validity

UNASKED = "it was not judged, because the promise that was asked for holds"
UNDECIDED = "neither an order nor a contradiction was found: write each value once, record less, or give more --steps"
INEXACT = (
    "no violation was found, but counts of deleted keys, several comparisons that fail together and the branches of "
    "transactions of unknown outcome are judged in full for linearizability only"
)
NO_SESSIONS = "the history does not tell which operations are of one client"


@dataclass(frozen=True, slots=True)
class PromiseVerdict:
    """The result for one consistency model.

    A violation has an ``anomaly``. An unknown result has its reason in ``doubt``.
    """

    validity: Validity
    anomaly: Anomaly | None = None
    doubt: str = ""


@dataclass(frozen=True, slots=True)
class Assessment:
    """The results for all consistency models, strongest first. ``asked`` is the model that the user asked for."""

    asked: Promise
    standings: dict[Promise, PromiseVerdict]

    @property
    def standing(self) -> PromiseVerdict:
        """The result for the consistency model that the user asked for."""
        return self.standings[self.asked]

    def is_open(self, promise: Promise) -> bool:
        """Whether the result for this consistency model is still unknown."""
        return self.standings[promise].validity is Validity.UNKNOWN

    def note(self, promise: Promise, found: PromiseVerdict) -> None:
        """Record the result for one consistency model, and the results that it implies for weaker or stronger
        models.
        """
        for other in Promise:
            follows = {Validity.VALID: promise.includes(other), Validity.INVALID: other.includes(promise)}
            if follows.get(found.validity, other is promise):
                both = {found.validity, self.standings[other].validity}
                assert both != {Validity.VALID, Validity.INVALID}, f"the verdicts on {promise} and {other} contradict"
                if self.is_open(other):
                    self.standings[other] = found

    def as_dict(self) -> dict[str, Any]:
        """Return the fields of the JSON output."""
        cycle = self.standing.anomaly.cycle if self.standing.anomaly else ()
        return {
            "promise": str(self.asked),
            "promises": {
                str(promise): {
                    "validity": str(each.validity),
                    "anomaly": each.anomaly.name if each.anomaly else "",
                    "sentence": each.anomaly.sentence if each.anomaly else each.doubt,
                }
                for promise, each in self.standings.items()
            },
            "cycle": [
                {"operation": each.before.operation.as_dict(), "edge": each.kind, "key": each.key, "sentence": clause}
                | {"assumed": each.assumed}
                for each, clause in zip(cycle, clauses(cycle), strict=True)
            ],
        }


def assess(
    asked: Promise,
    checker: Checker,
    judgement: Judgement,
    steps_max: int,
    time_doubt: str = "",
    *,
    sessions: bool = True,
) -> Assessment:
    """Check a history against the consistency model ``asked``. If that is violated, check the other models too.

    ``judgement`` is the result of the linearizability check. ``time_doubt`` is a reason why the history's timestamps
    cannot be trusted, or "". If there is such a reason, ``judgement`` is not taken as the result for linearizability.
    ``sessions`` is false if the history does not say which client sent which operation.
    """
    found = Assessment(asked, dict.fromkeys(Promise, PromiseVerdict(Validity.UNKNOWN, doubt=UNASKED)))
    footprints = None
    # Even with unreliable times, a linearization keeps each process's order, and so proves sequential consistency.
    if judgement.validity is Validity.VALID:
        found.note(Promise.SEQUENTIAL if time_doubt else Promise.LINEARIZABLE, PromiseVerdict(Validity.VALID))
    else:
        footprints = _judge_weaker(found, checker.model, checker.operations, steps_max, sessions)
    if not found.is_open(Promise.LINEARIZABLE):
        return found
    if time_doubt or not judgement.refuted:
        why = time_doubt or next(doubt(key) for key in judgement.keys.values() if key.validity is Validity.UNKNOWN)
        found.note(Promise.LINEARIZABLE, PromiseVerdict(Validity.UNKNOWN, doubt=why))
        return found
    wanted = found.standing.validity is not Validity.VALID
    anomaly = anomaly_of(footprints, Promise.LINEARIZABLE, steps_max) if footprints and wanted else None
    if anomaly is None or not anomaly.cycle:
        explanation = explanations(checker, judgement)[0]
        anomaly = Anomaly("", explanation.sentence, explanation.operations)
    found.note(Promise.LINEARIZABLE, PromiseVerdict(Validity.INVALID, anomaly))
    return found


def standing_of(asked: Promise, model: Model, operations: Sequence[Operation], steps_max: int) -> PromiseVerdict:
    """Check operations against the consistency model ``asked``, which must be weaker than linearizability.

    Unlike ``assess``, this needs no result of a linearizability check.
    """
    assert asked is not Promise.LINEARIZABLE, "standing_of is only for promises weaker than linearizability"
    found = Assessment(asked, dict.fromkeys(Promise, PromiseVerdict(Validity.UNKNOWN, doubt=UNASKED)))
    _judge_weaker(found, model, operations, steps_max, sessions=True)
    return found.standing


def _judge_weaker(
    found: Assessment, model: Model, operations: Sequence[Operation], steps_max: int, sessions: bool
) -> Footprints | None:
    """Record in ``found`` the results for the consistency models that are weaker than linearizability.

    Returns the history's read and write sets (``Footprints``), or None if they cannot be derived. The weakest model is
    checked first. Its violation is the most serious, and is then also reported for the stronger models.
    """
    weaker = [promise for promise in reversed(Promise) if promise is not Promise.LINEARIZABLE]
    if model.name == BANK.name:
        for history in partition(operations).values():
            if wrong := Bank(model, history).wrong_total():
                found.note(Promise.SNAPSHOT_ISOLATION, PromiseVerdict(Validity.INVALID, Anomaly("wrong total", *wrong)))
    try:
        footprints = footprints_of(model, operations)
    except BadRead as bad:
        anomaly = Anomaly(bad.name, f"{bad.name}: {bad}", bad.operations)
        found.note(Promise.READ_COMMITTED, PromiseVerdict(Validity.INVALID, anomaly))
        return None
    except HistoryError as error:
        for promise in weaker:
            found.note(promise, PromiseVerdict(Validity.UNKNOWN, doubt=str(error)))
        return None
    for promise in sorted(weaker, key=lambda promise: not found.asked.includes(promise)):
        if found.is_open(promise) and found.standing.validity is not Validity.VALID:
            if promise in OF_SESSIONS and not sessions:
                found.note(promise, PromiseVerdict(Validity.UNKNOWN, doubt=NO_SESSIONS))
            else:
                found.note(promise, _standing(footprints, promise, steps_max))
    return footprints


def _standing(footprints: Footprints, promise: Promise, steps_max: int) -> PromiseVerdict:
    validity = Solver(footprints, promise, ambiguous=False).solve(steps_max)
    ambiguous = any(len(read.sources) != 1 for each in footprints.transactions for read in each.reads)
    if validity is not Validity.INVALID and ambiguous:
        validity = Solver(footprints, promise).solve(steps_max)
    if validity is Validity.INVALID:
        return PromiseVerdict(validity, anomaly_of(footprints, promise, steps_max))
    if validity is Validity.VALID and footprints.exact:
        return PromiseVerdict(validity)
    return PromiseVerdict(Validity.UNKNOWN, doubt=INEXACT if validity is Validity.VALID else UNDECIDED)
