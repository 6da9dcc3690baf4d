"""Writes this project's history files, and reads those of any supported format.

The format is recognised by the content, never by the file's name. A run that is still going on, or that died, may leave
an incomplete last line, which is ignored. Any other unreadable line is an error that names the line.
"""

import io
import json
import re
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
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
"""Matches the header of this project's format. Any other JSON is taken to have Jepsen's fields."""
COMMENT = re.compile(r"^[ \t]*+//.*$", re.MULTILINE)
GZIP = b"\x1f\x8b"
BLOCK_BYTES = 64 * 1024
"""How much of a file is read at once. A block of gzip can expand to a thousand times this size."""
UNKNOWN = (
    "this is not a history that can be read: neither JSON lines, nor EDN (Jepsen, Knossos, Elle), nor Jepsen's log or "
    "history.txt, nor CSV with columns named process, f and value. "
    'The simplest to write is a line for each event, as {"process":0,"type":"invoke","f":"write",'
    '"key":"k","value":1}, and when it ends the same with "type":"ok"'
)
EDN_START = re.compile(r"[\s,]*+(?:;[^\n]*+\n[\s,]*+)*+(\^|#_|#[:A-Za-z\[{]|\[|\(|\{)")


@dataclass(frozen=True, slots=True)
class History:
    """A history that was read from a file.

    ``format`` describes the file's format for the user, including whether the rows had to be sorted or simplified.
    ``header`` is None for a format that has no header. ``beginnings`` says whether the file records when operations
    began. ``sessions`` says whether it records which operations belong to the same client.

    Events with equal timestamps may have happened in more than one order. In that case ``loose`` is a second version of
    the events, which assumes no order beyond what the timestamps prove. It uses different process numbers, and
    ``processes`` maps these to the real ones (see ``times.Ordered``).
    """

    format: str
    header: Header | None
    events: Sequence[Event]
    loose: Sequence[Event] = ()
    processes: Mapping[int, int] = field(default_factory=dict)
    beginnings: bool = True
    sessions: bool = True


class Writer:
    """Writes a history file event by event."""

    def __init__(self, path: Path, header: Header) -> None:
        self._file: BinaryIO = path.open("wb")
        self._file.write(ENCODER.encode(header) + b"\n")
        self._file.flush()

    def write(self, event: Event) -> None:
        """Append an event. It may stay in this process's buffer until ``flush``."""
        self._file.write(ENCODER.encode(event) + b"\n")

    def flush(self) -> None:
        """Make what was written so far visible to readers."""
        self._file.flush()

    def close(self) -> None:
        """Flush and close the file. A second call does nothing."""
        self._file.close()


def write(path: Path, header: Header, events: Iterable[Event]) -> None:
    """Write a whole history at once."""
    writer = Writer(path, header)
    try:
        for event in events:
            writer.write(event)
    finally:
        writer.close()


def read(path: Path) -> History:
    """Read a history file of any supported format. Raises HistoryError or OSError."""
    with path.open("rb") as file:
        return _parsed(file)


def parse(content: bytes) -> History:
    """Recognise the format and read the history. A blank file is an empty history. Raises HistoryError."""
    return _parsed(io.BytesIO(content))


def _parsed(file: BinaryIO) -> History:
    try:
        text = _text_of(file)
    except NoText as error:
        raise HistoryError(str(error)) from error
    if not text or text.isspace():
        return History("empty", None, ())
    try:
        found = _recognised(text)
        if found is None and COMMENT.search(text):  # Comments are emptied, not removed, to keep the line numbers.
            found = _recognised(COMMENT.sub("", text))
    except RecursionError:  # The only recursion in the readers is over nested values, so the cause is certain.
        raise HistoryError(limits.TOO_DEEP) from None
    if found is None:
        raise HistoryError(UNKNOWN)
    return found


def _recognised(text: str) -> History | None:
    if JSON_START.match(text):
        # A JSON token never spans lines, so tokens need checking only if some line is too long.
        if limits.long_line(text, limits.TOKEN_CHARACTERS_MAX) is not None:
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
        if not history.events:  # The log may record operations in a form that is not known here.
            raise HistoryError("no line of this log describes an operation, so there is nothing to judge")
        return history
    table = tables.rows(text)
    return None if table is None else _foreign("CSV", table, _as_json)


def _as_json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False)


def _foreign(name: str, found: Sequence[jepsen.Row], written: Callable[[Any], str] = edn.written) -> History:
    if records := porcupine.rows(found):
        name = "Porcupine's records"
        found = records
    rows = intervals.unfolded(found)
    parsed = jepsen.events(rows.rows, written, closed=rows.closed)
    events = jepsen.without_versions(parsed.events)
    versions = "" if events is parsed.events else " without its versions"
    ordered = Ordered(
        events, parsed.sorted and not rows.closed, jepsen.without_versions(parsed.loose), parsed.processes
    )
    return replace(_history(name, None, ordered, versions), beginnings=rows.beginnings, sessions=rows.sessions)


def _history(name: str, header: Header | None, ordered: Ordered, done: str = "") -> History:
    order = " in the order of its times" if ordered.sorted else ""
    return History(f"{name}{order}{done}", header, ordered.events, ordered.loose, ordered.processes)


def _text_of(file: BinaryIO) -> str:
    """Read and decode a file. Raises NoText or HistoryError.

    The content is checked whenever its size has doubled, so that an enormous or endless line cannot fill the memory.
    """
    content = io.BytesIO()
    check_at_bytes = limits.LINE_CHARACTERS_MAX
    for block in _blocks(file):
        content.write(block)
        if content.tell() > check_at_bytes:
            _check_beginning(decoded(content.getvalue()))
            check_at_bytes = 2 * content.tell()
    return decoded(content.getvalue())


def _check_beginning(text: str) -> None:
    """Raise HistoryError if a file that begins with this text exceeds a limit, however it continues."""
    if not JSON_START.match(text) and not EDN_START.match(text):
        limits.refuse_long_lines(text)
    elif limits.long_line(text, limits.LINE_CHARACTERS_MAX) is not None:
        limits.refuse_long_tokens(text)


def _blocks(file: BinaryIO) -> Iterator[bytes]:
    """Yield the file's content, decompressed if it is gzip. A truncated file is decompressed as far as it goes."""
    block = file.read(BLOCK_BYTES)
    gzip = zlib.decompressobj(wbits=31) if block.startswith(GZIP) else None
    try:
        while block:
            yield block if gzip is None else gzip.decompress(block)
            if gzip is not None and gzip.eof:
                return
            block = file.read(BLOCK_BYTES)
    except zlib.error as error:
        raise HistoryError(f"this looks like gzip but cannot be decompressed: {error}") from error


def _own(text: str) -> History:
    limits.refuse_long_lines(text)
    start = lines.end_of_line(text, text.index("{"))
    header = next(iter(lines.records(HEADERS, text, 0, start)), None)
    if header is None or header.format != FORMAT or not 1 <= header.version <= VERSION:
        header = header or Header()
        raise HistoryError(
            f"this is a {header.format} of version {header.version}; this program reads {FORMAT} up to version "
            f"{VERSION}: use a newer dkv-harness"
        )
    events = lines.Events(text, start)
    ordered = Ordered(events)
    if not events.in_order:
        kept = list(events)
        ordered = times.ordered(kept, [event.time_s for event in kept])
    return _history(f"{FORMAT} {header.version}", header, ordered)
