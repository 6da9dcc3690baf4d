"""The steps of ``dkv import --replace``: read the whole file, compare it with the cluster, and write the difference.

Invariant: the only write is one transaction, so every error leaves all of the difference written or none of it.

The transaction compares no revisions. So a key that someone else writes after the scan keeps that value, unless it is
part of the difference.
"""

from __future__ import annotations

import shlex
from codecs import BOM_UTF8
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import islice
from typing import BinaryIO, Final

from msgspec.structs import replace

from dkv.cli.difference import Content, Difference, difference_of
from dkv.cli.exporter import Exporter
from dkv.cli.import_files import LINE_BYTES_MAX, command_of, foreign_format, lines_of
from dkv.cli.importer import (
    BATCH_BYTES_MAX,
    BATCH_LINES_MAX,
    HEDGE_S_MIN,
    SLOWEST_BYTES_PER_S,
    SMALL_BATCH_BYTES,
    Answers,
    find_leader,
    run_while_busy,
)
from dkv.cli.slow_requests import CHECK_TIMEOUT_S, SLOW_TIMEOUT_S, wait_while_alive
from dkv.client.requests import calls
from dkv.client.sync import Client
from dkv.errors import BadRequest, DkvError, Outcome, TooLarge, UnknownOutcome
from dkv.kv.commands import KEY_BYTES_MAX
from dkv.notation import quoted
from dkv.runtime.daemon_thread import in_thread

SAMPLE_LINES: Final = 100
"""How many further lines are searched for signs of another format, if the first line is invalid."""

_UNCHANGED: Final = "Nothing was changed."
_ALL_OR_NONE: Final = "All of the difference is written or none of it, perhaps later; run the command again."


def read_contents(file: BinaryIO, prefix: str) -> dict[str, Content]:
    """Return what each key of the file is to hold. The last line of a key wins. Raises ``BadRequest``."""
    contents: dict[str, Content] = {}
    lines = lines_of(file)
    for number, marked in enumerate(lines, 1):
        raw = marked.removeprefix(BOM_UTF8)  # On any line, since files may have been concatenated.
        if not raw.strip():
            continue
        try:
            key, content = _parse(raw)
        except ValueError as error:
            if not contents and (what := foreign_format(b"".join([raw, *islice(lines, SAMPLE_LINES)]))):
                what = what.replace("dkv import", f"dkv import --replace {shlex.quote(prefix)}")
                raise BadRequest(f"{_UNCHANGED} The file is not an export of dkv, but {what}") from None
            raise BadRequest(f"Line {number} is not a valid line of an export: {error}. {_UNCHANGED}") from None
        if not key.startswith(prefix):
            raise BadRequest(
                f"Line {number} has the key {quoted(key)}, which does not begin with {quoted(prefix)}. {_UNCHANGED} "
                "Correct the prefix, or remove the line."
            )
        contents[key] = content
    if not contents:
        raise BadRequest(
            f"The file has no keys, as after a failed export. {_UNCHANGED} "
            f"To delete all keys that begin with {quoted(prefix)}, use dkv delete --prefix."
        )
    return contents


def _parse(raw: bytes) -> tuple[str, Content]:
    if len(raw) > LINE_BYTES_MAX:
        raise ValueError("it is too long for any value")
    command = command_of(raw)
    if len(command["key"].encode()) > KEY_BYTES_MAX:
        raise ValueError(f"its key has more than {KEY_BYTES_MAX} bytes")
    return command["key"], Content.of(command)


def find_difference(
    client: Client, prefix: str, wanted: Mapping[str, Content], *, allows_slow_link: bool
) -> Difference:
    """Compare one snapshot of the keys under ``prefix`` with ``wanted``."""
    with _saying_what_is_written():
        return difference_of(Exporter(client, allows_slow_link=allows_slow_link).scan(prefix), wanted)


def check_size(difference: Difference) -> None:
    """Raise ``TooLarge`` if the difference exceeds an atomic import. As there, a single key may have any valid size."""
    count = len(difference.changes)
    size_bytes = difference.size_bytes
    if count > BATCH_LINES_MAX or (count > 1 and size_bytes > BATCH_BYTES_MAX):
        raise TooLarge(
            f"The difference has {count:,} keys and {size_bytes:,} bytes, but one atomic write takes at most "
            f"{BATCH_LINES_MAX:,} keys and {BATCH_BYTES_MAX:,} bytes. {_UNCHANGED} Replace longer prefixes one by one, "
            "or first import the file without --replace; neither is atomic."
        )


def write_difference(client: Client, difference: Difference, *, allows_slow_link: bool) -> None:
    """Write the difference as one transaction. Unlike in a batch, no command of it can fail alone."""
    if not difference.changes:
        return
    call = calls.sets_in_txn([change.command for change in difference.changes], client._session.fresh_id())
    try:
        with _saying_what_is_written():
            if difference.size_bytes <= SMALL_BATCH_BYTES:
                run_while_busy(client, call)
            else:
                check_timeout_s = CHECK_TIMEOUT_S if allows_slow_link else client._session.timeout_s
                _write_slowly(client, call, difference.changes[0].key, check_timeout_s)
    except KeyboardInterrupt:
        raise UnknownOutcome(f"Interrupted. {_ALL_OR_NONE}") from None


def _write_slowly(client: Client, call: calls.Call[Answers], first_key: str, check_timeout_s: float) -> None:
    """Give a large write a long timeout, for as long as the cluster answers other requests (``slow_requests``)."""
    find_leader(client, first_key)
    hedge_s = max(HEDGE_S_MIN, len(call.request.body) / SLOWEST_BYTES_PER_S)
    slow_call = replace(call, backoff_s_max=CHECK_TIMEOUT_S, hedge_s=hedge_s)
    written = in_thread(lambda: run_while_busy(client, slow_call, max(SLOW_TIMEOUT_S, check_timeout_s)))
    try:
        wait_while_alive(client, written, is_at_leader=True, timeout_s=check_timeout_s)
    except DkvError as error:
        raise UnknownOutcome(error.message) from None
    written.result()


@contextmanager
def _saying_what_is_written() -> Iterator[None]:
    try:
        yield
    except DkvError as error:
        error.message = f"{error.message} {_ALL_OR_NONE if error.outcome is Outcome.UNKNOWN else _UNCHANGED}"
        raise
