"""Prints the changes of ``dkv history show`` and ``undo``: a heading for each request, and a line for each key."""

import shutil
from base64 import b64encode
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import groupby
from operator import attrgetter
from typing import Final

from msgspec.structs import replace
lazy from rich.cells import cell_len, set_cell_size

from dkv.cli.commands import PIPE_WIDTH, is_terminal, print_line, visible
from dkv.client.requests.changes import begins_with
from dkv.client.undo import Undo, UndoneChange
from dkv.notation import counted, local_text
from dkv.protocol.changes import Change, ChangedValue

REQUESTS_SHOWN: Final = 20
KEYS_SHOWN: Final = 10
"""How many requests a terminal shows by default, and how many keys of each, so that the newest stay in view."""

PART_WIDTH_MIN: Final = 12
"""The least width of a key or a value. In a narrower terminal, lines wrap."""

CONTEXT_CHARS: Final = 8
"""If a long value is shown from its first difference on, this many equal characters precede that."""

_INDENT: Final = "  "
_ARROW: Final = " -> "
_CUT: Final = "..."
_EXCERPT_LENGTH: Final = PIPE_WIDTH // 2 - 2 * len(_CUT)
_VALUES_WIDTH_MIN: Final = 2 * (len(_INDENT) + PART_WIDTH_MIN) + len(_ARROW)


def print_changes(changes: Sequence[Change], total: int, limit: int | None, *, is_short: bool) -> None:
    for line in lines_of(changes, total, line_width(), is_short=is_short, limit=limit):
        print_line(line)


def print_undo(undo: Undo) -> None:
    """Print the request that is undone, and what each key holds and gets back."""
    width = line_width()
    key_width = _key_width(undo.changes, width)
    print_line(_fitted(f"undo of {local_text(undo.time)}  {visible(undo.author)}", width))
    for change in undo.changes:
        print_line(_line(change, key_width, width))


def line_width() -> int:
    return shutil.get_terminal_size().columns if is_terminal() else PIPE_WIDTH


def requests_of(changes: Sequence[Change]) -> list[list[Change]]:
    return [list(same) for _, same in groupby(changes, attrgetter("time", "author"))]


def lines_of(
    changes: Sequence[Change], total: int, width: int, *, is_short: bool, limit: int | None = None
) -> Iterator[str]:
    """List ``changes``, which are whole requests and the newest of ``total``: a screenful, or the first ``limit``."""
    shown = requests_of(changes[:limit])
    if is_short:
        shown = [request[:KEYS_SHOWN] for request in shown[:REQUESTS_SHOWN]]
    requests = requests_of(changes)[: len(shown)]
    key_width = _key_width([change for request in shown for change in request], width)
    for request, listed in zip(requests, shown, strict=True):
        yield _fitted(_heading(request), width)
        for change in listed:
            yield _line(change, key_width, width)
        if len(listed) < len(request):
            yield f"{_INDENT}and {counted(len(request) - len(listed), 'more key')}"
    if (older := total - sum(map(len, requests))) > 0:
        yield f"and {counted(older, 'older change')}: use --limit {total} to see all"


def _key_width(changes: Sequence[Change | UndoneChange], width: int) -> int:
    longest = max((_width(visible(change.key)) for change in changes), default=0)
    return min(longest, max(PART_WIDTH_MIN, min(width // 2, width - _VALUES_WIDTH_MIN)))


def _heading(request: list[Change]) -> str:
    first = request[0]
    heading = f"{local_text(first.time)}  {visible(first.author)}"
    if len(request) == 1:
        return heading
    verb = "deleted" if all(change.kind == "delete" for change in request) else "changed"
    return f"{heading}  {verb} {counted(len({change.key for change in request}), 'key')}"


def _line(change: Change | UndoneChange, key_width: int, width: int) -> str:
    key = _fitted_from_end(visible(change.key), key_width)
    start = f"{_INDENT}{key}{' ' * (key_width - _width(key))}  "
    room = max(2 * PART_WIDTH_MIN, width - _width(start) - len(_ARROW))
    change = narrowed(change)
    old_text = _text(change.old)
    new_text = _text(change.new)
    old = _shown(change.old, old_text, "(none)")
    new = _shown(change.new, new_text, "(deleted)")
    if hides_difference(change):
        new = "(too long to compare)"
    elif _width(old) + _width(new) > room and (skipped := _skipped(old_text, new_text)):
        old = _shown(change.old, _CUT + old_text[skipped:], "")
        new = _shown(change.new, _CUT + new_text[skipped:], "")
    old = _fitted(old, max(room // 2, room - _width(new)))
    return f"{start}{old}{_ARROW}{_fitted(new, room - _width(old))}"


def hides_difference(change: Change | UndoneChange) -> bool:
    """Whether only the beginning of the new value is known, and the old value begins with the same."""
    old = change.old
    new = change.new
    return old is not None and new is not None and new.truncated and begins_with(old, new)


def narrowed[C: Change | UndoneChange](change: C) -> C:
    """Reduce values that no line could hold to the part from their first difference on."""
    old = "" if change.old is None else change.old.value
    new = "" if change.new is None else change.new.value
    if len(old) + len(new) <= PIPE_WIDTH or hides_difference(change):
        return change
    start = _skipped(old, new)
    return replace(change, old=_excerpt(change.old, start), new=_excerpt(change.new, start))


def _excerpt(content: ChangedValue | None, start: int) -> ChangedValue | None:
    if content is None:
        return None
    value = content.value
    end = start + _EXCERPT_LENGTH
    before = _CUT if start else ""
    after = _CUT if end < len(value) else ""
    if isinstance(value, str):
        return replace(content, val=before + value[start:end] + after)
    return replace(content, val=b64encode(before.encode() + value[start:end] + after.encode()).decode())


def _skipped(old: str | bytes, new: str | bytes) -> int:
    """How much of the beginning to leave out, so that the first difference is in view."""
    if old == new:
        return 0
    equal = bisect_left(range(min(len(old), len(new))), True, key=lambda last: old[: last + 1] != new[: last + 1])
    skipped = equal - CONTEXT_CHARS
    return skipped if skipped > len(_CUT) else 0


def _text(content: ChangedValue | None) -> str:
    """The value's text. Only as much as a pipe gets is decoded."""
    value = "" if content is None else content.value[:PIPE_WIDTH]
    return value if isinstance(value, str) else value.decode(errors="backslashreplace")


def _shown(content: ChangedValue | None, text: str, absent: str) -> str:
    """A value in quotes, so that it cannot be mistaken for the word for an absent one."""
    if content is None:
        return absent
    kind = "" if content.type is None else "b"
    ttl = "" if content.ttl is None else f" (ttl {content.ttl:g}s)"
    return f'{kind}"{visible(text)}{_CUT if content.truncated else ""}"{ttl}'


def _width(text: str) -> int:
    if text.isascii():
        return len(text)
    return cell_len(text)


def _fitted(text: str, width: int) -> str:
    """Cut the end of a text that takes more than ``width`` columns."""
    if _width(text) <= width:
        return text
    return set_cell_size(text, width - len(_CUT)) + _CUT


def _fitted_from_end(key: str, width: int) -> str:
    """Cut the beginning of a long key, because the keys of one prefix differ at their ends."""
    return _fitted(key[::-1], width)[::-1]
