"""The nodes' log lines around one moment of a run, each with its time on the run's clock.

A line gets the time at which the testbed first saw it (``LogSizes``). The time that the line itself names is more
exact, and is taken if it lies between that look and the one before, so a wrong clock cannot misplace a line.

Invariants: the lines of one file keep their order, and an excerpt has a bounded size however much was logged.
"""

from __future__ import annotations

import bisect
import itertools
import json
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace

from dkv_harness.history.records import LOG_NAMES, MESSAGES, LogSizes
from dkv_harness.terminal import shortened

LOG_BYTES_MAX, MESSAGE_BYTES_MAX = 500_000, 500_000
"""What all nodes' lines and messages may add to the page, which is then still small enough for a mail."""
ROW_BYTES = 24
"""What the page needs for a line beside its text."""
AFTER_SHARE = 0.25
"""Of a file's bytes, for what follows the moment. The cause lies before it."""
READ_BYTES_MAX = 4 << 20
"""Of one file, on each side of the moment. It is far more than is kept, since long lines are cut."""
LINE_CHARS_MAX = 2000
"""A traceback in one line of JSON has about so many."""
MESSAGE_CHARS_MAX = 400
BUFFERED_S = 0.1
"""How long a logger may keep a line before it writes it."""

Read = Callable[[str, int, int], bytes]
"""Gives a file's bytes from one offset to another, or fewer if the file lacks them."""

_FILE = re.compile(rf"\w+/({'|'.join(map(re.escape, LOG_NAMES))})")
_STAMP = re.compile(r"\d\d:\d\d:(\d\d[.,]\d{3,9})")
"""Only the seconds are used, which are the same in every time zone."""
_STAMP_CHARS = 80
_COLOUR = re.compile(r"\x1b\[[0-9;]*m")
_LEADING = ("level", "event", "msg", "message")
_TIMES = ("ts", "time", "timestamp")


@dataclass(frozen=True, slots=True)
class Line:
    """A line of a node's log, or a message that the node sent or got. ``text`` may have line breaks."""

    time_s: float
    node: str
    text: str
    is_message: bool = False


@dataclass(frozen=True, slots=True)
class Excerpt:
    """``lines`` are in the order of time. ``gaps`` has a sentence for each file of which something is left out."""

    lines: tuple[Line, ...] = ()
    gaps: tuple[str, ...] = ()


def excerpt(looks: Sequence[LogSizes], moment_s: float, read: Read) -> Excerpt:
    """All lines if they fit, and else those nearest to the moment. What small files do not need goes to large ones."""
    growths: dict[str, list[LogSizes]] = {}
    for look in looks:
        for name in filter(_FILE.fullmatch, look.sizes):
            if name in growths and look.sizes[name] < growths[name][-1].sizes[name]:
                del growths[name]  # The file was begun anew.
            growths.setdefault(name, []).append(look)
    files = sorted((_File(name, its, read) for name, its in growths.items()), key=lambda file: file.sizes[-1])
    lines, gaps = list[Line](), list[str]()
    for is_message, left in ((False, LOG_BYTES_MAX), (True, MESSAGE_BYTES_MAX)):
        alike = [file for file in files if file.has_messages is is_message]
        for done, file in enumerate(alike):
            kept, gap = file.around(moment_s, left // (len(alike) - done))
            left -= sum(map(_cost, kept))
            lines += kept
            gaps += [gap] if gap else []
    return Excerpt(tuple(sorted(lines, key=lambda line: line.time_s)), tuple(sorted(gaps)))


class _File:
    """One log, with the looks at which it had grown."""

    def __init__(self, name: str, looks: Sequence[LogSizes], read: Read) -> None:
        self._name, self._looks, self._read = name, looks, read
        self._node, _, kind = name.partition("/")
        self.has_messages = kind == MESSAGES
        self.sizes = [look.sizes[name] for look in looks]

    def around(self, moment_s: float, bytes_max: int) -> tuple[list[Line], str]:
        """The lines that fit, and a sentence if these are not all."""
        earlier = bisect.bisect_right(self._looks, moment_s, key=lambda look: look.time_s)
        middle = self.sizes[earlier - 1] if earlier else 0
        start, end = max(0, middle - READ_BYTES_MAX), min(self.sizes[-1], middle + READ_BYTES_MAX)
        data = self._read(self._name, start, end) if start < end else b""
        raw = [(start + found.end(), found[0]) for found in re.finditer(rb"[^\n]+", data) if found[0].strip()]
        split = bisect.bisect_right(raw, middle, key=lambda one: one[0])
        before = _fitting(itertools.starmap(self._line, reversed(raw[:split])), bytes_max)
        room = max(int(bytes_max * AFTER_SHARE), bytes_max - sum(map(_cost, before)))
        after = _fitting(itertools.starmap(self._line, raw[split:]), room)
        before = _fitting(before, bytes_max - sum(map(_cost, after)))
        kept = [*_in_order([*reversed(after), *before])][::-1]
        if len(kept) == len(raw) and len(data) == self.sizes[-1]:
            return kept, ""
        shown = f"only from {kept[0].time_s:.2f} s to {kept[-1].time_s:.2f} s" if kept else "nothing"
        return kept, f"{self._name}: {shown}" if data else f"{self._name}: deleted"

    def _line(self, end: int, raw: bytes) -> Line:
        """``end`` is the offset behind the line's last character."""
        look = self._looks[bisect.bisect_left(self.sizes, end)]
        text = _COLOUR.sub("", raw.decode(errors="backslashreplace")).rstrip()
        time_s = _time_s(text, look)
        if self.has_messages:
            return Line(time_s, self._node, shortened(text.partition(" ")[2], MESSAGE_CHARS_MAX), True)
        return Line(time_s, self._node, shortened(readable(text, self._node), LINE_CHARS_MAX))


def _time_s(text: str, look: LogSizes) -> float:
    if stamp := _STAMP.search(text, 0, _STAMP_CHARS):
        age_s = (look.wall_s - float(stamp[1].replace(",", "."))) % 60
        if age_s <= look.waited_s + BUFFERED_S:
            return look.time_s - age_s
    return look.time_s


def _in_order(newest_first: Iterable[Line]) -> Iterator[Line]:
    """No line was written later than the one that follows it in its file."""
    return itertools.accumulate(newest_first, lambda later, line: replace(line, time_s=min(line.time_s, later.time_s)))


def _cost(line: Line) -> int:
    """Bytes in the page, which writes ``<`` as six."""
    return ROW_BYTES + len(json.dumps(line.text)) + 5 * line.text.count("<")


def _fitting(lines: Iterable[Line], bytes_max: int) -> list[Line]:
    kept = []
    for line in lines:
        if (bytes_max := bytes_max - _cost(line)) < 0:
            break
        kept.append(line)
    return kept


def readable(text: str, node: str) -> str:
    """A line of JSON as ``level event name=value …``, without its time and its own node. Any other line as it is."""
    try:
        fields = json.loads(text) if text.startswith("{") else {}
    except (ValueError, RecursionError):
        return text
    words = [fields.pop(name) for name in _LEADING if isinstance(fields.get(name), str)]
    if not words:
        return text
    for name, value in fields.items():
        if name not in _TIMES and (name, value) != ("node", node):
            is_plain = isinstance(value, str) and ("\n" in value or re.fullmatch(r"\S+", value))
            words.append(
                f"{name}={value if is_plain else json.dumps(value, ensure_ascii=False, separators=(',', ':'))}"
            )
    return " ".join(words)
