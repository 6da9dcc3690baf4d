"""Reads the changes that ``dkv history show`` lists, and of their values only what it prints.

Pages are in the order of their keys, so the newest changes may be in any page. A listing without values therefore finds
the time from which values are needed.
"""

from datetime import datetime
from itertools import chain
from typing import Final, NamedTuple

from msgspec.structs import replace

from dkv.cli.change_output import REQUESTS_SHOWN, hides_difference, narrowed, requests_of
from dkv.cli.listings import read_listing
from dkv.client import tooling
from dkv.client.requests.changes import Listing, new_value, reading_new_value
from dkv.client.sync import Client
from dkv.client.undo import reading_values
from dkv.protocol.changes import Change, ChangePage

REQUEST_CHANGES_MAX: Final = 4000
"""The most changes of one request, which a prefix deletion in a sharded cluster can reach."""


class RecentChanges(NamedTuple):
    """The newest ``changes`` of ``total``, with the whole of their last request, and the listing's last ``page``.

    ``dropped`` names the keys that had more changes in the requested time than are stored.
    """

    changes: list[Change]
    total: int
    dropped: list[str]
    page: ChangePage


def read_recent(
    client: Client,
    key: str,
    is_prefix: bool,
    since: datetime | None,
    limit: int | None,
    *,
    is_short: bool,
    as_text: bool,
) -> RecentChanges:
    """Read the newest ``limit`` changes, or with ``is_short`` a screenful. ``as_text`` narrows long values."""
    if is_short:
        limit = REQUESTS_SHOWN * REQUEST_CHANGES_MAX
    if limit is None:
        outline = listing = Listing(key, is_prefix, since)
    else:
        outline = Listing(key, is_prefix, since, limit, has_values=False)
        read_listing(client, outline)
        requests = requests_of(outline.newest_first())[: REQUESTS_SHOWN if is_short else None]
        first = min((change.time for change in chain.from_iterable(requests)), default=since)
        listing = Listing(key, is_prefix, first, limit + REQUEST_CHANGES_MAX)
    page = read_listing(client, listing, Narrowing().of if as_text else None)
    changes = listing.newest_first()
    if as_text:
        changes[:limit] = [_compared(client, each) if hides_difference(each) else each for each in changes[:limit]]
    return RecentChanges(changes, outline.total, _dropped(outline, since, page), page)


class Narrowing:
    """Completes each truncated value from the key's next version, and keeps only the part that is printed."""

    def __init__(self) -> None:
        self._later: Change | None = None

    def of(self, page: ChangePage) -> ChangePage:
        changes = []
        for change in page.changes:
            later = self._later
            self._later = change
            is_next = later is not None and (later.key, later.number) == (change.key, change.number + 1)
            new = new_value(change, later.old if later is not None and is_next else None, page.rules)
            changes.append(narrowed(replace(change, new=new)))
        return replace(page, changes=changes)


def _compared(client: Client, change: Change) -> Change:
    """Complete the new value of a change that no listed version follows, if the key still has that value."""
    found = tooling.run_calls(client, reading_values(tooling.session_of(client), [change.key]))[change.key]
    new = tooling.run_calls(client, reading_new_value(change, found, tooling.session_of(client).timeout_s))
    return narrowed(replace(change, new=new))


def _dropped(listing: Listing, since: datetime | None, page: ChangePage) -> list[str]:
    """Versions that have expired under their rule are not reported, since that is what the rule asks for."""

    def is_missed(key: str, latest: datetime) -> bool:
        starts = [since, *(rule.complete_from for rule in page.rules if key.startswith(rule.prefix))]
        return all(start is None or start <= latest for start in starts)

    return [key for key, latest in listing.unlisted.items() if is_missed(key, latest)]
