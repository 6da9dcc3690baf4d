"""Extracts the nodes' log lines around one moment of a run, each with its time on the run's clock.

During a run, the testbed polls the sizes of the logs (``LogSizes``). So each line is known to have been written between
two polls. If the line's own timestamp lies between them, it is used. Otherwise the node's clock may be wrong, and the
line gets the time of the later poll.

A Maelstrom node has a second log, with the *messages* that it sends and receives.

Invariants: the lines of one file keep their order, and an excerpt has a bounded size however much was logged.
"""

import bisect
import itertools
import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from dkv_harness.history.records import LOG_NAMES, MESSAGES, LogSizes
from dkv_harness.runtime.masking import masked
from dkv_harness.runtime.terminal import shortened

LOG_BYTES_MAX = 500_000
MESSAGE_BYTES_MAX = 500_000
"""The most bytes that the log lines (LOG_BYTES_MAX) and the messages (MESSAGE_BYTES_MAX) of all nodes add to the page.

The page then still fits in an e-mail.
"""
ROW_BYTES = 24
"""The bytes that a line takes in the page in addition to its text."""
AFTER_SHARE = 0.25
"""The fraction of a log excerpt's bytes that is reserved for the lines after the violation.

It is small, because the cause of a violation lies before it.
"""
READ_BYTES_MAX = 4 << 20
"""The maximum number of bytes read from one log file before the moment of interest, and again after it.

Far fewer bytes end up in the report, because long lines are truncated.
"""
LINE_CHARS_MAX = 2000
"""Longer log lines are cut. A traceback in one line of JSON has about this length."""
MESSAGE_CHARS_MAX = 400
BUFFERED_S = 0.1
"""How long a logger may buffer a line before it writes it."""
CRASH_OFFSETS = "log_bytes_at_crash"
"""A key in a check's ``detail`` dict. Its value maps each log file to its size when its node first crashed.

The files are named as in ``LogSizes``.
"""

Read = Callable[[str, int, int], bytes]
"""A function that returns a file's bytes between two offsets, or fewer if the file is shorter."""

_FILE = re.compile(rf"\w+/({'|'.join(map(re.escape, LOG_NAMES))})")
_STAMP = re.compile(r"\d\d:\d\d:(\d\d[.,]\d{3,9})")
"""Matches a timestamp. Only the seconds within the minute are used, which are the same in every time zone."""
_STAMP_CHARS = 80
_COLOUR = re.compile(r"\x1b\[[0-9;]*m")
_LEADING = ("level", "event", "msg", "message")
_TIMES = ("ts", "time", "timestamp")


@dataclass(frozen=True, slots=True)
class Line:
    """A line of a node's log, or a message that the node sent or received. ``text`` may have line breaks."""

    time_s: float
    node: str
    text: str
    is_message: bool = False
    is_after_crash: bool = False


@dataclass(frozen=True, slots=True)
class Excerpt:
    """The log lines that a report shows, in time order. ``gaps`` has a sentence for each file that is incomplete."""

    lines: tuple[Line, ...] = ()
    gaps: tuple[str, ...] = ()


def excerpt(
    polls: Sequence[LogSizes], moment_s: float, read: Read, crashes: Mapping[str, int] | None = None
) -> Excerpt:
    """Select the log lines for a report: all if they fit the size limit, and otherwise those nearest to ``moment_s``.

    Each file gets an equal part of the limit, and the space that small files leave goes to the large ones. ``crashes``
    maps a file to its size when its node crashed. For such a file, the lines nearest to that offset are selected
    instead.
    """
    growths: dict[str, list[LogSizes]] = {}
    for poll in polls:
        for name in filter(_FILE.fullmatch, poll.sizes):
            if name in growths and poll.sizes[name] < growths[name][-1].sizes[name]:
                del growths[name]  # The file has shrunk, so it was started anew.
            growths.setdefault(name, []).append(poll)
    files = [_File(name, its, read, (crashes or {}).get(name)) for name, its in growths.items()]
    files.sort(key=lambda file: file.sizes[-1])
    lines = list[Line]()
    gaps = list[str]()
    for is_message, left in ((False, LOG_BYTES_MAX), (True, MESSAGE_BYTES_MAX)):
        alike = [file for file in files if file.has_messages is is_message]
        for done, file in enumerate(alike):
            kept, gap = file.around(moment_s, left // (len(alike) - done))
            left -= sum(map(_cost, kept))
            lines += kept
            gaps += [gap] if gap else []
    return Excerpt(tuple(sorted(lines, key=lambda line: line.time_s)), tuple(sorted(gaps)))


class _File:
    """One log file, together with the polls of its size that found it had grown."""

    def __init__(self, name: str, polls: Sequence[LogSizes], read: Read, crash: int | None) -> None:
        self._name = name
        self._polls = polls
        self._read = read
        self._crash = crash
        self._node, _, kind = name.partition("/")
        self.has_messages = kind == MESSAGES
        self.sizes = [poll.sizes[name] for poll in polls]

    def around(self, moment_s: float, bytes_max: int) -> tuple[list[Line], str]:
        """Return the lines around the moment that fit in ``bytes_max``, and a sentence if some are left out."""
        earlier = bisect.bisect_right(self._polls, moment_s, key=lambda poll: poll.time_s)
        middle = min(self._crash or self.sizes[-1], self.sizes[earlier - 1] if earlier else 0)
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
        """Decode a line and give it a time. ``end`` is the file offset just after its last character."""
        poll = self._polls[bisect.bisect_left(self.sizes, end)]
        text = masked(_COLOUR.sub("", raw.decode(errors="backslashreplace")).rstrip())
        time_s = _time_s(text, poll)
        if self.has_messages:
            return Line(time_s, self._node, shortened(text.partition(" ")[2], MESSAGE_CHARS_MAX), True)
        text = shortened(readable(text, self._node), LINE_CHARS_MAX)
        return Line(time_s, self._node, text, is_after_crash=self._crash is not None and end > self._crash)


def _time_s(text: str, poll: LogSizes) -> float:
    if stamp := _STAMP.search(text, 0, _STAMP_CHARS):
        age_s = (poll.wall_s - float(stamp[1].replace(",", "."))) % 60
        if age_s <= poll.waited_s + BUFFERED_S:
            return poll.time_s - age_s
    return poll.time_s


def _in_order(newest_first: Iterable[Line]) -> Iterator[Line]:
    """Yield the lines of one log file, newest first, with their times corrected to match their order in the file.

    If a line's time is later than that of the line after it, it gets that line's time.
    """
    return itertools.accumulate(newest_first, lambda later, line: replace(line, time_s=min(line.time_s, later.time_s)))


def _cost(line: Line) -> int:
    """Return the number of bytes that the line takes in the HTML page, where each ``<`` is escaped to six bytes."""
    return ROW_BYTES + len(json.dumps(line.text)) + 5 * line.text.count("<")


def _fitting(lines: Iterable[Line], bytes_max: int) -> list[Line]:
    kept = []
    for line in lines:
        if (bytes_max := bytes_max - _cost(line)) < 0:
            break
        kept.append(line)
    return kept


def readable(text: str, node: str) -> str:
    """Format a JSON log line as ``level event name=value …``, leaving out its time and the name of its own ``node``.

    Any other line is returned unchanged.
    """
    try:
        fields = json.loads(text) if text.startswith("{") else {}
    except ValueError, RecursionError:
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
