"""The calls that list the changes of kept keys, and manage which prefixes are kept. Does no I/O."""

import heapq
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from urllib.parse import urlencode

import msgspec
from msgspec.structs import replace

from dkv.client.requests import arguments
from dkv.client.requests.arguments import Duration
from dkv.client.requests.calls import Call, Kind, Steps
from dkv.client.requests.protocol import Garbage, Reply, Request
from dkv.errors import BadArgument
from dkv.notation import quoted
from dkv.protocol.changes import (
    PATH,
    PURGE_PATH,
    RULES_PATH,
    Change,
    ChangedValue,
    ChangePage,
    HistoryRule,
    KeptReply,
    PurgedReply,
    RulesReply,
    StoppedReply,
)


class Listing:
    """Collects the pages of a history. While ``call`` is not None, send it, and pass its result to ``add``.

    Pages are in the order of their keys, so all must be read to find the newest ``limit`` changes. Only those are
    stored, and only if ``select`` is true of them. ``total`` counts all.
    """

    def __init__(
        self,
        key: str,
        is_prefix: bool,
        since: datetime | timedelta | None = None,
        limit: int | None = None,
        *,
        has_values: bool = True,
        select: Callable[[Change], bool] | None = None,
    ) -> None:
        self._select = select
        self._query = _subject(key, is_prefix)
        if since is not None:
            self._query["since"] = _moment(since).isoformat()
        if not has_values:
            self._query["keys"] = "1"
        self._limit = None if limit is None else int(arguments.number("limit", limit, "a number of changes"))
        self._changes: list[Change] = []
        self.total = 0
        self.unlisted: dict[str, datetime] = {}
        """The keys that had changes before their oldest listed one, each with the latest time among those."""
        self.newest: dict[str, int] = {}
        """The number of each key's newest change."""
        self.call: Call[ChangePage] | None = self._page(self._query)

    def add(self, page: ChangePage) -> None:
        self.total += len(page.changes)
        self._changes += filter(self._select, page.changes)
        for change in page.changes:
            self.newest.setdefault(change.key, change.number)
            if change.earlier is None:
                self.unlisted.pop(change.key, None)
            else:
                self.unlisted[change.key] = change.earlier.time
        if self._limit is not None and len(self._changes) > 2 * self._limit:
            self._changes = heapq.nlargest(self._limit, self._changes, key=_recency)
        self.call = None if page.next is None else self._page({**self._query, "token": page.next})

    def reading(self, timeout_s: float) -> Steps[ChangePage]:
        """Read all pages, and return the last."""
        while self.call is not None:
            page: ChangePage = yield self.call, timeout_s
            self.add(page)
        return page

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


def value_before(change: Change, now: datetime) -> ChangedValue | None:
    """The value that the change replaced, with the TTL that it would have left, or None if it would be absent now."""
    old = change.old
    if old is None or old.ttl is None:
        return old
    left_s = round(old.ttl - max(0.0, (now - change.time).total_seconds()), 3)
    return replace(old, ttl=left_s) if left_s > 0 else None


def begins_with(whole: ChangedValue, beginning: ChangedValue) -> bool:
    return whole.value[: len(beginning.value)] == beginning.value


def is_recorded_since(key: str, time: datetime, rules: Sequence[HistoryRule]) -> bool:
    """Whether one rule has recorded all changes of the key, or under it as a prefix, from ``time`` on."""
    starts = [rule.complete_from for rule in rules if key.startswith(rule.prefix)]
    return any(start is not None and start <= time for start in starts)


def new_value(change: Change, later: ChangedValue | None, rules: Sequence[HistoryRule]) -> ChangedValue | None:
    """Return the change's new value, which stays truncated unless ``later`` is known to be the whole of it.

    ``later`` is the old value of the key's next version, or the key's value if there is no such version. A write in
    between that was not recorded has left the value as it was, provided that a rule has been in force all the time.
    """
    new = change.new
    if new is None or not new.truncated or later is None or not begins_with(later, new):
        return new
    is_whole = later.revision == new.revision or is_recorded_since(change.key, change.time, rules)
    return replace(new, val=later.val, truncated=False) if is_whole else new


def reading_new_value(change: Change, found: ChangedValue | None, timeout_s: float) -> Steps[ChangedValue | None]:
    """Return ``new_value`` of a change, which must be the last of its key in its request.

    ``found`` is the key's value. It is read first, so that a write which it shows is also among the versions.
    """
    new = new_value(change, found, ())
    if new is None or not new.truncated:
        return new
    later = found
    listing = Listing(change.key, False, select=lambda each: False)
    while listing.call is not None:
        page: ChangePage = yield listing.call, timeout_s
        listing.add(page)
        for each in page.changes:
            if (each.number, each.revision) == (change.number, change.revision):
                return new_value(change, later, page.rules)
            later = each.old
    return new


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
    """Return the query that names a key or a prefix. Raises ``BadArgument``.

    Other calls take the prefix itself as ``prefix``. Here such a text would count as true, and so select other keys.
    """
    flag: object = is_prefix
    if isinstance(flag, str | bytes) and flag and flag != key:
        raise BadArgument(
            f"prefix is {quoted(flag)}, but must be True or False. Give the prefix as the first argument, with "
            "prefix=True. Nothing was sent."
        )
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
