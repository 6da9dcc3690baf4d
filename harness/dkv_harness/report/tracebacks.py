"""Chooses the last lines of a log so that a long traceback does not crowd out what the node logged before it. Pure."""

from collections.abc import Sequence
from dataclasses import replace

from dkv_harness.report.logs import Line

INNERMOST_LAST = "Traceback (most recent call last)"
INNERMOST_FIRST = ("Fatal Python error", "panic:", "fatal error:", 'Exception in thread "')
"""The first words of the tracebacks that list the innermost frame first: those of Python's faulthandler, Go
and Java.
"""
CRASHED_THREAD = "Current thread "
"""The text by which Python's faulthandler marks the thread that crashed. Other threads may be listed before it."""
CHAINED = ("During handling of the above exception", "The above exception was the direct cause")


def last_lines(lines: Sequence[Line], count: int) -> list[Line]:
    """Return the last ``count`` lines of a log.

    If the log ends with a traceback, return the ``count`` lines before it, followed by up to ``count`` lines of its
    innermost frames.
    """
    start = _start_of_last_traceback(lines)
    traceback = [line for line in lines[start:] if line.text]
    ends_with_frames = any(line.text[0].isspace() for line in traceback[-count:])
    if not ends_with_frames:
        return [*lines[-count:]]
    return [*lines[:start][-count:], *_innermost(traceback, count)]


def _start_of_last_traceback(lines: Sequence[Line]) -> int:
    """Return the index of the first line of the last traceback, or ``len(lines)`` if there is none.

    A chain of exceptions counts as one traceback.
    """
    start = len(lines)
    previous = ""
    for place, line in enumerate(lines):
        if line.text.startswith((INNERMOST_LAST, *INNERMOST_FIRST)) and not previous.startswith(CHAINED):
            start = place
        previous = line.text or previous
    return start


def _innermost(traceback: list[Line], count: int) -> list[Line]:
    heading, *rest = traceback
    if heading.text.startswith(INNERMOST_LAST):
        start = max(0, len(rest) - count)
    else:
        start = next((place for place, line in enumerate(rest) if line.text.startswith(CRASHED_THREAD)), 0)
    end = start + count
    return [heading, *_left_out(rest[:start]), *rest[start:end], *_left_out(rest[end:])]


def _left_out(lines: list[Line]) -> list[Line]:
    if len(lines) < 2:
        return lines
    return [replace(lines[0], text=f"({len(lines):,} lines left out)")]
