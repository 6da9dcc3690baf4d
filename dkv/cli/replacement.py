"""The steps of ``dkv import --replace``: read the whole file, compare it with the cluster, and write the difference.

Invariant: the difference is one transaction, so every error leaves all of it written or none of it. The only later
write adds the keys that expired before the transaction could renew them.

The transaction compares no revisions. So a key that another program writes after the scan keeps that value, unless it
is part of the difference. Other runs for the same prefix are kept out by a lock (``replacement_lock``).
"""

import shlex
from codecs import BOM_UTF8
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

from msgspec.structs import replace

from dkv.cli.commands import TIMEOUT_S, complain
from dkv.cli.difference import Content, Difference, common_prefix, difference_of, folder_of
from dkv.cli.exporter import Exporter
from dkv.cli.import_files import LINE_BYTES_MAX, LINE_FORM, command_of, ends_incomplete_export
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
from dkv.client import tooling
from dkv.client.requests import calls
from dkv.client.sync import Client
from dkv.errors import BadRequest, CasMismatch, DkvError, Outcome, TooLarge, UnknownOutcome
from dkv.kv.commands import KEY_BYTES_MAX, VALUE_BYTES_MAX, VALUE_BYTES_MOST, utf8_bytes
from dkv.notation import quoted
from dkv.runtime.daemon_thread import in_thread

_UNCHANGED: Final = "Nothing was changed."
_ALL_OR_NONE: Final = "All of the difference is written or none of it, perhaps later; run the command again."
_MAY_LACK_EXPIRED: Final = (
    "The difference is written, but a key that expired during the run may be missing; run the command again."
)


class Comparison(NamedTuple):
    """A ``difference``, and the ``token`` of the snapshot from which it was computed."""

    difference: Difference
    token: str


def read_contents(lines: Iterable[bytes], prefix: str) -> dict[str, Content]:
    """Return what each key of the file is to hold. Raises ``BadRequest``.

    The last line of a key wins, with a warning if its value differs from that of an earlier line.
    """
    contents: dict[str, Content] = {}
    numbers: dict[str, int] = {}
    for number, marked in enumerate(lines, 1):
        raw = marked.removeprefix(BOM_UTF8)  # On any line, since files may have been concatenated.
        if not raw.strip():
            continue
        if ends_incomplete_export(raw):
            raise BadRequest(f"Line {number} says that the export was incomplete. {_UNCHANGED} Repeat the export.")
        try:
            key, content = _parse(raw)
        except ValueError as error:
            raise BadRequest(
                f"Line {number} is not a valid line of an export: {error}. {LINE_FORM} {_UNCHANGED}"
            ) from None
        if not key.startswith(prefix):
            raise BadRequest(
                f"Line {number} has the key {quoted(key)}, which does not begin with {quoted(prefix)}. {_UNCHANGED} "
                "Correct the prefix, or remove the line."
            )
        if key in contents and contents[key].value != content.value:
            complain(
                f"warning: lines {numbers[key]} and {number} have different values for the key {key!r}. "
                "The later line wins; remove one of them."
            )
        contents[key] = content
        numbers[key] = number
    if not contents:
        raise BadRequest(
            f"The file has no keys to write, as after a failed export. {_UNCHANGED} "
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


def compare(
    client: Client, prefix: str, wanted: Mapping[str, Content], skipped: Collection[str], *, allows_slow_link: bool
) -> Comparison:
    """Compare one snapshot of the keys under ``prefix`` with ``wanted``."""
    exporter = Exporter(client, allows_slow_link=allows_slow_link)
    with _saying_what_is_written():
        difference = difference_of(exporter.scan(prefix), wanted, skipped)
    return Comparison(difference, exporter.token)


def is_proven_unchanged(client: Client, prefix: str, token: str) -> bool:
    """Whether a watch of ``prefix`` gets from ``token`` to the present without an event. Any failure gives False.

    A renewal causes no event. But another run renews only keys with a TTL, which are in every difference anyway.
    """
    try:
        return not tooling.has_events(client, prefix, token, _present_token(client, prefix), TIMEOUT_S)
    except DkvError:
        return False


def _present_token(client: Client, prefix: str) -> str:
    """Return a position after all writes under ``prefix``. Only a snapshot waits for all open transactions there."""
    keys = client.keys(prefix, snapshot=True, page_size=1)
    next(keys, None)
    return keys.token or ""


def check_neighbours(difference: Difference, prefix: str, wanted: Mapping[str, Content]) -> None:
    """Raise ``BadRequest`` if all keys of the file are in one folder, such as shop/, and another key would be deleted.

    The prefix then probably lacks its last character, and so also matches the keys of others, such as shop-staging/.
    """
    folder = folder_of(prefix, wanted)
    for change in difference.changes:
        if change.key != prefix and not change.key.startswith(folder):
            raise BadRequest(
                f"All keys of the file begin with {folder!r}, but the prefix {prefix!r} would also delete "
                f"{change.key!r}. {_UNCHANGED} Use --replace {shlex.quote(folder)}. If the keys outside that prefix "
                "are to go too, delete them with dkv delete."
            )


def check_values(client: Client, difference: Difference) -> None:
    """Raise ``TooLarge`` if the cluster would refuse a value. A dry run needs this, since it sends no value."""
    for change in difference.changes:
        size_bytes = 0 if change.new is None else utf8_bytes(change.new.value)
        if size_bytes <= VALUE_BYTES_MAX:
            continue
        with _saying_what_is_written():
            limit = client.status().get("value_bytes_max", VALUE_BYTES_MOST)
        if size_bytes > limit:
            raise TooLarge(
                f"The value of {change.key!r} has {size_bytes:,} bytes; the limit is {limit:,} bytes. {_UNCHANGED} "
                "Shorten the value, or split it among several keys."
            )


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
    call = calls.sets_in_txn([change.command for change in difference.changes], tooling.session_of(client).fresh_id())
    try:
        with _saying_what_is_written():
            if difference.size_bytes <= SMALL_BATCH_BYTES:
                run_while_busy(client, call)
            else:
                check_timeout_s = CHECK_TIMEOUT_S if allows_slow_link else tooling.session_of(client).timeout_s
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


def add_expired(client: Client, difference: Difference, *, allows_slow_link: bool) -> None:
    """Add the keys that the written difference could not renew, because they had expired since the scan.

    A transaction of more than 128 commands has no replies that would tell which keys those are. So the keys are listed.
    """
    missing = {change.key: change.new for change in difference.changes if change.new and change.is_renewal}
    if not missing:
        return
    try:
        for key in Exporter(client, allows_slow_link=allows_slow_link).keys(common_prefix(missing)):
            missing.pop(key, None)
        for key, content in missing.items():
            with suppress(CasMismatch):  # Its owner has set it again, and needs to keep that revision.
                client.set(key, content.value, ttl=content.ttl_s, cas=0)
    except DkvError as error:
        raise UnknownOutcome(f"{error.message} {_MAY_LACK_EXPIRED}") from None
    except KeyboardInterrupt:
        raise UnknownOutcome(f"Interrupted. {_MAY_LACK_EXPIRED}") from None


@contextmanager
def _saying_what_is_written() -> Iterator[None]:
    try:
        yield
    except DkvError as error:
        error.message = f"{error.message} {_ALL_OR_NONE if error.outcome is Outcome.UNKNOWN else _UNCHANGED}"
        raise
