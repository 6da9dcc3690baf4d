"""The work of ``dkv-harness check``: reads and judges a history file, and presents the result as text, JSON or HTML."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from dkv.errors import VerdictExit
from dkv.notation import counted
from dkv_harness.checker import checker as checker_module
from dkv_harness.checker.bank import BANK
from dkv_harness.checker.checker import STEPS_MAX
from dkv_harness.checker.explanation import explanation_of
from dkv_harness.checker.meaning import AS_TOLD, Meaning, as_numbers, judge, other_meaning
from dkv_harness.checker.promises import drawing
from dkv_harness.checker.promises.assessment import Assessment, assess
from dkv_harness.checker.promises.ladder import Promise
from dkv_harness.checker.store import STORE
from dkv_harness.checker.transactions import TRANSACTIONS
from dkv_harness.checker.verdicts import Explanation, Judgement, KeyVerdict
from dkv_harness.checker.words import described
from dkv_harness.exits import VERDICTS
from dkv_harness.history import files, limits
from dkv_harness.history.events import EventType, Header
from dkv_harness.history.operations import MISMATCH, NEVER, HistoryError, Operation
from dkv_harness.history.records import Assumption, Check, Validity, Verdict, with_claims
from dkv_harness.report import files as reports
from dkv_harness.report.recording import Recording
from dkv_harness.runtime.terminal import clean, table

WORDS = {Validity.VALID: "linearizable", Validity.INVALID: "NOT linearizable", Validity.UNKNOWN: "unknown"}
KEYS_SHOWN_MAX = 20
"""The number of rows up to which valid keys are added to the table of keys.

Keys that are invalid or undecided are always listed. The valid keys that do not fit are only counted.
"""


def of_keys(keys: Sequence[KeyVerdict]) -> list[str]:
    """Return the lines of the table of keys. There is no table if the history has only one key and it is valid."""
    bad = [key for key in keys if key.validity is not Validity.VALID]
    good = [key for key in keys if key.validity is Validity.VALID]
    if not bad and len(keys) <= 1:
        return []
    shown = bad + good[: max(0, KEYS_SHOWN_MAX - len(bad))]
    order = {key.key: place for place, key in enumerate(keys)}
    shown.sort(key=lambda key: order[key.key])
    rows: list[tuple[str, ...]] = [("key", "verdict", "operations", "unknown", "overlap", "width", "steps")]
    for key in shown:
        numbers = (key.operations, key.unknown, key.overlap, key.width, key.steps)
        rows.append(("–" if key.key is None else key.key, WORDS[key.validity], *(f"{number:,}" for number in numbers)))
    lines = ["", *(f"  {line}" for line in table(rows, numbers_from=2))]
    if len(shown) < len(keys):
        lines.append(f"  and {counted(len(keys) - len(shown), 'key')} more, linearizable")
    return lines


def of_operations(operations: Sequence[Operation]) -> list[str]:
    """Return the lines of a table of operations. If the history has no times, event numbers are shown instead."""
    rows: list[tuple[str, ...]] = [("process", "operation", "outcome", "began", "ended", "node")]
    timeless = not any(operation.invoke_s or operation.return_s for operation in operations)
    for operation in operations:
        began = f"{operation.invoke_s:.4f} s"
        ended = f"{operation.return_s or 0:.4f} s"
        if timeless:  # The event numbers show the order instead.
            began = f"#{operation.invoked + 1}"
            ended = f"#{operation.returned + 1}"
        never = operation.return_s is None or (timeless and operation.returned == NEVER)
        ended = "–" if never else ended
        outcome = _outcome(operation)
        rows.append((str(operation.process), described(operation), outcome, began, ended, operation.node or "–"))
    nodeless = all(operation.node is None for operation in operations)
    kept = range(5 if nodeless else 6)
    return table([tuple(row[column] for column in kept) for row in rows])


def _outcome(operation: Operation) -> str:
    if operation.type is EventType.INFO:
        return "unknown"
    return str(operation.type) if operation.error is None else f"{operation.type}: {operation.error}"


SPACE_S = 0.001
"""The time between two consecutive events in a drawing of a history that has no timestamps."""
TIMELESS = Assumption(
    name="times",
    held=False,
    sentence=(
        "The history has no timestamps. Its events are drawn a millisecond apart: durations, throughput and latency "
        "mean nothing here."
    ),
)
NO_OPERATIONS = "there is no operation in it, so nothing was judged"
NOTHING_ACKNOWLEDGED = (
    "nothing in it was acknowledged: every operation failed or is of unknown outcome, so there is no answer to judge"
)
EQUAL_TIMESTAMPS = (
    "its rows are not sorted by time, and the times are too coarse to tell it: clients end one "
    "operation and begin the next at the same moment as others do, and whether that can be explained depends on who "
    "was first. Record finer times, or write the rows in the order in which they happen"
)
NO_BEGINNINGS = (
    "it has completions but no invocations. Nothing is wrong if each began as soon as its process was free, but nobody "
    "knows whether it did. Record when operations begin, or judge without real time, as with --promise sequential"
)
NO_SESSIONS = "its clients are not named, or do several things at once, so each operation has a process of its own"
KEPT = {Validity.VALID: "holds", Validity.INVALID: "VIOLATED", Validity.UNKNOWN: "unknown"}
IN_DIRECTORIES = ("history.jsonl", "history.edn", "history.txt")


@dataclass(frozen=True, slots=True)
class FileVerdict:
    """The result of checking one history file.

    If the file could not be parsed, ``judgement`` is None and ``trouble`` is the error message. ``doubt`` is set if
    every key has a result but the file's verdict is still unknown, and gives the reason. If ``--promise`` named a
    consistency model, the verdict comes from ``assessment``.
    """

    path: str
    format: str = ""
    judgement: Judgement | None = None
    explanations: Sequence[Explanation] = ()
    trouble: str = ""
    note: str = ""
    operations: Sequence[Operation] = ()
    doubt: str = ""
    assessment: Assessment | None = None

    @property
    def validity(self) -> Validity:
        """The verdict on the whole file."""
        if self.assessment is not None:
            return self.assessment.standing.validity
        return self.judgement.validity if self.judgement is not None and not self.doubt else Validity.UNKNOWN


def exit_code(verdicts: Iterable[FileVerdict]) -> int:
    """Return 1 if any file is invalid, else 2 if any is unknown, else 0."""
    found = {verdict.validity for verdict in verdicts}
    return next((VERDICTS[v] for v in (Validity.INVALID, Validity.UNKNOWN) if v in found), VerdictExit.VALID)


def check_file(path: Path, meaning: Meaning = AS_TOLD, steps_max: int = STEPS_MAX) -> FileVerdict:
    """Judge a history file, or the history in a run's directory. A bad file gives an unknown verdict, not an error."""
    try:
        history = _read(_found(path))
        if meaning.model is None and history.header is not None:
            meaning = replace(meaning, model=history.header.workload)
        try:
            return _judged(str(path), history, meaning, steps_max)
        except RecursionError:
            limits.refuse_deep(event.value for event in history.events)
            raise
    except HistoryError as error:
        return FileVerdict(str(path), trouble=str(error))
    except OSError as error:
        return FileVerdict(str(path), trouble=f"it cannot be read: {error.strerror}")


def _judged(path: str, history: files.History, meaning: Meaning, steps_max: int) -> FileVerdict:
    """Check a parsed history, and return the verdict for its file. Raises HistoryError."""
    events = history.events
    loose = history.loose
    if history.header is None:
        events = as_numbers(events)
        loose = as_numbers(loose)
    checker, judgement = judge(events, meaning, steps_max)
    doubt = note = ""
    # ``loose`` has the events reordered so that operations with equal timestamps overlap. A violation counts only if it
    # remains in that order too.
    if judgement.validity is Validity.INVALID and loose:
        other, found = judge(loose, meaning, steps_max)
        if found.validity is Validity.INVALID:
            events = loose
            checker = other
            judgement = found
            for operation in checker.operations:
                operation.process = history.processes[operation.process]
        else:
            doubt = EQUAL_TIMESTAMPS
    if not checker.operations:
        doubt = NO_OPERATIONS
    elif not any(operation.known or operation.error == MISMATCH for operation in checker.operations):
        doubt = NOTHING_ACKNOWLEDGED
    elif judgement.validity is Validity.VALID and not history.beginnings:
        doubt = NO_BEGINNINGS
    # Another tool's file may be valid under another interpretation of its operations, which the note then suggests. The
    # testbed's own format has a header and is unambiguous.
    elif judgement.refuted and not doubt and history.header is None:
        note = other_meaning(events, meaning, steps_max)
    if not history.sessions:
        note = f"{note}; {NO_SESSIONS}" if note else NO_SESSIONS
    assessment = None
    if meaning.promise is not None and doubt not in (NO_OPERATIONS, NOTHING_ACKNOWLEDGED):
        assessment = assess(Promise(meaning.promise), checker, judgement, steps_max, doubt, sessions=history.sessions)
        anomaly = assessment.standing.anomaly
        explained = [explanation_of(None, anomaly.sentence, anomaly.operations)] if anomaly else []
    else:
        explained = [] if doubt else checker_module.explanations(checker, judgement)
    return FileVerdict(
        path,
        history.format,
        judgement,
        explained,
        note=note,
        operations=checker.operations,
        doubt=doubt,
        assessment=assessment,
    )


def _found(path: Path) -> Path:
    if str(path) == "-":
        return Path("/dev/stdin")
    if not path.is_dir():
        return path
    found = next((path / name for name in IN_DIRECTORIES if (path / name).is_file()), None)
    if found is None:
        raise HistoryError(f"this directory has no history: none of {', '.join(IN_DIRECTORIES)}")
    return found


def _read(path: Path) -> files.History:
    """Read a history file. An unexpected error of the parser is raised as a HistoryError too.

    The caller turns a HistoryError into an unknown verdict.
    """
    try:
        return files.read(path)
    except (ArithmeticError, AttributeError, LookupError, TypeError, ValueError) as error:
        raise HistoryError(f"it has a malformed event ({type(error).__name__}: {error})") from error


def page(verdict: FileVerdict) -> str:
    """Return the verdict and the whole history as an HTML page. Raises HistoryError if nothing could be judged."""
    if verdict.judgement is None:
        raise HistoryError(verdict.trouble)
    timed = any(operation.invoke_s or operation.return_s for operation in verdict.operations)
    retimed = _from_the_start(verdict.operations) if timed else _spaced
    operations = [_plainly(retimed(operation)) for operation in verdict.operations]
    explanations = [
        replace(found, operations=tuple(_plainly(retimed(operation)) for operation in found.operations))
        for found in verdict.explanations
    ]
    found = _checks(verdict, [replace(e, time_s=_end_s(e.operations)) for e in explanations])
    fine = f"{counted(len(operations), 'operation')} can be explained"
    manifest = {"history": Path(verdict.path).name, "format": verdict.format, "note": verdict.note}
    recording = Recording(
        directory=verdict.path,
        manifest={name: value for name, value in manifest.items() if value},
        header=Header(workload=verdict.judgement.model),
        operations=tuple(operations),
        faults=(),
        samples=(),
        verdict=Verdict(
            validity=verdict.validity,
            sentence=found[0].sentence or fine,
            checks=with_claims(found),
            assumptions=() if timed else (TIMELESS,),
            statistics={},
        ),
    )
    return reports.rendered(recording)[reports.PAGE]


def picture(verdict: FileVerdict) -> str | None:
    """Return an SVG drawing of the dependency cycle that violates ``--promise``, or None if there is no such cycle."""
    anomaly = verdict.assessment.standing.anomaly if verdict.assessment else None
    return drawing.svg(anomaly) if anomaly and anomaly.cycle else None


def _checks(verdict: FileVerdict, explained: Sequence[Explanation]) -> tuple[Check, ...]:
    assert verdict.judgement is not None, "checks were requested for a file that was not judged"
    if verdict.assessment is not None:
        name = str(verdict.assessment.asked)
        standing = verdict.assessment.standing
        sentence = f"{name} holds" if standing.validity is Validity.VALID else standing.doubt
        operations = tuple(operation.as_dict() for each in explained for operation in each.operations)
        sentence, time_s = (explained[0].sentence, explained[0].time_s) if explained else (sentence, None)
        sentence += standing.anomaly.legend if standing.anomaly else ""
        return (Check(name=name, validity=standing.validity, sentence=sentence, time_s=time_s, operations=operations),)
    if verdict.doubt:
        return (Check(name=checker_module.NAME, validity=Validity.UNKNOWN, sentence=verdict.doubt),)
    return checker_module.checks(verdict.judgement, list(explained))


def _from_the_start(operations: Sequence[Operation]) -> Callable[[Operation], Operation]:
    start_s = min(operation.invoke_s for operation in operations)
    return lambda o: replace(
        o, invoke_s=o.invoke_s - start_s, return_s=None if o.return_s is None else o.return_s - start_s
    )


def _spaced(operation: Operation) -> Operation:
    """Return the operation with made-up times, for drawing a history that has no timestamps.

    Each time is the event's index in the history, multiplied by SPACE_S.
    """
    end_s = None if operation.returned == NEVER else operation.returned * SPACE_S
    return replace(operation, invoke_s=operation.invoked * SPACE_S, return_s=end_s)


def _end_s(operations: Iterable[Operation]) -> float:
    return max((operation.return_s or 0.0 for operation in operations), default=0.0)


def _plainly(operation: Operation) -> Operation:
    return replace(operation, value=_plain(operation.value), result=_plain(operation.result))


def _plain(value: Any) -> Any:
    """Convert a value into JSON's types."""
    if isinstance(value, dict):
        return {str(key): _plain(item) for key, item in value.items()}
    if isinstance(value, frozenset):
        return sorted(map(_plain, value), key=repr)
    if isinstance(value, list | tuple):
        return [_plain(item) for item in value]
    return value if value is None or isinstance(value, str | int | float) else str(value)


# ---- text and JSON


def render(verdict: FileVerdict) -> str:
    """Return the text for a terminal: the verdict, the table of keys, and each violation with its operations."""
    return "\n".join(map(clean, _lines(verdict)))


def _lines(verdict: FileVerdict) -> Iterator[str]:
    judgement = verdict.judgement
    if judgement is None:
        yield f"{verdict.path}: unknown: {verdict.trouble}"
        return
    keys = list(judgement.keys.values())
    total = sum(key.operations for key in keys)
    size = f"{counted(total, 'operation')} on {counted(len(keys), 'key')}"
    if judgement.model in (TRANSACTIONS.name, STORE.name, BANK.name):  # These judge many keys as one object.
        size = counted(total, "operation")
    promised = verdict.assessment
    word = f"{promised.asked} {KEPT[verdict.validity]}" if promised else WORDS[verdict.validity]
    yield f"{verdict.path}: {word}"
    yield f"  {verdict.format}, {judgement.model}, {size}"
    if promised:
        yield from _of_promises(promised, verdict.explanations)
    elif verdict.doubt:
        yield from ("", f"  {verdict.doubt}")
    else:
        yield from _of_linearizability(verdict, keys)
    if verdict.note:
        yield from ("", f"  Note: {verdict.note}.")


def _of_promises(assessment: Assessment, explained: Sequence[Explanation]) -> Iterator[str]:
    standing = assessment.standing
    if standing.validity is Validity.VALID:
        return
    yield from ("", f"  {explained[0].sentence if explained else standing.doubt}", "")
    if standing.anomaly is not None:
        lines = drawing.text(standing.anomaly) if standing.anomaly.cycle else of_operations(explained[0].operations)
        yield from (*(f"    {line}" for line in lines), "")
    rows = [
        (str(promise), KEPT[each.validity], each.anomaly.name if each.anomaly else "")
        for promise, each in assessment.standings.items()
    ]
    yield from (f"  {line}" for line in table([("promise", "verdict", "anomaly"), *rows]))


def _of_linearizability(verdict: FileVerdict, keys: Sequence[KeyVerdict]) -> Iterator[str]:
    yield from of_keys(keys)
    for explanation in verdict.explanations:
        yield from ("", f"  {explanation.sentence}", "")
        yield from (f"    {line}" for line in of_operations(explanation.operations))
    for key in keys:
        if key.validity is Validity.UNKNOWN:
            yield from ("", f"  {checker_module.doubt(key)}")


def document(verdict: FileVerdict) -> dict[str, Any]:
    """Return the verdict as the JSON object that ``-o json`` prints."""
    judgement = verdict.judgement
    found: dict[str, Any] = {"file": verdict.path, "validity": str(verdict.validity)}
    if judgement is None:
        return {**found, "error": verdict.trouble}
    checks = _checks(verdict, verdict.explanations)
    return {
        **found,
        "format": verdict.format,
        "model": judgement.model,
        "keys": [
            {"key": key.key, "validity": str(key.validity), "operations": key.operations, "unknown": key.unknown}
            | {"overlap": key.overlap, "width": key.width, "steps": key.steps}
            for key in judgement.keys.values()
        ],
        "violations": [
            {"key": check.key, "sentence": check.sentence, "time_s": check.time_s, "operations": check.operations}
            for check in checks
            if check.validity is Validity.INVALID
        ],
        "doubts": [check.sentence for check in checks if check.validity is Validity.UNKNOWN],
        "note": verdict.note,
        **(verdict.assessment.as_dict() if verdict.assessment else {}),
    }


def summary(verdicts: Sequence[FileVerdict], promise: str | None = None) -> str:
    """Return a line that counts the verdicts of several files."""
    words = {**WORDS, Validity.VALID: f"kept {promise}", Validity.INVALID: f"VIOLATED {promise}"} if promise else WORDS
    counts = {word: sum(verdict.validity is validity for verdict in verdicts) for validity, word in words.items()}
    return f"{counted(len(verdicts), 'file')}: " + ", ".join(
        f"{count} {word}" for word, count in counts.items() if count
    )
