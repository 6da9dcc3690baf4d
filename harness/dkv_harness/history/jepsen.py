"""Reads the histories of Jepsen and Knossos, and converts them into this project's events.

First the text becomes *rows*, which are maps with Jepsen's fields: ``rows`` reads logs and ``history.txt``, ``of_edn``
reads EDN, and ``of_json`` reads JSON. Then ``events`` converts the rows. It leaves out the rows of the nemesis
(Jepsen's fault injector), and splits the [key value] tuples of ``jepsen.independent`` into key and value. Anything that
could be read in two ways with different verdicts is refused with a reason.
"""

import json
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from datetime import datetime
from enum import Enum
from itertools import compress, pairwise
from typing import Any

import msgspec

from dkv_harness.history import edn, times
from dkv_harness.history.edn import EdnError, Map, Tagged, read_all
from dkv_harness.history.events import Event, EventType
from dkv_harness.history.operations import MISMATCH, HistoryError
from dkv_harness.history.times import Ordered

# ---- rows from lines of the form ``process :type :f value``: Jepsen's log, history.txt and Knossos' old data


WORDS = r"(?P<process>-?\d+|:[\w.-]+)\s+:(?P<type>invoke|ok|fail|info)\s+(?P<rest>:[^\s,].*)$"
PLAIN = re.compile(rf"\s*+(?P<bracket>\[?)\s*+{WORDS}")
PREAMBLE = re.compile(r"(?:\s++|;[^\n]*+)*+")
BEGINNING_CHARACTERS = 4096
"""How many characters of a file's first line are examined to recognise its format.

The fields that matter (process, type and function) need only a few dozen.
"""
LOGGED = re.compile(rf"(?P<before>.*?\bjepsen\.(?:util|print)\b\s*(?P<separator>[-:]+)\s*)(?:\[ ?\d+ ?\]\s*)?{WORDS}")
MOMENT = re.compile(r"\d{4}-\d\d-\d\d[ T]\d\d:\d\d:\d\d[.,]\d{3}")
LOG = re.compile(r"^[^\S\n]*+INFO\b|\[[^\[\]\n]*+\]\s++jepsen\.\w", re.MULTILINE)
"""Matches any line that Jepsen has logged."""
TIMED_OUT = frozenset({"timed-out", "timeout", "timed_out"})
NANOSECONDS = 10**9
READS = frozenset({"read", "get", "r"})


def is_plain(text: str) -> bool:
    """Whether the text has the format of Jepsen's history.txt: its first non-empty line is a bare operation.

    In Jepsen's logs, by contrast, each operation follows a log prefix.
    """
    return PLAIN.match(_first(text)) is not None


def is_log(text: str) -> bool:
    """Whether any line of the text is from Jepsen's log."""
    return LOG.search(text) is not None


def rows(text: str) -> Iterator[Map]:
    """Yield a row for each line that has an operation, and skip all other lines. Raises HistoryError."""
    pattern = PLAIN if is_plain(text) else LOGGED
    known: dict[str, Sequence[Any]] = {}  # A cache, because lines recur.
    started: datetime | None = None
    for number, line in enumerate(text.splitlines(), 1):
        found = pattern.match(line)
        if found is None:
            continue
        rest = found["rest"].rstrip()
        if pattern is PLAIN and found["bracket"]:
            rest = rest.removesuffix("]")
        if rest not in known:
            try:
                known[rest] = _words(rest)
            except EdnError as error:
                raise HistoryError(f"line {number}: {error}") from error
        logged = pattern is LOGGED
        row = _row(found["process"], found["type"], known[rest], fail_is_mismatch=logged and found["separator"] == "-")
        row.line = row["index"] = number
        moment = MOMENT.match(line) if logged else None
        if moment is not None:
            at = datetime.fromisoformat(moment.group())
            started = started or at
            row["time"] = round((at - started).total_seconds() * NANOSECONDS)
        yield row


def _first(text: str) -> str:
    start = PREAMBLE.match(text).end()  # type: ignore[union-attr]
    return next(iter(text[start : start + BEGINNING_CHARACTERS].splitlines()), "")


def _words(rest: str) -> Sequence[Any]:
    """Parse the end of a line in a Jepsen log into the operation's name, its value, and an optional error.

    The text has the form ``:f value [error]``. If a tab precedes the error, the error may be arbitrary text instead of
    EDN.
    """
    parts = rest.split("\t", 2)
    if len(parts) < 3:
        return tuple(read_all(rest))
    f, *_ = read_all(parts[0])
    values = tuple(read_all(parts[1]))
    error = parts[2].strip().removeprefix(":")
    return f, values[0] if values else None, error or None


def _row(process: str, kind: str, words: Sequence[Any], *, fail_is_mismatch: bool) -> Map:
    """Build the row (a map with Jepsen's fields) for one line of a Jepsen log.

    An operation that timed out has ``:timed-out`` in place of its value. A cas or write that is logged as failed
    because of a timeout gets an unknown outcome.

    The meaning of any other failed cas depends on the format. In the old log format (``jepsen.util - ``) of Jepsen's
    etcd test, it means that the key did not have the expected value. Pass ``fail_is_mismatch`` for that format. In
    newer logs and in history.txt, it means only that the cas did not happen. These formats must give the same verdict
    as the ``history.edn`` of the same run.
    """
    f, value, error = str(words[0]), *(*words[1:3], None, None)[:2]
    if isinstance(value, str) and value in TIMED_OUT:
        value, error = None, value
    if fail_is_mismatch and kind == "fail" and f == "cas" and error is None:
        error = MISMATCH
    if kind == "fail" and f not in READS and error in TIMED_OUT:
        kind = "info"
    number = int(process) if process.lstrip("-").isdigit() else process.removeprefix(":")
    return Map({"process": number, "type": kind, "f": f, "value": value, "error": error})


# ---- rows from EDN or JSON


Row = Map
NEEDED = " (each has process, type, f and value)"
DECODER = json.JSONDecoder()
SPACE = re.compile(r"[\s,]*")


def of_edn(text: str) -> list[Row]:
    """Return the rows of an EDN vector of maps, or of a series of maps. Raises HistoryError."""
    try:
        return [row for value in read_all(text) for row in _rows(value)]
    except EdnError as error:
        raise HistoryError(f"this is not valid EDN: {error}") from error


def of_json(text: str) -> list[Row]:
    """Return the rows of a JSON array of objects, or of a series of objects. Raises HistoryError."""
    rows: list[Row] = []
    position = 0
    line = 1
    end = len(text.rstrip())
    while position < end:
        start = SPACE.match(text, position).end()  # type: ignore[union-attr]
        line += text.count("\n", position, start)
        try:
            value, position = DECODER.raw_decode(text, start)
        except ValueError as error:
            if rows and "\n" not in text[start:]:
                break  # The last line is incomplete.
            raise HistoryError(f"line {line} is not valid JSON: {error}") from error
        rows += _rows(as_edn(value, line))
        line += text.count("\n", start, position)
    return rows


def as_edn(value: Any, line: int) -> Any:
    """Convert a JSON value into the types that the EDN reader gives."""
    if isinstance(value, list):
        return tuple(as_edn(item, line) for item in value)
    if isinstance(value, dict):
        row = Map(value)
        for key, item in value.items():
            if isinstance(item, (list, dict)):
                row[key] = as_edn(item, line)
        row.line = line
        return row
    return value


def _rows(value: Any) -> Iterator[Row]:
    """Yield the maps in a value, unwrapping vectors and records such as ``#jepsen.history.Op{…}``."""
    pending = [value]
    while pending:
        item = pending.pop()
        if isinstance(item, Tagged):
            pending.append(item.value)
        elif isinstance(item, tuple):
            pending.extend(reversed(item))
        elif isinstance(item, Map):
            yield item
        else:
            raise HistoryError(f"expected a map for each event, got {item!r:.80}")


NEMESIS = "nemesis"
MICRO_OPERATIONS = frozenset({"r", "w", "read", "write", "append"})


def events(rows: Sequence[Row], written: Callable[[Any], str] = edn.written, *, closed: bool = False) -> Ordered:
    """Convert the rows of a history's client operations into events, in the order in which they happened.

    ``written`` is a function that formats a key in the file's own notation. If ``closed`` is true, events of different
    clients are ordered only by their timestamps, and the order of the rows is ignored. Raises HistoryError.
    """
    for row in rows:
        if "type" not in row:
            raise HistoryError(f"line {row.line}: a row without type{NEEDED}: {dict(row)!r:.120}")
    nameless = [row for row in rows if "process" not in row]
    if nameless and len(nameless) < len(rows):
        raise HistoryError(f"line {nameless[0].line}: a row without process{NEEDED}: {dict(nameless[0])!r:.120}")
    if nameless:  # Then the field is called "client", or there is only one process.
        rows = [_with_process(row) for row in rows]
    who = [_number(row["process"]) for row in rows]
    for process, row in zip(who, rows, strict=True):
        if process in (None, "") and row["type"] == EventType.INVOKE:
            raise HistoryError(f"line {row.line}: a row without process{NEEDED}: {dict(row)!r:.120}")
    callers = {process for process, row in zip(who, rows, strict=True) if row["type"] == EventType.INVOKE}
    mine = [_is_client(process, callers) for process in who]
    clients = list(compress(rows, mine))
    who = list(compress(who, mine))
    _complete_reads(clients)
    form = _form(clients)
    numbers = _ProcessNumbers(who)
    names = _KeyNames(written)
    when, seconds = times.moments(clients)
    found = [
        _event_or_error(row, process, numbers, names, form, time_s)
        for row, process, time_s in zip(clients, who, seconds, strict=True)
    ]
    indices = [_number(row.get("index")) for row in clients]
    if not all(isinstance(index, int) for index in indices):
        ordered = times.ordered(found, when, closed=closed)
    elif all(earlier <= later for earlier, later in pairwise(indices)):
        ordered = Ordered(found)
    else:
        # The rows are out of order, and the indices that the recorder gave them are the best evidence of the true one.
        ordered = Ordered([found[place] for place in sorted(range(len(found)), key=indices.__getitem__)], sorted=True)
    if nameless and not any("client" in row for row in nameless):
        _refuse_overlaps(ordered.events)
    return ordered


def _refuse_overlaps(these: Sequence[Event]) -> None:
    """Raise HistoryError if operations overlap, in a history whose rows name no process.

    In such a history a completion could not be matched to its invocation.
    """
    for earlier, later in pairwise(these):
        if earlier.type is later.type is EventType.INVOKE:
            raise HistoryError(
                f"these are rows without a process, and a {later.f} begins before a {earlier.f} has ended: "
                'completions cannot be matched to invocations. Give each row its client, as "process":0'
            )


def _number(value: Any) -> Any:
    """Convert "3" and 3.0, as spreadsheets write whole numbers, into 3. Other values stay as they are."""
    if isinstance(value, str) and value.strip().isdecimal():
        return int(value)
    return int(value) if isinstance(value, float) and value.is_integer() else value


def _with_process(row: Row) -> Row:
    found = Map({"process": row.get("client", 0), **row})
    found.line = row.line
    return found


def _is_client(process: Any, callers: Collection[Any]) -> bool:
    """Whether a history's ``process`` value denotes a client.

    A number always does. A name does if it is in ``callers``, the processes that invoke operations, and is not the
    nemesis (Jepsen's fault injector).
    """
    if isinstance(process, bool) or process is None:
        return False
    return isinstance(process, int) or (process != NEMESIS and process in callers)


def without_versions(these: Sequence[Event]) -> Sequence[Event]:
    """Strip the versions from a history whose values are all [version value] pairs, as in Jepsen's etcd test.

    Such a history is recognised by its invocations, in which the version is nil. Any other history is returned
    unchanged.
    """
    asked = [event.value for event in these if event.type is EventType.INVOKE]
    reads = any(event.f in READS for event in these)
    if not reads or not all(isinstance(value, tuple) and len(value) == 2 and value[0] is None for value in asked):
        return these
    return [
        msgspec.structs.replace(event, value=event.value[1]) if isinstance(event.value, tuple) else event
        for event in these
    ]


class Form(Enum):
    """The form of ``:value`` in a history's rows."""

    PLAIN = 0
    KEYED = 1
    """[key value], as ``jepsen.independent`` writes it."""
    MICRO = 2
    """The value is a transaction with a single step, [[f key value]]. It is read as a plain operation on that key."""
    TRANSACTIONS = 3


def _complete_reads(rows: Sequence[Row]) -> None:
    """Rewrite the short form of a read in a transaction, ``[:r key]``, to the full form ``[:r key nil]``, in place.

    Nothing is changed unless all invocations are transactions. Nothing is changed either if a successful transaction
    uses the short form, because the result of its read would be unknown.
    """
    short = [row for row in rows if isinstance(value := row.get("value"), tuple) and any(map(_is_short_read, value))]
    if not short or any(row["type"] == EventType.OK for row in short):
        return
    whole = {id(row): tuple((*step, None) if _is_short_read(step) else step for step in row["value"]) for row in short}
    if all(_is_transaction(whole.get(id(row), row.get("value"))) for row in rows if row["type"] == EventType.INVOKE):
        for row in short:
            row["value"] = whole[id(row)]


def _is_short_read(step: Any) -> bool:
    return isinstance(step, tuple) and len(step) == 2 and step[0] in ("r", "read")


def _form(rows: Sequence[Row]) -> Form:
    invoked = [row for row in rows if row["type"] == EventType.INVOKE]
    if invoked and all(_is_transaction(row.get("value")) for row in invoked):
        return Form.MICRO if all(len(row.get("value") or ()) == 1 for row in rows) else Form.TRANSACTIONS
    return Form.KEYED if _independent(rows) else Form.PLAIN


def _is_transaction(value: Any) -> bool:
    return isinstance(value, tuple) and all(
        isinstance(micro, tuple) and len(micro) == 3 and micro[0] in MICRO_OPERATIONS for micro in value
    )


def _independent(rows: Sequence[Row]) -> bool:
    """Whether every row's value is a [key value] pair, as Jepsen's ``jepsen.independent`` writes them.

    A plain cas also has a pair as its value, [expected new]. So a cas counts only if it has the form [key [expected
    new]].
    """
    seen = False
    for row in rows:
        value = row.get("value")
        if isinstance(value, Tagged) and "tuple" in value.tag.lower():
            return True
        if row["type"] != EventType.INVOKE or "key" in row:
            continue
        if not isinstance(value, tuple) or len(value) != 2 or row.get("f") == "txn":
            return False
        if row.get("f") == "cas" and not (isinstance(value[1], tuple) and len(value[1]) == 2):
            return False
        seen = True
    return seen


class _ProcessNumbers:
    """Gives each process a number. Named processes get the numbers after the highest one in the file."""

    def __init__(self, processes: Iterable[Any]) -> None:
        self._next = 1 + max((process for process in processes if isinstance(process, int)), default=-1)
        self._named: dict[Any, int] = {}

    def of(self, process: Any) -> int:
        return process if isinstance(process, int) else self._named.setdefault(process, self._next + len(self._named))


class _KeyNames:
    """Gives each key a distinct string. A string stays as it is, and other keys are formatted by ``written``.

    The number 5 and the string "5" remain two keys.
    """

    def __init__(self, written: Callable[[Any], str]) -> None:
        self._written = written
        self._known: dict[tuple[type, Any], str] = {}
        self._taken: set[str] = set()

    def of(self, key: Any) -> str | None:
        if key is None:
            return None
        same = type(key), edn.freeze(key)
        name = self._known.get(same)
        if name is None:
            plain = type(key) is str
            name = key if plain else self._written(key)
            if name in self._taken:
                name = self._written(key) if plain else f"{name} (no text)"
            self._known[same] = name
            self._taken.add(name)
        return name


def _event_or_error(
    row: Row, process: Any, numbers: _ProcessNumbers, names: _KeyNames, form: Form, time_s: float
) -> Event:
    try:
        return _event(row, process, numbers, names, form, time_s)
    except HistoryError as error:
        raise HistoryError(f"line {row.line}: {error}") from error
    except (TypeError, ValueError) as error:
        raise HistoryError(f"line {row.line}: this row cannot be understood ({error}): {dict(row)!r:.120}") from error


def _event(row: Row, process: Any, numbers: _ProcessNumbers, names: _KeyNames, form: Form, time_s: float) -> Event:
    try:
        kind = EventType(row["type"])
    except ValueError:
        raise HistoryError(f"{row['type']!r} is not a type of event: expected one of invoke, ok, fail, info") from None
    value = row.get("value")
    key = row.get("key")
    if form is Form.KEYED and value is not None:
        pair = value.value if isinstance(value, Tagged) else value
        if isinstance(pair, tuple) and len(pair) == 2:
            key, value = pair
        elif kind is EventType.OK:
            raise HistoryError(f"expected a [key value] pair, but got a value without its key: {value!r:.80}")
    f = str(row.get("f"))
    if form is Form.TRANSACTIONS:
        f = "txn"
    elif form is Form.MICRO:
        f, key, value = value[0] if value else (f, key, value)
        f = {"r": "read", "w": "write"}.get(f, str(f))
    if kind is EventType.OK and f in READS and value is None and "value" not in row:
        kind = EventType.INFO  # The read's result was not recorded.
    return Event(
        process=numbers.of(process),
        type=kind,
        f=f,
        key=names.of(key),
        value=value,
        time_s=time_s,
        error=None if row.get("error") is None else str(row["error"]),
        node=next((name for name in (row.get("node"), process) if isinstance(name, str)), None),
    )
