"""Reads the recorded changes of kept keys, for ``dkv history show`` and ``dkv export --at``."""

import shlex
import sys
from collections.abc import Callable, Iterable
from datetime import UTC, datetime, timedelta
from typing import Final

import click

from dkv.cli.commands import complain
from dkv.cli.moments import local_text
from dkv.cli.past import Listed, Past, state_at
from dkv.client.requests.changes import Listing
from dkv.client.requests.scans import Item
from dkv.client.sync import Client
from dkv.errors import Compacted
from dkv.notation import counted, quoted
from dkv.protocol.changes import ChangePage

NAMED_KEYS_MAX: Final = 20
"""How many keys a refusal names, so that its advice stays on the screen. ``--keep-unknown`` lists all."""

NOTABLE_SHIFT: Final = timedelta(seconds=1)
"""A result that is this much earlier than requested is reported. Concurrent writes cause smaller differences."""

_ERASE_LINE: Final = "\r\x1b[K"


def read_listing(client: Client, listing: Listing) -> ChangePage:
    """Read all pages, and return the last. From the second page on, a terminal shows the progress."""
    shows_progress = sys.stderr is not None and sys.stderr.isatty()
    pages = 0
    while listing.call is not None:
        if shows_progress and pages:
            click.echo(f"{_ERASE_LINE}{listing.total:,} changes read", err=True, nl=False)
        page = client._run(listing.call)
        listing.add(page)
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
    first = _listed(client, prefix, at, has_values=False)
    snapshot = list(scan(prefix))
    second = _listed(client, prefix, at, has_values=True)
    past = state_at(at, datetime.now(UTC), first, snapshot, second)
    if past.unknown and not keeps_unknown:
        raise _unknown(past.unknown)
    _report(past, at)
    return past.items


def _listed(client: Client, prefix: str, at: datetime, *, has_values: bool) -> Listed:
    listing = Listing(prefix, True, has_values=has_values)
    last = read_listing(client, listing)
    _check_reach(prefix, at, last)
    return Listed(listing.newest_first(), last.purges)


def _check_reach(prefix: str, at: datetime, page: ChangePage) -> None:
    """Raise ``Compacted`` unless one rule has recorded all changes under ``prefix`` since ``at``."""
    if not page.rules:
        command = f"dkv history on {shlex.quote(prefix) if prefix else 'PREFIX'} --keep 30d"
        raise Compacted(
            f"The history of {quoted(prefix)} is not kept. Nothing was exported; to record it from now on, an admin "
            f"runs: {command}"
        )
    rule = page.rules[0]
    if not prefix.startswith(rule.prefix):
        raise Compacted(
            f"The history is kept only for a part of {quoted(prefix)}, such as {quoted(rule.prefix)}. Nothing was "
            "exported; export each kept prefix by itself."
        )
    if rule.complete_from is None:
        raise Compacted(
            f"The history of {quoted(rule.prefix)} may have gaps, because dkv history on did not finish. Nothing was "
            "exported; an admin repeats that command."
        )
    if at < rule.complete_from:
        raise Compacted(
            f"The history of {quoted(rule.prefix)} reaches back only to {local_text(rule.complete_from)}. Nothing was "
            "exported; choose a later time, or restore a backup."
        )


def _unknown(keys: list[str]) -> Compacted:
    named = ", ".join(map(quoted, keys[:NAMED_KEYS_MAX]))
    more = f" and {len(keys) - NAMED_KEYS_MAX:,} more" if len(keys) > NAMED_KEYS_MAX else ""
    return Compacted(
        f"The past of {named}{more} is unknown, after a purge or after too many changes. Nothing was exported; choose "
        "a later time, or add --keep-unknown to export these keys as they are now. If no time works, a node's clock "
        "was ahead; purge the history of these keys."
    )


def _report(past: Past, at: datetime) -> None:
    for key in past.unknown:
        complain(f"past unknown, exported as it is now: {key}")
    if at > datetime.now(UTC) + NOTABLE_SHIFT:
        complain(f"{local_text(at)} is in the future; check its zone.")
    moment = past.moment
    if at - moment >= NOTABLE_SHIFT and past.undone:
        complain("The times of some changes are out of order, so the state is an earlier one; check the nodes' clocks.")
    complain(f"the state before {local_text(moment)}, with {counted(past.undone, 'change')} undone")
