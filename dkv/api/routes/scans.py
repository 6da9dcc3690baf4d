"""The routes of ``/v1/kv``: GET lists keys in order, page by page, and DELETE deletes all keys with a prefix.

``GET /v1/count`` counts them.
"""

from __future__ import annotations

from base64 import b64encode
from functools import partial
from typing import Final

import msgspec

from dkv.api.admission import costs
from dkv.api.admission.bulk import Bulk
from dkv.api.admission.limits import Limits
from dkv.api.envelope import Envelope
from dkv.api.exchange import IDEMPOTENCY_KEY, Exchange
from dkv.api.guard import Guard
from dkv.api.item_cache import ItemCache
from dkv.api.replies import BASE64, check_id
from dkv.api.response import Response
from dkv.api.routing import Need, Resource
from dkv.api.write_ids import WriteIds
from dkv.errors import BadRequest, Busy
from dkv.kv.commands import Code, Command, Op, Row, validate
from dkv.kv.deletions import DELETIONS_MAX
from dkv.kv.pages import PAGE_KEYS_MAX
from dkv.kv.stored_page import StoredPage
from dkv.store.contract import Scan
from dkv.store.store import Store

KEYS_TARGET: Final = "/v1/kv"

PARAMETERS: Final = frozenset(
    {"prefix", "after", "limit", "keys", "level", "freshness", "token", "snapshot", "last", "delimiter"}
)

COUNT_PARAMETERS: Final = frozenset({"prefix", "level", "freshness"})

DELIMITER_CHARS_MAX: Final = 16
"""Delimiters are like "/" or "::". The limit keeps room for the longest key in a page's token."""

DELETE_PARAMETERS: Final = frozenset({"prefix"})


class Item(msgspec.Struct, gc=False):
    """One key of a page. ``val`` is left out if only keys were asked for. ``ttl`` is the seconds left, if the key
    expires. ``encoding`` and ``type`` mark a value that is bytes.
    """

    key: str
    val: str | msgspec.UnsetType = msgspec.UNSET
    revision: int = 0
    ttl: float | msgspec.UnsetType = msgspec.UNSET
    encoding: str | msgspec.UnsetType = msgspec.UNSET
    type: str | msgspec.UnsetType = msgspec.UNSET


class PageBody(msgspec.Struct, gc=False):
    """One page of a scan. Send ``next`` as ``token`` to get the next page; it is null on the last one. ``token`` is
    where a watch can begin. With a delimiter, ``folders`` stands for the keys that have it after the prefix.
    """

    items: list[Item]
    next: str | None
    token: str
    folders: list[str] | msgspec.UnsetType = msgspec.UNSET


class CountBody(msgspec.Struct, gc=False):
    """The number of keys."""

    count: int


class DeletedBody(msgspec.Struct, gc=False):
    """The number of deleted keys, and the revision of their deletion, which is 0 if there were none."""

    deleted: int
    revision: int


_encode: Final = msgspec.json.Encoder().encode


class ScanRoutes:
    """The handlers of ``/v1/kv``."""

    def __init__(
        self, store: Store, guard: Guard, ids: WriteIds, envelope: Envelope, limits: Limits, bulk: Bulk
    ) -> None:
        self._ids = ids
        self._bulk = bulk
        self._cache = ItemCache()
        self._store = store
        self._guard = guard
        self._envelope = envelope
        self._timeout_s = limits.request_timeout_s

    def resources(self) -> list[Resource]:
        return [
            Resource(KEYS_TARGET, {"GET": self._get, "DELETE": self._delete}, need=Need.TOKEN),
            Resource("/v1/count", {"GET": self._count}, need=Need.TOKEN),
        ]

    async def _count(self, exchange: Exchange) -> Response:
        exchange.parse_parameters(COUNT_PARAMETERS)
        scan = plan_scan(exchange)
        counted = await self._store.keys.count(scan, deadline=exchange.deadline(self._timeout_s))
        self._guard.check_read(exchange, (scan.prefix or "",))
        body = _encode(CountBody(counted.value))
        return self._envelope.reply(exchange, body, index=counted.index, level=counted.level)

    async def _get(self, exchange: Exchange) -> Response:
        exchange.parse_parameters(PARAMETERS)
        scan = plan_scan(exchange)
        if scan.held and scan.token is None:  # Do not keep a snapshot for a client that may not read it.
            self._guard.check_read(exchange, (scan.prefix or "",))
        # A page of many keys waits for a share whatever its values are, so only a short one is looked at beforehand.
        job = costs.of_reply(scan.limit, 0) or costs.of_reply(scan.limit, self._store.keys.page_bytes(scan))
        await exchange.wait_for_share(self._bulk, job, self._timeout_s)
        reply = await self._store.keys.scan(scan, deadline=exchange.deadline(self._timeout_s))
        self._guard.check_read(exchange, (reply.prefix,))
        page = reply.page
        items_of = partial(_items, time_ms=reply.time_ms, keys_only=scan.keys_only)
        items = self._cache.items(page, items_of) if isinstance(page, StoredPage) else items_of(page.rows)
        folders = [key for key, row in page.rows if not row.revision] if reply.delimiter else msgspec.UNSET
        body = _encode(PageBody(items, None if scan.closes else reply.next, reply.token, folders))
        return self._envelope.reply(exchange, body, index=reply.index, level=reply.level)

    async def _delete(self, exchange: Exchange) -> Response:
        exchange.parse_parameters(DELETE_PARAMETERS)
        deadline = exchange.deadline(self._timeout_s)
        command = plan_deletion(exchange)
        exchange.grant.check_write(command.key)
        await exchange.body(self._store.keys.check_leader)  # The body is read and ignored.
        (result,) = await self._store.keys.write(self._ids.attach(exchange, (command,)), deadline=deadline)
        check_id(command, result)
        if result.code is Code.BUSY:
            raise Busy(
                f"{DELETIONS_MAX} deleted prefixes are still being cleared away. Nothing was deleted; retry soon.",
                retry_after_s=1.0,
            )
        return self._envelope.reply(exchange, _encode(DeletedBody(result.value, result.revision)))


def plan_deletion(exchange: Exchange) -> Command:
    """Make the command for ``DELETE /v1/kv?prefix=``. Raises ``BadRequest`` or ``TooLarge``."""
    prefix = exchange.parameters.get("prefix")
    if not prefix:
        raise BadRequest(
            f"The prefix is {'missing' if prefix is None else 'empty'}, and so would mean every key. Nothing was "
            "deleted; name what the keys begin with, as in /v1/kv?prefix=app/. A single key is deleted at /v1/kv/KEY."
        )
    command = Command(Op.DELETE_PREFIX, prefix, id=exchange.header(IDEMPOTENCY_KEY) or "")
    validate(command)
    return command


def plan_scan(exchange: Exchange) -> Scan:
    """Parse the parameters of ``GET /v1/kv``. Raises ``BadRequest``."""
    parameters = exchange.parameters
    limit = exchange.integer("limit")
    if limit is not None and not 1 <= limit <= PAGE_KEYS_MAX:
        raise BadRequest(
            f'limit is {limit}; it must be 1 to {PAGE_KEYS_MAX}. To get more keys, send the reply\'s field "next" as '
            "?token= in another request."
        )
    token = parameters.get("token")
    if token is not None and "after" in parameters:
        raise BadRequest("The parameters token and after cannot be combined; send one of them.")
    level = exchange.level()
    delimiter = parameters.get("delimiter", "")
    if len(delimiter) > DELIMITER_CHARS_MAX:
        raise BadRequest(f"The delimiter has {len(delimiter)} characters; the limit is {DELIMITER_CHARS_MAX}.")
    return Scan(
        prefix=parameters.get("prefix"),
        after=parameters.get("after", ""),
        limit=PAGE_KEYS_MAX if limit is None else limit,
        keys_only=exchange.flag("keys"),
        held=exchange.flag("snapshot"),
        token=token,
        level=level,
        min_index=exchange.min_index(),
        freshness_s=exchange.freshness_s(level),
        closes=exchange.flag("last"),
        delimiter=delimiter,
    )


def _items(rows: list[tuple[str, Row]], *, time_ms: int, keys_only: bool) -> list[Item]:
    return [
        _item(key, row, time_ms, keys_only=keys_only)
        if row.expires_ms or keys_only or type(row.value) is not str
        else Item(key, row.value, row.revision)  # Most rows are spared the call.
        for key, row in rows
        if row.revision
    ]


def _item(key: str, row: Row, time_ms: int, *, keys_only: bool) -> Item:
    # The key has not expired by the log's clock, so its time to live must not be shown as 0.
    ttl = max(1, row.expires_ms - time_ms) / 1000 if row.expires_ms else msgspec.UNSET
    if isinstance(row.value, bytes):
        return Item(key, b64encode(row.value).decode(), row.revision, ttl, BASE64, "bytes")
    return Item(key, msgspec.UNSET if keys_only else row.value, row.revision, ttl)
