"""Converts every type of operation into one common form, a ``Request``, for the checker's ``store`` model.

A request is a conditional transaction. It has a list of comparisons, the commands to run if all of them hold, and the
commands to run otherwise. A plain read or write becomes a request without comparisons.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from dkv_harness.history.operations import HistoryError, Operation

SINGLE = ("read", "get", "write", "put", "set", "cas", "delete")
WIDE = ("txn", "scan", "delete-prefix")
COMMANDS = {"r": "r", "read": "r", "get": "r", "w": "w", "write": "w", "put": "w", "set": "w", "d": "d", "delete": "d"}
COMMANDS |= {"scan": "scan", "delete-prefix": "delete-prefix"}
RELATIONS = ("=", "!=", "<", ">")
LOST = {"lost": True}
"""The result that a history records for a read if the key is known to have existed, but its value is unknown."""
UNTOLD = object()
"""The placeholder for the result of a command that got no answer."""
Show = Callable[[Any], str]


class Command(NamedTuple):
    """One command in the then-branch or else-branch of a conditional transaction.

    For a write, ``value`` is the value to write. For other commands it is the result. For a scan, ``key`` is the range
    of keys.
    """

    f: str
    key: Any
    value: Any


class Request(NamedTuple):
    """An operation as a conditional transaction. ``succeeded`` tells which branch ran, or is None without an answer."""

    compare: Sequence[Sequence[Any]]
    then: Sequence[Command]
    otherwise: Sequence[Command]
    succeeded: bool | None


def request_of(operation: Operation) -> Request:
    """Convert an operation into a ``Request``. Raises HistoryError if it is malformed."""
    try:
        return _request(operation)
    except HistoryError as error:
        raise HistoryError(f"event {operation.invoked + 1}: {error}") from None


def _request(operation: Operation) -> Request:
    f = operation.f
    key = operation.key
    value = operation.value
    succeeded = operation.known if operation.answered else None
    result = operation.result if operation.known else UNTOLD
    if f == "txn" and isinstance(value, Mapping):
        return _conditional(value, result, succeeded)
    if f == "cas":
        if not isinstance(value, list | tuple) or len(value) != 2:
            raise HistoryError(f"a cas needs [expected, new], not {value!r:.60}")
        return Request([(key, "=", value[0])], [Command("w", key, value[1])], (), succeeded)
    if f != "txn":
        then = [_command((f, value) if f in WIDE else (f, key, value), result)]
    elif result is UNTOLD or result is None:
        then = [_command(each, UNTOLD) for each in _list(value)]
    else:
        then = [_command(each, each[2] if len(_list(each)) == 3 else UNTOLD) for each in _list(result)]
    return Request((), then, (), succeeded)


def _conditional(asked: Mapping[str, Any], answer: Any, succeeded: bool | None) -> Request:
    if strange := asked.keys() - {"compare", "then", "else"}:
        raise HistoryError(
            f"a transaction may have only the fields compare, then and else, not {min(map(str, strange))}"
        )
    compare = _list(asked.get("compare"))
    for each in compare:
        if len(_list(each)) != 3 or each[1] not in RELATIONS:
            raise HistoryError(f"a comparison is [key, one of {' '.join(RELATIONS)}, value], not {each!r:.60}")
    results = None
    if answer is not UNTOLD:
        has_known_keys = isinstance(answer, Mapping) and answer.keys() <= {"succeeded", "results", *asked}
        if not has_known_keys or not isinstance(answer.get("succeeded"), bool):
            raise HistoryError(
                f'the result of a transaction must be {{"succeeded": …, "results": […]}}, not {answer!r:.60}'
            )
        succeeded = answer["succeeded"]
        results = answer.get("results")
    then = _branch(_list(asked.get("then")), results if succeeded else None)
    return Request(compare, then, _branch(_list(asked.get("else")), None if succeeded else results), succeeded)


def _branch(commands: Sequence[Any], results: Any) -> list[Command]:
    results = [UNTOLD] * len(commands) if results is None else _list(results)
    if len(results) != len(commands):
        raise HistoryError(
            f"the branch that ran needs a result for each command: expected {len(commands)}, got {len(results)}"
        )
    return [_command(*each) for each in zip(commands, results, strict=True)]


def _list(value: Any) -> Sequence[Any]:
    if value is not None and not isinstance(value, list | tuple):
        raise HistoryError(f"expected a list, got {value!r:.60}")
    return value or ()


def _command(parts: Any, result: Any) -> Command:
    f = COMMANDS.get(str(parts[0])) if len(_list(parts)) in (2, 3) else None
    if f is None or (f == "w" and len(parts) != 3):
        raise HistoryError(
            f"a command is [r key], [w key value], [d key], [scan range] or [delete-prefix prefix], not {parts!r:.60}"
        )
    if f == "scan":
        return Command(f, _range(parts[1]), result if result is UNTOLD else _items(result))
    if f == "delete-prefix" and not isinstance(parts[1], str):
        raise HistoryError(f"a prefix must be a string, not {parts[1]!r:.60}")
    if f == "delete-prefix" and result not in (UNTOLD, None, parts[1]) and type(result) is not int:
        raise HistoryError(f"deleting a prefix must return a number of keys or null, not {result!r:.60}")
    if f == "d" and result not in (UNTOLD, None) and not isinstance(result, bool):
        raise HistoryError(f"a delete must return true, false or null, not {result!r:.60}")
    return Command(f, parts[1], parts[2] if f == "w" else result)


def _range(scope: Any) -> Mapping[str, Any]:
    asked = scope if isinstance(scope, Mapping) else {"prefix": scope}
    types = {"prefix": str, "after": str, "limit": int}
    if not all(each is None or isinstance(each, types.get(name, ())) for name, each in asked.items()):
        raise HistoryError(f'a scan asks for a prefix, or for {{"prefix", "after", "limit"}}, not for {scope!r:.60}')
    return asked


def _items(page: Any) -> Sequence[Any]:
    items = sorted(page.items(), key=lambda item: str(item[0])) if isinstance(page, Mapping) else _list(page)
    if not all(len(_list(item)) == 2 and isinstance(item[0], str) for item in items):
        raise HistoryError(f"a scan must return [key, value] pairs with string keys, not {page!r:.60}")
    return items


def phrase(operation: Operation, shown: Show) -> str | None:
    """Format a multi-key operation, such as a transaction or a scan, on one line. Return None for other operations.

    For a conditional transaction, the text shows the branch that ran.
    """
    if operation.f in WIDE:
        with suppress(HistoryError):  # Other models use the same operation names with values of another form.
            return _phrase(_request(operation), shown)
    return None


def _phrase(request: Request, shown: Show) -> str:
    then, otherwise = (
        ", ".join(_in_words(command, shown) for command in branch) or "nothing"
        for branch in (request.then, request.otherwise)
    )
    if not request.compare:
        return then
    condition = " and ".join(comparison(each, shown) for each in request.compare)
    if request.succeeded is None:
        return f"if {condition} then {then} else {otherwise}"
    return f"if {condition}: " + (f"yes, so {then}" if request.succeeded else f"no, so {otherwise}")


def comparison(condition: Sequence[Any], shown: Show) -> str:
    """Format a comparison, as in ``a = 1`` or ``a exists``."""
    key, relation, operand = condition
    name = "the value" if key is None else shown(key)
    if operand is None:
        return f"{name} {'is absent' if relation == '=' else 'exists'}"
    return f"{name} {relation} {shown(operand)}"


def _in_words(command: Command, shown: Show) -> str:
    f, key, value = command
    if f == "w":
        return f"{shown(key)} = {shown(value)}"
    if f == "r":
        return f"{shown(key)} → {'?' if value is UNTOLD or value == LOST else shown(value)}"
    if f == "d":
        return f"delete {shown(key)}" + {True: " → found", False: " → nothing there"}.get(value, "")
    if f == "delete-prefix":
        return f"delete {key}*" + (f" → {value}" if isinstance(value, int) else "")
    bounds = "".join(f" {name} {key[name]}" for name in ("after", "limit") if key.get(name))
    page = "?" if value is UNTOLD else "{" + ", ".join(f"{shown(k)}: {shown(v)}" for k, v in value) + "}"
    return f"scan {key.get('prefix') or ''}*{bounds} → {page}"


def are_steps(value: Any) -> bool:
    """Whether a ``txn`` has this value as a list of ``[f, key, value]``. With a user's own model it can be anything."""
    return isinstance(value, list | tuple) and all(isinstance(step, list | tuple) and len(step) == 3 for step in value)
