"""History files: ours written and read, others' recognised by what is in them, never by their names.

A run that still goes on, or died, leaves a last line that is cut: it is passed over. Any other line that cannot be read
ends the reading with its number.
"""

from __future__ import annotations

import json
import re
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, BinaryIO

import msgspec

from dkv_harness.history import edn, intervals, jepsen, limits, lines, porcupine, tables, times
from dkv_harness.history.events import FORMAT, VERSION, Event, Header
from dkv_harness.history.operations import HistoryError
from dkv_harness.history.text import NoText, decoded
from dkv_harness.history.times import Ordered

ENCODER = msgspec.json.Encoder()
HEADERS = msgspec.json.Decoder(Header, strict=False)
JSON_START = re.compile(r'\s*+\[?\s*+\{\s*+"')
OWN = re.compile(r'\s*+\{[^{}\n]*"format"')
"""Begins a file of ours; other JSON is in Jepsen's words."""
COMMENT = re.compile(r"^[ \t]*+//.*$", re.MULTILINE)
GZIP = b"\x1f\x8b"
UNKNOWN = (
    "this is no history that can be read: neither JSON lines, nor EDN (Jepsen, Knossos, Elle), nor Jepsen's log or "
    "history.txt, nor CSV with columns named process, f and value. "
    'The simplest to write is a line for each event, as {"process":0,"type":"invoke","f":"write",'
    '"key":"k","value":1}, and when it ends the same with "type":"ok"'
)
EDN_START = re.compile(r"[\s,]*+(?:;[^\n]*+\n[\s,]*+)*+(\^|#_|#[:A-Za-z\[{]|\[|\(|\{)")


@dataclass(frozen=True, slots=True)
class History:
    """``header`` is None for a format that has none; ``format``: its name, for people, and what was done to the rows.

    ``loose`` and ``processes``: see ``times.Ordered``. ``beginnings`` and ``sessions``: see ``intervals.Unfolded``.
    """

    format: str
    header: Header | None
    events: Sequence[Event]
    loose: Sequence[Event] = ()
    processes: Mapping[int, int] = field(default_factory=dict)
    beginnings: bool = True
    sessions: bool = True


class Writer:
    """Appends events as lines; what was written is with the operating system after ``flush``."""

    def __init__(self, path: Path, header: Header) -> None:
        self._file: BinaryIO = path.open("wb")
        self._file.write(ENCODER.encode(header) + b"\n")
        self._file.flush()

    def write(self, event: Event) -> None:
        """Take one event; it may stay in this process' buffer."""
        self._file.write(ENCODER.encode(event) + b"\n")

    def flush(self) -> None:
        """Make what was written so far visible to readers."""
        self._file.flush()

    def close(self) -> None:
        """Flush and close; may be called twice."""
        self._file.close()


def write(path: Path, header: Header, events: Iterable[Event]) -> None:
    """A whole history at once."""
    writer = Writer(path, header)
    try:
        for event in events:
            writer.write(event)
    finally:
        writer.close()


def read(path: Path) -> History:
    """Whatever format it is. Raises HistoryError, OSError."""
    return parse(path.read_bytes())


def parse(content: bytes) -> History:
    """Recognise and read a history. Raises HistoryError. Nothing but white space is a history without operations."""
    try:
        text = decoded(_unpacked(content))
    except NoText as error:
        raise HistoryError(str(error)) from error
    if not text or text.isspace():
        return History("empty", None, ())
    try:
        found = _recognised(text)
        if found is None and COMMENT.search(text):  # the lines stay, for their numbers
            found = _recognised(COMMENT.sub("", text))
    except RecursionError:  # The readers recurse over nothing but nested values.
        raise HistoryError(limits.TOO_DEEP) from None
    if found is None:
        raise HistoryError(UNKNOWN)
    return found


def _recognised(text: str) -> History | None:
    if JSON_START.match(text):
        if limits.long_line(text, limits.TOKEN_CHARACTERS_MAX) is not None:  # No token of JSON goes beyond its line.
            limits.refuse_long_tokens(text)
        return _own(text) if OWN.match(text) else _foreign("JSON", jepsen.of_json(text), _as_json)
    if jepsen.is_plain(text):
        limits.refuse_long_lines(text)
        return _foreign("Jepsen's history.txt", list(jepsen.rows(text)))
    if EDN_START.match(text):
        limits.refuse_long_tokens(text)
        return _foreign("EDN", jepsen.of_edn(text))
    limits.refuse_long_lines(text)
    if jepsen.is_log(text):
        history = _foreign("Jepsen log", list(jepsen.rows(text)))
        if not history.events:  # maybe it tells them in a way that is not known here
            raise HistoryError("no line of this log tells of an operation, so there is nothing to judge")
        return history
    table = tables.rows(text)
    return None if table is None else _foreign("CSV", table, _as_json)


def _as_json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False)


def _foreign(name: str, found: Sequence[jepsen.Row], written: Callable[[Any], str] = edn.written) -> History:
    if records := porcupine.rows(found):
        name, found = "Porcupine's records", records
    rows = intervals.unfolded(found)
    told = jepsen.events(rows.rows, written, closed=rows.closed)
    events = jepsen.without_versions(told.events)
    versions = "" if events is told.events else " without its versions"
    ordered = Ordered(events, told.sorted and not rows.closed, jepsen.without_versions(told.loose), told.processes)
    return replace(_history(name, None, ordered, versions), beginnings=rows.beginnings, sessions=rows.sessions)


def _history(name: str, header: Header | None, told: Ordered, done: str = "") -> History:
    order = " in the order of its times" if told.sorted else ""
    return History(f"{name}{order}{done}", header, told.events, told.loose, told.processes)


def _unpacked(content: bytes) -> bytes:
    """What gzip packed, as far as it goes."""
    if not content.startswith(GZIP):
        return content
    try:
        return zlib.decompressobj(wbits=31).decompress(content)
    except zlib.error as error:
        raise HistoryError(f"this begins like a file of gzip and is none: {error}") from error


def _own(text: str) -> History:
    limits.refuse_long_lines(text)
    start = lines.end_of_line(text, text.index("{"))
    header = next(iter(lines.records(HEADERS, text, 0, start)), None)
    if header is None or header.format != FORMAT or not 1 <= header.version <= VERSION:
        header = header or Header()
        raise HistoryError(
            f"this is a {header.format} of version {header.version}; "
            f"this program reads {FORMAT} up to version {VERSION}: use a newer one"
        )
    events = lines.Events(text, start)
    told = Ordered(events)
    if not events.in_order:
        kept = list(events)
        told = times.ordered(kept, [event.time_s for event in kept])
    return _history(f"{FORMAT} {header.version}", header, told)
