"""Reads the recorded changes of kept keys, for ``dkv history show``, and for ``--at`` of ``get`` and ``export``."""

import shlex
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Final

import click

from dkv.cli.commands import complain
from dkv.cli.difference import SEPARATORS
from dkv.cli.parsing import RemembersOptions
from dkv.cli.past import Listed, Past, place_of, state_at
from dkv.client import tooling
from dkv.client.requests.changes import Listing
from dkv.client.requests.scans import Item
from dkv.client.session import Row
from dkv.client.sync import Client
from dkv.errors import BadRequest, Compacted, Forbidden
from dkv.notation import counted, keys_text, local_text, quoted, quoted_list
from dkv.protocol.changes import Change, ChangePage

NOTABLE_SHIFT: Final = timedelta(seconds=1)
"""A result that is this much earlier than requested is reported. Concurrent writes cause smaller differences."""

_ERASE_LINE: Final = "\r\x1b[K"


def read_listing(
    client: Client, listing: Listing, prepare: Callable[[ChangePage], ChangePage] | None = None
) -> ChangePage:
    """Read all pages through ``prepare``, and return the last. From the second on, a terminal shows the progress."""
    shows_progress = sys.stderr is not None and sys.stderr.isatty()
    pages = 0
    while listing.call is not None:
        if shows_progress and pages:
            click.echo(f"{_ERASE_LINE}{listing.total:,} changes read", err=True, nl=False)
        page = tooling.run_call(client, listing.call)
        listing.add(page if prepare is None else prepare(page))
        pages += 1
    if shows_progress and pages > 1:
        click.echo(_ERASE_LINE, err=True, nl=False)
    return page


def read_past(
    client: Client, prefix: str, at: datetime, scan: Callable[[str], Iterable[Item]], *, keeps_unknown: bool
) -> list[Item]:
    """Return the keys with ``prefix`` as they were just before ``at``. Raises ``Compacted``.

    ``scan`` reads a snapshot of the keys with a prefix. The module ``past`` explains the order of the reads.
    """
    past = _read_past(client, prefix, True, at, scan)
    if (past.unknown or past.unknown_prefixes) and not keeps_unknown:
        raise _unknown(past, "add --keep-unknown to export these keys as they are now")
    if tooling.is_sharded(client):
        complain(
            "The cluster is sharded, so the export has each key's order and whole batches. Only the nodes' clocks "
            "order separate writes to different groups."
        )
    _report(past, at)
    return past.items


def read_past_row(client: Client, key: str, at: datetime) -> Row | None:
    """Return the key as it was just before ``at``, or None if it had no value. Raises ``Compacted``."""

    def get(key: str) -> list[Item]:
        row = client.get_row(key, "linearizable", meta=True)
        return [] if row is None else [Item(key, row.value, row.revision, row.ttl)]

    past = _read_past(client, key, False, at, get)
    if past.unknown or past.unknown_prefixes:
        raise _unknown(past, "see dkv history show")
    _report(past, at)
    return next((Row(item.value, item.revision, ttl=item.ttl) for item in past.items), None)


def _read_past(client: Client, key: str, is_prefix: bool, at: datetime, read: Callable[[str], Iterable[Item]]) -> Past:
    first = _listed(client, key, is_prefix, at)
    snapshot = list(read(key))
    second = _listed(client, key, is_prefix, at)
    return state_at(at, datetime.now(UTC), first, snapshot, second, partial(_with_values, client, key, is_prefix))


def _with_values(client: Client, key: str, is_prefix: bool, changes: list[Change]) -> list[Change]:
    """Read the values of these changes, and keep no others. Raises ``Compacted``."""
    if not changes:
        return []
    places = set(map(place_of, changes))
    since = min(each.time for each in changes)
    listing = Listing(key, is_prefix, since, select=lambda each: place_of(each) in places)
    read_listing(client, listing)
    found = listing.newest_first()
    if lost := places - set(map(place_of, found)):
        keys = quoted_list(sorted(name for name, _, _ in lost))
        raise Compacted(f"Versions of {keys} were dropped or purged while they were read. Try again.")
    return found


def _listed(client: Client, key: str, is_prefix: bool, at: datetime) -> Listed:
    listing = Listing(key, is_prefix, has_values=False)
    last = read_listing(client, listing)
    _check_reach(key, is_prefix, at, last)
    return Listed(listing.newest_first(), last.purges)


def check_not_meant_as_prefix(client: Client, key: str, is_prefix: bool, *flags: str) -> None:
    """Raise ``BadRequest`` if an argument such as config/ or config/* has no versions, but has some as a prefix.

    ``flags`` are those that make the running command take a prefix.
    """
    prefix = key.removesuffix("*")
    if not prefix or not key.endswith("*" if is_prefix else ("*", *SEPARATORS)):
        return
    with suppress(Forbidden):  # The caller may read the key, but not the prefix.
        if not _has_versions(client, key, is_prefix) and _has_versions(client, prefix, True):
            reason = "* is no wildcard" if prefix != key else "it was taken as one key"
            command = corrected_command(prefix, *(() if is_prefix else flags))
            raise BadRequest(
                f"{quoted(key)} has no recorded change: {reason}. Nothing was done. For {keys_text(prefix, True)}, "
                f"run: {command}"
            )


def _has_versions(client: Client, key: str, is_prefix: bool) -> bool:
    listing = Listing(key, is_prefix, has_values=False)
    while listing.call is not None and not listing.total:
        listing.add(tooling.run_call(client, listing.call))
    return listing.total > 0


def corrected_command(argument: str, *flags: str) -> str:
    """Return the running command with another argument and more flags. Its class must be ``RemembersOptions``."""
    context = click.get_current_context()
    path = context.command_path.removeprefix(context.find_root().command_path)
    options = [*flags, *RemembersOptions.given_options()]
    words = [*options, "--", argument] if argument.startswith("-") else [argument, *options]
    return f"dkv{path} {shlex.join(words)}"


def how_to_keep(key: str, is_prefix: bool) -> str:
    """Return the message for a key or a prefix whose history is not kept."""
    name = key.rstrip("*")
    folder = name if is_prefix else name[: name.rfind("/") + 1] or name
    command = f"dkv history on {shlex.quote(folder) if folder else 'PREFIX'} --keep 30d"
    return f"The history of {quoted(key)} is not kept. To record it from now on, an admin runs: {command}"


def _check_reach(key: str, is_prefix: bool, at: datetime, page: ChangePage) -> None:
    """Raise ``Compacted`` unless one rule has recorded all changes of the key or prefix since ``at``."""
    if not page.rules:
        raise Compacted(how_to_keep(key, is_prefix))
    rule = page.rules[0]
    if not key.startswith(rule.prefix):
        raise Compacted(
            f"The history is kept only for a part of {quoted(key)}, such as {quoted(rule.prefix)}. Nothing was "
            "exported; export each kept prefix by itself."
        )
    if rule.complete_from is None:
        raise Compacted(
            f"The history of {quoted(rule.prefix)} may have gaps, because dkv history on did not finish. An admin "
            "repeats that command."
        )
    if at < rule.complete_from:
        raise Compacted(
            f"The history of {quoted(rule.prefix)} reaches back only to {local_text(rule.complete_from)}. Choose a "
            "later time, or restore a backup."
        )


def _unknown(past: Past, advice: str) -> Compacted:
    named = [quoted_list(past.unknown)] if past.unknown else []
    if past.unknown_prefixes:
        named.append(f"the keys that begin with {quoted_list(past.unknown_prefixes)}")
    return Compacted(
        f"The past of {' and of '.join(named)} is unknown, after a purge or after too many changes. Choose a "
        f"later time, or {advice}. If no time works, a node's clock was ahead; purge the history of these keys."
    )


def _report(past: Past, at: datetime) -> None:
    for key in (*past.unknown, *(keys_text(prefix, True) for prefix in past.unknown_prefixes)):
        complain(f"past unknown, exported as it is now: {key}")
    if at > datetime.now(UTC) + NOTABLE_SHIFT:
        complain(f"{local_text(at)} is in the future; check its zone.")
    moment = past.moment
    if at - moment >= NOTABLE_SHIFT and past.undone:
        complain("The times of some changes are out of order, so the state is an earlier one; check the nodes' clocks.")
    complain(f"the state before {local_text(moment)}, with {counted(past.undone, 'change')} undone")
