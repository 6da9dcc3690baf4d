"""The table of all models, the definitions of the simple ones, and ``infer``, which guesses a history's model.

A model is the sequential specification of a data type, such as a register, against which a history is checked.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from dkv_harness.checker.actions import Action, Kind, Model, Translate, value_of
from dkv_harness.checker.bank import BANK
from dkv_harness.checker.fencing import LOCK
from dkv_harness.checker.queues import QUEUE
from dkv_harness.checker.store import STORE
from dkv_harness.checker.transactions import TRANSACTIONS
from dkv_harness.checker.watched import WATCH
from dkv_harness.history.edn import freeze
from dkv_harness.history.events import EventType
from dkv_harness.history.operations import HistoryError, Operation
from dkv_harness.history.requests import WIDE


def _read(empty: Any = None, shape: Callable[[Any], Any] = value_of) -> Translate:
    def translate(operation: Operation) -> Action | None:
        if not operation.known:
            return None
        state = empty if operation.result is None else shape(operation.result)
        return Action(operation, Kind.SEES, need=state)

    return translate


def _write(shape: Callable[[Any], Any] = value_of) -> Translate:
    def translate(operation: Operation) -> Action | None:
        if operation.type is EventType.FAIL:
            return None
        _unchanged(operation)
        return Action(operation, Kind.SETS, gives=shape(operation.value), known=operation.known)

    return translate


def _step(shape: Callable[[Any], Any] = value_of) -> Translate:
    def translate(operation: Operation) -> Action | None:
        if operation.type is EventType.FAIL:
            return None
        _unchanged(operation)
        return Action(operation, Kind.STEPS, gives=shape(operation.value), known=operation.known)

    return translate


def _unchanged(operation: Operation) -> None:
    """Raise HistoryError if a write's completion has a different value than its invocation. No model allows that."""
    if not operation.known or operation.result is None or operation.result == operation.value:
        return
    if freeze(operation.result) != freeze(operation.value):
        raise HistoryError(
            f"a {operation.f} of {operation.value!r:.60} was answered with {operation.result!r:.60}: the model does "
            "not know this result"
        )


def _cas(operation: Operation) -> Action | None:
    value = operation.value
    if not isinstance(value, (list, tuple)) or len(value) != 2:
        raise HistoryError(f"a cas needs [expected, new], not {value!r:.60}")
    expected = value_of(value[0])
    new = value_of(value[1])
    if operation.type is EventType.FAIL:
        return Action(operation, Kind.SEES_NOT, need=expected)
    _unchanged(operation)
    if expected == new:  # Such a cas changes nothing, so it is an observer.
        return Action(operation, Kind.SEES, need=expected) if operation.known else None
    return Action(operation, Kind.SWAPS, need=expected, gives=new, known=operation.known)


def _delete(operation: Operation) -> Action | None:
    if operation.type is EventType.FAIL:
        return None
    if operation.known and isinstance(operation.result, bool):
        return Action(operation, Kind.ENDS if operation.result else Kind.SEES)
    _unchanged(operation)
    return Action(operation, Kind.SETS, gives=None, known=operation.known)


def _between(expected: int, new: int) -> Translate:
    def translate(operation: Operation) -> Action | None:
        if operation.type is EventType.FAIL:
            return None
        return Action(operation, Kind.SWAPS, need=expected, gives=new, known=operation.known)

    return translate


def _text(value: Any) -> str:
    if not isinstance(value, str):
        raise HistoryError(f"the kv model needs strings as values, got {value!r:.60}")
    return str(value)


def _number(value: Any) -> int:
    if isinstance(value, bool) or not isinstance(value, int):
        raise HistoryError(f"a counter needs whole numbers, got {value!r:.60}")
    return value


def _sequence(value: Any) -> tuple[Any, ...]:
    if not isinstance(value, list | tuple):
        raise HistoryError(f"expected a list, got {value!r:.60}")
    return tuple(map(value_of, value))


def _members(value: Any) -> frozenset[Any]:
    if not isinstance(value, list | tuple | set | frozenset):
        raise HistoryError(f"expected a list or a set, got {value!r:.60}")
    return frozenset(map(value_of, value))


REGISTER = Model(
    "register",
    None,
    {"read": _read(), "get": _read(), "write": _write(), "put": _write(), "set": _write(), "cas": _cas}
    | {"delete": _delete},
)
KV = Model(
    "kv",
    "",
    {"get": _read("", _text), "read": _read("", _text), "put": _write(_text), "append": _step(_text)},
    step=lambda state, more: state + more,
    precedes=lambda state, later: later.startswith(state),
)
APPEND = Model(
    "append",
    (),
    {"read": _read((), _sequence), "append": _step()},
    step=lambda state, more: (*state, more),
    precedes=lambda state, later: later[: len(state)] == state,
)
SET = Model(
    "set",
    frozenset(),
    {"read": _read(frozenset(), _members), "add": _step()},
    step=lambda state, more: state | {more},
    precedes=lambda state, later: state <= later,
)
COUNTER = Model(
    "counter",
    0,
    {"read": _read(0, _number), "increment": _step(_number), "add": _step(_number)},
    step=lambda state, more: state + more,
)
RISING = replace(COUNTER, precedes=lambda state, later: state <= later)
"""A counter that is never decremented."""
MUTEX = Model("mutex", 0, {"acquire": _between(0, 1), "release": _between(1, 0)})
MODELS = {
    model.name: model
    for model in (REGISTER, KV, APPEND, SET, COUNTER, MUTEX, TRANSACTIONS, STORE, BANK, QUEUE, LOCK, WATCH)
}


def starting_with(model: Model, initial: Any, by_key: Mapping[str, Any] | None = None) -> Model:
    """Return the model with these initial values. Raises HistoryError if the model cannot have any."""
    if initial is None and not by_key:
        return model
    if model.name == BANK.name and initial is not None:
        raise HistoryError("the bank model needs an initial balance for each account: use --initial-values")
    if model is STORE and initial is not None:
        raise HistoryError("the store model needs its initial keys: use --initial-values")
    if model in (KV, APPEND, SET, COUNTER, MUTEX, QUEUE, LOCK):
        raise HistoryError(
            "only a register or an account can have an initial value, but this history is checked with the "
            f"{model.name} model"
        )
    initials = {key: value_of(value) for key, value in (by_key or {}).items()}
    return replace(model, initial=model.initial if initial is None else value_of(initial), initials=initials)


def _is_elles(operation: Operation) -> bool:
    """Whether the operation is a transaction in the form of Jepsen's Elle, without comparisons, deletions or scans."""
    if operation.f != "txn" or isinstance(operation.value, dict):
        return False
    commands = operation.value if isinstance(operation.value, list | tuple) else ()
    beyond = ["d", "delete", *WIDE]
    return not any(isinstance(each, list | tuple) and each and each[0] in beyond for each in commands)


def infer(operations: Sequence[Operation]) -> Model:
    """Guess the model of a history from the names and results of its operations. Raises HistoryError if none fits."""
    names = {operation.f for operation in operations}
    if names & set(WIDE):
        return TRANSACTIONS if all(map(_is_elles, operations)) else STORE
    for sign, found in (("transfer", BANK), ("enqueue", QUEUE), ("dequeue", QUEUE), ("watch", WATCH)):
        if sign in names:
            return found
    if "acquire" in names and names & {"renew", "write"}:
        return LOCK
    reads = [operation.result for operation in operations if operation.f in ("read", "get") and operation.known]
    lists = any(isinstance(result, list | tuple | set | frozenset) for result in reads)
    written = [operation.value for operation in operations]
    if names & {"put", "get"} and names <= KV.translate.keys() and "" in reads and "" not in written:
        return KV  # Only in this model does a key hold "" before the first write.
    if "append" in names:
        texts = names & {"put", "get"} or any(isinstance(result, str) for result in reads)
        return KV if texts else APPEND
    if "add" in names or "increment" in names:
        counts = "increment" in names or any(isinstance(result, int) for result in reads)
        return COUNTER if counts and not lists else SET
    model = MUTEX if names & MUTEX.translate.keys() else REGISTER
    strange = sorted(names - model.translate.keys())
    if strange:
        known = "; ".join(f"{name} ({', '.join(model.translate)})" for name, model in MODELS.items() if model.translate)
        known += "".join(f"; {name}" for name, model in MODELS.items() if model.machine)
        known += "; or a class of your own, with --model package.module:Class"
        raise HistoryError(
            f"{', '.join(strange)}: this operation cannot be judged. The models and their operations are: {known}"
        )
    return model
