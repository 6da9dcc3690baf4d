"""The calls that list the changes of kept keys, and manage which prefixes are kept. Does no I/O."""

import heapq
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import partial
from urllib.parse import urlencode

import msgspec

from dkv.client.requests import arguments
from dkv.client.requests.arguments import Duration
from dkv.client.requests.calls import Call, Kind
from dkv.client.requests.protocol import Garbage, Reply, Request
from dkv.errors import BadArgument
from dkv.protocol.changes import (
    PATH,
    PURGE_PATH,
    RULES_PATH,
    Change,
    ChangePage,
    KeptReply,
    PurgedReply,
    RulesReply,
    StoppedReply,
)


class Listing:
    """Collects the pages of a history. While ``call`` is not None, send it, and pass its result to ``add``.

    Pages are in the order of their keys, so all must be read to find the newest ``limit`` changes. Only those are
    stored. ``total`` counts all.
    """

    def __init__(
        self,
        key: str,
        is_prefix: bool,
        since: datetime | timedelta | None = None,
        limit: int | None = None,
        *,
        has_values: bool = True,
    ) -> None:
        self._query = _subject(key, is_prefix)
        if since is not None:
            self._query["since"] = _moment(since).isoformat()
        if not has_values:
            self._query["keys"] = "1"
        self._limit = None if limit is None else int(arguments.number("limit", limit, "a number of changes"))
        self._changes: list[Change] = []
        self.total = 0
        self.call: Call[ChangePage] | None = self._page(self._query)

    def add(self, page: ChangePage) -> None:
        self.total += len(page.changes)
        self._changes += page.changes
        if self._limit is not None and len(self._changes) > 2 * self._limit:
            self._changes = heapq.nlargest(self._limit, self._changes, key=_recency)
        self.call = None if page.next is None else self._page({**self._query, "token": page.next})

    def newest_first(self) -> list[Change]:
        """The changes. Those of one batch stay in the order of their keys."""
        return sorted(self._changes, key=_recency, reverse=True)[: self._limit]

    def _page(self, query: dict[str, str]) -> Call[ChangePage]:
        return Call(Request("GET", _target(PATH, query)), _parser(ChangePage), kind=Kind.SCAN)


def _recency(change: Change) -> datetime:
    """A sort key that keeps each key's changes in their true order, even if a clock was wrong."""
    return change.time if change.earlier is None else max(change.time, change.earlier.time)


def _moment(since: object) -> datetime:
    if isinstance(since, timedelta):
        return datetime.now(UTC) - since
    if isinstance(since, datetime):
        return since.astimezone(UTC)
    raise BadArgument(
        f"since is of type {type(since).__name__}, but must be a datetime or a timedelta. Nothing was sent."
    )


def rules() -> Call[RulesReply]:
    return Call(Request("GET", RULES_PATH), _parser(RulesReply))


def keep(prefix: str, retention: Duration) -> Call[KeptReply]:
    query = _subject(prefix, True) | {"keep": f"{arguments.ttl('keep', retention):.3f}"}
    return _change("PUT", RULES_PATH, query, KeptReply)


def stop(prefix: str) -> Call[StoppedReply]:
    return _change("DELETE", RULES_PATH, _subject(prefix, True), StoppedReply)


def purge(key: str, is_prefix: bool) -> Call[PurgedReply]:
    return _change("POST", PURGE_PATH, _subject(key, is_prefix), PurgedReply)


def _change[T](method: str, path: str, query: dict[str, str], reply: type[T]) -> Call[T]:
    """Each change may be resent, because repeating it only completes it."""
    return Call(Request(method, _target(path, query), b""), _parser(reply), mutation=True, at_leader=True)


def _subject(key: str, is_prefix: bool) -> dict[str, str]:
    name = "prefix" if is_prefix else "key"
    return {name: arguments.text(name, key)}


def _target(path: str, query: dict[str, str]) -> str:
    return f"{path}?{urlencode(query, errors='surrogatepass')}"


def _parser[T](kind: type[T]) -> Callable[[Reply], T]:
    return partial(_parse, kind)


def _parse[T](kind: type[T], reply: Reply) -> T:
    try:
        return msgspec.json.decode(reply.body, type=kind)
    except ValueError as error:
        raise Garbage(str(error)) from error
