"""The routes of ``/v1/kv``: GET lists keys in order, page by page, and DELETE deletes all keys with a prefix.

``GET /v1/count`` counts them, and ``GET /v1/du`` measures their folders.
"""

from typing import Any, Final

import msgspec

from dkv.api.admission import costs
from dkv.api.admission.bulk import Bulk
from dkv.api.admission.limits import Limits
from dkv.api.bodies import CountBody, DeletedBody, PageBody
from dkv.api.envelope import Envelope
from dkv.api.exchange import IDEMPOTENCY_KEY, Exchange
from dkv.api.guard import Guard
from dkv.api.item_cache import ItemCache, key_items, value_items
from dkv.api.plans import KEYS_TARGET, one_id, parse_delete
from dkv.api.replies import check_id
from dkv.api.response import Response
from dkv.api.routing import Need, Resource
from dkv.api.write_ids import WriteIds
from dkv.errors import BadRequest, Busy, TooLarge
from dkv.kv.commands import Code, Command, Op, validate
from dkv.kv.deletions import DELETIONS_MAX
from dkv.kv.pages import PAGE_KEYS_MAX
from dkv.kv.stored_page import StoredPage
from dkv.kv.structs import Page
from dkv.kv.versions.recording import DELETED_BYTES_MAX, DELETED_KEYS_MAX
from dkv.protocol import du
from dkv.runtime.memory import format_size
from dkv.slots import HOME
from dkv.store.contract import Scan
from dkv.store.sizes import SizesQuery
from dkv.store.store import Store

PARAMETERS: Final = frozenset(
    {"prefix", "after", "limit", "keys", "level", "freshness", "token", "snapshot", "last", "delimiter"}
)

COUNT_PARAMETERS: Final = frozenset({"prefix", "level", "freshness"})

DU_PARAMETERS: Final = frozenset({"prefix", "group", "history", "token"})

DELIMITER_CHARS_MAX: Final = 16
"""The maximum length of a scan's delimiter, such as "/" or "::".

The token for the next page contains both the delimiter and a key, and must have room for the longest key.
"""

DELETE_PARAMETERS: Final = frozenset({"prefix"})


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
            Resource(du.PATH, {"GET": self._sizes}, need=Need.TOKEN),
        ]

    async def _sizes(self, exchange: Exchange) -> Response:
        exchange.parse_parameters(DU_PARAMETERS)
        group = exchange.integer("group")
        query = SizesQuery(
            group=HOME if group is None else group,
            prefix=exchange.parameters.get("prefix", ""),
            token=exchange.parameters.get("token", ""),
            of_versions=exchange.flag("history"),
        )
        await exchange.wait_for_share(self._bulk, costs.of_reply(PAGE_KEYS_MAX, 0), self._timeout_s)
        page = await self._store.keys.sizes(query, deadline=exchange.deadline(self._timeout_s))
        self._guard.check_read(exchange, (query.prefix,))
        return self._envelope.reply(exchange, _encode(page))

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
        items = self._items(page, reply.time_ms, keys_only=scan.keys_only)
        folders = [key for key, row in page.rows if not row.revision] if reply.delimiter else msgspec.UNSET
        body = _encode(PageBody(items, None if scan.closes else reply.next, reply.token, folders))
        return self._envelope.reply(exchange, body, index=reply.index, level=reply.level)

    def _items(self, page: Page | StoredPage, time_ms: int, *, keys_only: bool) -> list[Any]:
        if not isinstance(page, StoredPage):
            rows = [(key, row) for key, row in page.rows if row.revision]  # The others are folders.
            return key_items(rows, time_ms) if keys_only else value_items(rows, time_ms)
        if keys_only:
            return key_items(page.dates(), time_ms)
        return self._cache.items(page, time_ms)

    async def _delete(self, exchange: Exchange) -> Response:
        exchange.parse_parameters(DELETE_PARAMETERS)
        deadline = exchange.deadline(self._timeout_s)
        command = plan_deletion(exchange)
        exchange.grant.check_write(command.key)
        if body := await exchange.body(self._store.keys.check_leader):
            command = plan_deletion(exchange, body)
        (result,) = await self._store.keys.write(self._ids.attach(exchange, (command,)), deadline=deadline)
        check_id(command, result)
        if result.code is Code.BUSY:
            raise Busy(
                f"{DELETIONS_MAX} deleted prefixes are still being cleared away. Nothing was deleted; retry soon.",
                retry_after_s=1.0,
            )
        if result.code is Code.TOO_LARGE:
            raise TooLarge(
                f"The prefix has more kept keys than one request can record in their history. The limits are "
                f"{DELETED_KEYS_MAX} keys and {format_size(DELETED_BYTES_MAX)}, and lower for each group of a sharded "
                "cluster. Nothing was deleted; delete longer prefixes one by one."
            )
        return self._envelope.reply(exchange, _encode(DeletedBody(result.value, result.revision)))


def plan_deletion(exchange: Exchange, body: bytes = b"") -> Command:
    """Make the command for ``DELETE /v1/kv?prefix=``. Raises ``BadRequest`` or ``TooLarge``.

    Without ``body``, it validates the rest of the request before the body arrives.
    """
    prefix = exchange.parameters.get("prefix")
    if not prefix:
        raise BadRequest(
            f"The prefix is {'missing' if prefix is None else 'empty'}, and so would mean every key. Nothing was "
            "deleted; name what the keys begin with, as in /v1/kv?prefix=app/. A single key is deleted at /v1/kv/KEY."
        )
    in_body = parse_delete(body)
    if in_body.cas is not None:
        raise BadRequest("cas works with a single key at /v1/kv/KEY, not with a prefix. Nothing was deleted.")
    command = Command(Op.DELETE_PREFIX, prefix, id=one_id(in_body.id, exchange.header(IDEMPOTENCY_KEY) or ""))
    validate(command)
    return command


def page_limit(exchange: Exchange) -> int:
    """Parse the parameter ``limit`` of a page. Raises ``BadRequest``."""
    limit = exchange.integer("limit")
    if limit is not None and not 1 <= limit <= PAGE_KEYS_MAX:
        raise BadRequest(
            f'limit is {limit}; it must be 1 to {PAGE_KEYS_MAX}. To get more keys, send the reply\'s field "next" as '
            "?token= in another request."
        )
    return PAGE_KEYS_MAX if limit is None else limit


def plan_scan(exchange: Exchange) -> Scan:
    """Parse the parameters of ``GET /v1/kv``. Raises ``BadRequest``."""
    parameters = exchange.parameters
    limit = page_limit(exchange)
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
        limit=limit,
        keys_only=exchange.flag("keys"),
        held=exchange.flag("snapshot"),
        token=token,
        level=level,
        min_index=exchange.min_index(),
        freshness_s=exchange.freshness_s(level),
        closes=exchange.flag("last"),
        delimiter=delimiter,
    )
