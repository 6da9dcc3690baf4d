"""Prints the difference of ``dkv import --replace``: all of it in a dry run, and its keys in a real run."""

from collections.abc import Iterator
from typing import Any

from dkv.cli.commands import complain, json_value, print_json, print_line, visible, write_bytes
from dkv.cli.difference import Change, Content, Difference


def summary(difference: Difference) -> str:
    return ", ".join(f"{count} {what}" for what, count in difference.counts.items())


def name_written_keys(difference: Difference) -> None:
    """Name the existing keys that were written, on standard error. Values are left out, since they may be secret."""
    for change in difference.changes:
        if change.new is None:
            complain(f"deleted {_escaped(change.key)}")
        elif change.is_renewal:
            complain(f"renewed {_escaped(change.key)}")
        elif change.old is not None:
            complain(f"changed {_escaped(change.key)}")


def print_difference(difference: Difference, *, as_json: bool) -> None:
    """Print what is stored after "-" and what the file has after "+", as ``diff`` does."""
    if as_json:
        print_json({**difference.counts, "changes": [_change_document(change) for change in difference.changes]})
        return
    for change in difference.changes:
        for sign, content in (("-", change.old), ("+", change.new)):
            if content is not None:
                line = "\t".join([f"{sign} {_escaped(change.key)}", *_content_fields(content)])
                write_bytes(f"{line}\n".encode())
    print_line(f"dry run: {summary(difference)}")


def _escaped(text: str | bytes) -> str:
    """Escape control characters, and double each backslash so that it cannot be mistaken for such an escape."""
    if isinstance(text, bytes):
        return visible(text.replace(b"\\", b"\\\\").decode(errors="backslashreplace"))
    return visible(text.replace("\\", "\\\\"))


def _content_fields(content: Content) -> Iterator[str]:
    yield _escaped(content.value)
    if isinstance(content.value, bytes):
        yield "(bytes)"
    if content.ttl_s is not None:
        yield f"(ttl {content.ttl_s:g}s)"


def _change_document(change: Change) -> dict[str, Any]:
    return {"key": change.key, "old": _content_document(change.old), "new": _content_document(change.new)}


def _content_document(content: Content | None) -> dict[str, Any] | None:
    if content is None:
        return None
    ttl = {} if content.ttl_s is None else {"ttl": content.ttl_s}
    return json_value(content.value) | ttl
