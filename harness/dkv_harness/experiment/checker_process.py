"""The process that checks an experiment's history for consistency while the experiment is running.

``SubprocessChecker`` starts it and sends it the history's events. The process sends back a ``CheckerReport`` when it
starts, whenever it has checked more events, and a final one when its input ends.
"""

import os
import time
from typing import Any

import msgspec

from dkv_harness.checker.checker import EXPLAINED_MAX, STEPS_MAX, Checker
from dkv_harness.checker.checker import NAME as LINEARIZABLE
from dkv_harness.checker.explanation import explain, explanation_of
from dkv_harness.checker.models import MODELS
from dkv_harness.checker.promises.assessment import PromiseVerdict, standing_of
from dkv_harness.checker.promises.ladder import Promise
from dkv_harness.checker.verdicts import Explanation, Judgement
from dkv_harness.cluster.processes.child_process import Parent
from dkv_harness.history.events import Event
from dkv_harness.history.operations import HistoryError
from dkv_harness.history.records import CLAIMS, Check, Validity, declare_check

NAME = declare_check("linearizability", CLAIMS[LINEARIZABLE])
JUDGE_INTERVAL_S = 0.3
"""The pause between two reports. A violation should be reported within two seconds."""
INTERIM_STEPS_MAX = 100_000
"""The maximum number of search steps that the checker spends on one key for an interim report.

That many steps take a few tenths of a second. A key that needs more is tried again for a later report, and is checked
in full at the end.
"""
NICE = 5
"""The niceness of the checker's process. It gives way to nodes and clients, since a slightly late report is
harmless.
"""


class CheckerJob(msgspec.Struct, frozen=True):
    """What to check: the name of the checker's model, and the promise (the consistency level)."""

    workload: str
    promise: Promise


class CheckerReport(msgspec.Struct, frozen=True, kw_only=True):
    """The checker's verdict so far."""

    judged: int
    """The number of history events that this report covers."""
    validity: Validity
    checks: tuple[Check, ...] = ()
    """The results of the checks. They are included only in the final report, and in reports of a violation."""
    last: bool = False


class HistoryChecker:
    """Checks a growing history and produces a ``CheckerReport`` on request. ``workload`` names the checker's model.

    ``promise`` is the consistency level to check. Linearizability is checked first, and implies every weaker level. A
    weaker level is therefore checked only for the keys that were not shown to be linearizable.
    """

    def __init__(self, workload: str, promise: Promise = Promise.LINEARIZABLE) -> None:
        self._promise = promise
        self._standings: dict[str | None, PromiseVerdict] = {}
        """The cached results, by key, of checking a consistency level weaker than linearizability.

        A new event on a key removes that key's entry.
        """
        self._model = MODELS[workload]
        self._checker = Checker(workload)
        self._judged = self._fed = 0
        self._trouble = ""
        self._explained: Check | None = None

    def feed(self, event: Event) -> None:
        """Add the next event of the history."""
        self._fed += 1
        self._standings.pop(event.key, None)
        if self._trouble:
            return
        try:
            self._checker.feed(event)
        except HistoryError as error:
            self._trouble = str(error)

    @property
    def behind(self) -> int:
        """The number of events fed since the last report."""
        return self._fed - self._judged

    def report(self, *, last: bool = False) -> CheckerReport:
        """Check all events received so far, and return a report.

        The report includes the detailed result (a ``Check``) only if a violation was found, or if ``last`` marks it as
        the final report.
        """
        try:
            judgement = None if self._trouble else self._checker.verdict(None if last else INTERIM_STEPS_MAX)
        except HistoryError as error:
            self._trouble = str(error)
            judgement = None
        self._judged = self._fed
        if judgement is None:
            check = Check(name=NAME, validity=Validity.UNKNOWN, sentence=f"the history is malformed: {self._trouble}")
        elif self._promise is not Promise.LINEARIZABLE:
            check = self._explained or self._by_promise(judgement, last=last)
            self._explained = check if check.validity is Validity.INVALID else None
        elif judgement.validity is Validity.INVALID:
            check = self._explained = self._explained or self._explain(judgement)
        else:
            check = _without_violation(judgement)
        tells = last or check.validity is Validity.INVALID
        return CheckerReport(judged=self._judged, validity=check.validity, checks=(check,) if tells else (), last=last)

    def _by_promise(self, judgement: Judgement, *, last: bool) -> Check:
        name = str(self._promise)
        doubts = []
        keys = [verdict.key for verdict in judgement.keys.values() if verdict.validity is not Validity.VALID]
        for key in keys:
            standing = self._standings.get(key)
            if standing is None or (last and standing.validity is Validity.UNKNOWN):
                history = self._checker.history(key)
                steps_max = STEPS_MAX if last else INTERIM_STEPS_MAX
                standing = self._standings[key] = standing_of(self._promise, self._model, history, steps_max)
            if anomaly := standing.anomaly:
                explanation = explanation_of(key, anomaly.sentence + anomaly.legend, anomaly.operations)
                return _violation(name, explanation, {"anomaly": anomaly.name})
            if standing.validity is Validity.UNKNOWN:
                doubts.append(f"{key} is not known to be linearizable, and {standing.doubt}")
        if doubts:
            return Check(name=name, validity=Validity.UNKNOWN, sentence=f"not decided: {doubts[0]}")
        detail = {"keys": len(judgement.keys), "not_linearizable": len(judgement.refuted)}
        return Check(name=name, validity=Validity.VALID, detail=detail)

    def _explain(self, judgement: Judgement) -> Check:
        """Return a failed ``Check`` for the key with the earliest violation, with a message and a minimal
        sub-history.
        """
        keys = [verdict.key for verdict in judgement.refuted]
        explanations = [explain(self._model, key, self._checker.history(key)) for key in keys[:EXPLAINED_MAX]]
        return _violation(NAME, min(explanations, key=lambda explanation: explanation.time_s), {"keys": keys})


def _violation(name: str, explanation: Explanation, detail: dict[str, Any]) -> Check:
    return Check(
        name=name,
        validity=Validity.INVALID,
        sentence=explanation.sentence,
        key=explanation.key,
        time_s=explanation.time_s,
        operations=tuple(operation.as_dict() for operation in explanation.operations),
        detail=detail,
    )


def _without_violation(judgement: Judgement) -> Check:
    """Return the result for a history in which no violation was found.

    It is "valid" if the checker reached a decision on every key. Otherwise it is "unknown", and lists the undecided
    keys.
    """
    detail = {"keys": len(judgement.keys), "width": max((v.width for v in judgement.keys.values()), default=0)}
    if judgement.validity is Validity.VALID:
        return Check(name=NAME, validity=Validity.VALID, detail=detail)
    open_keys = [verdict for verdict in judgement.keys.values() if verdict.validity is Validity.UNKNOWN]
    reasons = "; ".join(
        f"{verdict.key}, {verdict.overlap} operations at once: {verdict.advice}" for verdict in open_keys
    )
    return Check(name=NAME, validity=Validity.UNKNOWN, sentence=f"not decided: {reasons}", detail=detail)


def check_history(job: CheckerJob, parent: Parent) -> None:
    """Receive events and report on them periodically. Send the last report when the input ends."""
    checker = HistoryChecker(job.workload, job.promise)
    due = 0.0
    parent.send(CheckerReport(judged=0, validity=Validity.VALID))
    os.nice(NICE)
    while (events := parent.receive_all(Event, JUDGE_INTERVAL_S)) is not None:
        for event in events:
            checker.feed(event)
        if checker.behind and time.monotonic() >= due:
            parent.send(checker.report())
            due = time.monotonic() + JUDGE_INTERVAL_S
    parent.send(checker.report(last=True))
