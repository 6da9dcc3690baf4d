"""The assumptions under which a history is judged, such as the model and the initial value.

A history does not state them all, so the user gives them. If a history is not linearizable, ``other_meaning`` looks for
other assumptions under which it would be.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import msgspec

from dkv_harness.checker.actions import Model
from dkv_harness.checker.bank import BANK, BANK_WITH_OVERDRAFTS
from dkv_harness.checker.checker import Checker, fed
from dkv_harness.checker.models import MODELS, infer, starting_with
from dkv_harness.checker.transactions import TRANSACTIONS, are_lists
from dkv_harness.checker.verdicts import Judgement
from dkv_harness.history.events import Event, EventType
from dkv_harness.history.operations import HistoryError, Operation
from dkv_harness.history.records import Validity

READS = ("read", "get")
INTEGER = re.compile(r"-?\d{1,18}")
NIL_NOTE = "a read of nil means that what was read is not known, as Knossos takes it (--nil unknown)"
INITIAL_NOTE = "{0} was there at the beginning (--initial {0})"


@dataclass(frozen=True, slots=True)
class Meaning:
    """The user's assumptions about a history.

    - ``model``: a model, or a name in ``MODELS``. None means the one in the file's header, or else an inferred one.
    - ``nil_unknown``: a read of nil is a read whose result was not recorded.
    - ``initial``: the first value of each register that ``initial_values`` does not name.
    - ``overdrafts``: a bank's balances may be negative.
    - ``promise``: the consistency model that the store claims, if the user named one.
    """

    model: str | Model | None = None
    nil_unknown: bool = False
    initial: Any = None
    initial_values: Mapping[str, Any] = field(default_factory=dict)
    overdrafts: bool = False
    promise: str | None = None


AS_TOLD = Meaning()


def judge(events: Iterable[Event], meaning: Meaning, steps_max: int) -> tuple[Checker, Judgement]:
    """Judge a whole history under these assumptions. Raises HistoryError if they do not fit it."""
    checker = fed(_nil_unknown(events) if meaning.nil_unknown else events, steps_max=steps_max)
    checker.adopt(_model(checker.operations, meaning))
    return checker, checker.verdict()


def _model(operations: Sequence[Operation], meaning: Meaning) -> Model:
    model = meaning.model or infer(operations)
    if isinstance(model, str):
        if model not in MODELS:
            raise HistoryError(f"there is no model {model!r}, only {', '.join(sorted(MODELS))}")
        model = MODELS[model]
    if meaning.overdrafts:
        if model is not BANK:
            raise HistoryError(
                f"--allow-negative-balances is for --model bank, but this history is checked with the {model.name} "
                "model"
            )
        model = BANK_WITH_OVERDRAFTS
    by_key = meaning.initial_values
    if model is TRANSACTIONS and (by_key or meaning.promise):
        actions = model.actions(operations)
        if by_key and are_lists(actions):
            raise HistoryError("--initial-values is for registers, but these transactions append to lists")
        # Give every key an explicit initial value. Otherwise it would begin with whatever is read first, even if that
        # is a failed transaction's value.
        by_key = {str(micro.key): meaning.initial for action in actions for micro in action.gives} | dict(by_key)
    return starting_with(model, meaning.initial, by_key)


def as_numbers(events: Sequence[Event]) -> Sequence[Event]:
    """Convert the results of reads to integers, if all writes are of integers and all reads returned them as text.

    Some stores answer "3" where 3 was written. Any other history is returned as it is.
    """
    asked = [event.value for event in events if event.type is EventType.INVOKE and event.f == "write"]
    read = [event.value for event in events if event.type is EventType.OK and event.f in READS]
    present = [value for value in read if value is not None]
    numbers = asked and all(isinstance(value, int) for value in asked)
    if not present or not numbers or not all(isinstance(value, str) and INTEGER.fullmatch(value) for value in present):
        return events
    return [
        msgspec.structs.replace(event, value=int(event.value))
        if event.f in READS and isinstance(event.value, str)
        else event
        for event in events
    ]


def other_meaning(events: Sequence[Event], meaning: Meaning, steps_max: int) -> str:
    """Return a note on other assumptions under which this invalid history is linearizable, or "" if none are found."""
    unwritten, lost = _surprises(events)
    others = [
        replace(meaning, initial=initial, nil_unknown=nil_unknown)
        for initial in dict.fromkeys((meaning.initial, unwritten if meaning.initial is None else meaning.initial))
        for nil_unknown in dict.fromkeys((meaning.nil_unknown, meaning.nil_unknown or lost))
    ]
    for other in others[1:]:
        try:
            judgement = judge(events, other, steps_max)[1]
        except HistoryError:  # This model does not accept an initial value.
            continue
        if judgement.validity is Validity.VALID:
            changed = [INITIAL_NOTE.format(other.initial)] * (other.initial != meaning.initial)
            changed += [NIL_NOTE] * (other.nil_unknown != meaning.nil_unknown)
            return "it is linearizable if " + ", and if ".join(changed)
    return ""


def _surprises(events: Iterable[Event]) -> tuple[str | int | None, bool]:
    """Look for signs that the history was checked under wrong assumptions, such as a wrong initial value.

    Returns a pair. The first item is a value that was read before any operation had begun to write it, which may be the
    real initial value, or None. The second item is whether a read returned nil after an acknowledged write, which
    suggests that nil means "not recorded".
    """
    unwritten = None
    lost = False
    written = False
    asked = set[str | int]()
    for event in events:
        if event.f not in READS and event.type is EventType.INVOKE:
            new = event.value[-1:] if event.f == "cas" and isinstance(event.value, list | tuple) else [event.value]
            asked.update(value for value in new if isinstance(value, str | int))
        elif event.f not in READS:
            written = written or event.type is EventType.OK
        elif event.type is EventType.OK:
            lost = lost or (written and event.value is None)
            if unwritten is None and isinstance(event.value, str | int) and event.value not in asked:
                unwritten = event.value
    return unwritten, lost


def _nil_unknown(events: Iterable[Event]) -> list[Event]:
    return [
        msgspec.structs.replace(event, type=EventType.INFO)
        if event.type is EventType.OK and event.f in READS and event.value is None
        else event
        for event in events
    ]
