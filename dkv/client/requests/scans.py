"""Scans: iterators over many keys in order, which fetch page after page.

``Paging`` holds a scan's position, and does no I/O. It builds the request for the next page, and learns from the reply
where the page after that begins. Each page is a call of its own, with the client's whole timeout and the retries of a
read.
"""

import threading
import weakref
from base64 import b64decode
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any
from urllib.parse import urlencode
lazy import asyncio

import msgspec

from dkv.client import forks
from dkv.client.requests import arguments
from dkv.client.requests.calls import LEADER_LEVELS, Call, Kind
from dkv.client.requests.protocol import Garbage, Reply, Request, parser
from dkv.client.requests.steps import Done
from dkv.errors import BadArgument

PAGE_KEYS_MAX = 1000
"""The most keys that a node returns at once."""

CLOSING_S = 1.0
"""The timeout for telling a node that a snapshot scan has ended. If that fails, the node drops the snapshot after a
minute.
"""


class _Found(msgspec.Struct, frozen=True):
    key: str
    revision: int
    val: str | None = None
    ttl: float | None = None
    type: str = "text"


class Page(msgspec.Struct, frozen=True):
    """One page of a scan.

    ``next`` is the token with which to request the next page. ``token`` is a position from which a watch can follow the
    changes after this page.
    """

    items: list[_Found]
    next: str | None
    token: str
    folders: list[str] = []


@dataclass(frozen=True, slots=True)
class Item:
    """One key of a scan. ``revision`` can be passed as ``cas``. ``ttl`` is the seconds left, or None if it never
    expires.
    """

    key: str
    value: str | bytes
    revision: int
    ttl: float | None = None

    @staticmethod
    def of(found: _Found) -> Item:
        """Decode an item of a page."""
        assert found.val is not None, "an item without a value got past parse_page"
        value = b64decode(found.val) if found.type == "bytes" else found.val
        return Item(found.key, value, found.revision, found.ttl)


def key_of(found: _Found) -> str:
    """Return the key of a page's item. Used for scans that ask only for keys."""
    return found.key


_decode = msgspec.json.Decoder(Page).decode


def parse_page(reply: Reply, *, keys_only: bool) -> Page:
    """Parse the reply with one page of a scan.

    Raises ``Garbage`` if the reply is malformed, or if a key has no value although values were asked for.
    """
    try:
        page = _decode(reply.body)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise Garbage(str(error)) from error
    if not keys_only and any(found.val is None for found in page.items):
        raise Garbage("the page has a key without a value")
    return page


class _Deleted(msgspec.Struct, frozen=True):
    deleted: int


_parse_deleted = parser(_Deleted)


def delete_prefix(prefix: str, id: str) -> Call[int]:
    """Delete all keys that begin with ``prefix``. The result is their number. An empty ``id`` is not sent."""
    if not arguments.text("prefix", prefix):
        raise BadArgument("The prefix is empty, and so would mean every key; nothing was sent.")
    request = Request("DELETE", f"/v1/kv?{query_text(prefix=prefix)}", headers={"Idempotency-Key": id} if id else {})
    return Call(
        request,
        lambda reply: _parse_deleted(reply).deleted,
        mutation=True,
        resendable=bool(id),
        at_leader=True,
        kind=Kind.PREFIX_DELETION,
    )


class _Count(msgspec.Struct, frozen=True):
    count: int


def count(prefix: str, level: str) -> Call[int]:
    """Count the keys that begin with ``prefix``."""
    query = query_text(prefix=arguments.text("prefix", prefix), level=arguments.text("level", level))
    parse = parser(_Count)
    return Call(
        Request("GET", f"/v1/count?{query}"),
        lambda reply: parse(reply).count,
        at_leader=level in LEADER_LEVELS,
        kind=Kind.SCAN,
    )


def query_text(**parameters: str | int) -> str:
    """Encode the query of a request about a prefix. Raises ``BadArgument``."""
    try:
        return urlencode(parameters, errors="strict")
    except UnicodeEncodeError as error:
        raise BadArgument("The prefix is not valid Unicode (it has a lone surrogate); nothing was sent.") from error


class Paging[T]:
    """The progress of a scan: it builds the request for each page, and takes in the reply.

    In a snapshot scan, ``node`` is the node that keeps the snapshot; otherwise it is None. ``token`` is the position
    from which a watch can follow the changes after the last page.
    """

    def __init__(
        self,
        prefix: str,
        after: str,
        level: str | None,
        page_size: int,
        snapshot: bool,
        convert: Callable[[_Found], T],
        *,
        keys_only: bool = False,
        delimiter: str = "",
    ) -> None:
        if isinstance(page_size, bool) or not isinstance(page_size, int) or not 1 <= page_size <= PAGE_KEYS_MAX:
            raise BadArgument(f"page_size is {page_size!r:.40}; a page has 1 to {PAGE_KEYS_MAX} keys.")
        self._query: dict[str, str | int] = {"prefix": arguments.text("prefix", prefix), "limit": page_size}
        if after:
            self._query["after"] = arguments.text("after", after)
        if keys_only:
            self._query["keys"] = 1
        if delimiter:
            self._query["delimiter"] = arguments.text("delimiter", delimiter)
        self.folders: list[str] = []
        if snapshot:
            self._query["snapshot"] = 1
        self._level = None if level is None else arguments.text("level", level)
        self.snapshot = snapshot
        self._convert = convert
        self.node: str | None = None
        self.token: str | None = None
        self.has_more = True

    @property
    def holds_state(self) -> bool:
        """Whether a node keeps a snapshot for the pages that are still to come."""
        return self.has_more and self.node is not None

    def resize(self, page_size: int) -> None:
        """Set the number of keys of the pages that follow."""
        self._query["limit"] = page_size

    def closing(self) -> Call[Page]:
        """Build the smallest request that makes the node drop the scan's snapshot."""
        path = f"/v1/kv?{query_text(token=self._query['token'], limit=1, keys=1, last=1)}"
        return Call(Request("GET", path), partial(parse_page, keys_only=True), kind=Kind.SNAPSHOT)

    def call(self, level: str) -> Call[Page]:
        """Build the request for the next page. ``level`` is used unless the scan has its own."""
        level = self._level or level
        parse = partial(parse_page, keys_only="keys" in self._query)
        request = Request("GET", f"/v1/kv?{query_text(**self._query, level=level)}")
        kind = Kind.SNAPSHOT if self.snapshot else Kind.SCAN
        return Call(request, parse, at_leader=level in LEADER_LEVELS, kind=kind)

    def take(self, done: Done[Page]) -> list[T]:
        """Advance the scan past a received page, and return the page's items.

        If the call is interrupted, as by Ctrl-C, it is safe to call it again with the same page.
        """
        page = done.value
        self.token = page.token
        self.has_more = page.next is not None
        if page.next is not None:
            # The token contains the prefix. Sending a long prefix twice could exceed the limit for URLs.
            self._query = {name: value for name, value in self._query.items() if name not in ("prefix", "after")}
            self._query["token"] = page.next
            self.node = done.node if self.snapshot else None
        items = page.items
        if self.folders[-1:] != page.folders[-1:]:
            self.folders += page.folders
        if page.folders and "keys" in self._query:
            items = sorted([*items, *(_Found(folder, 0) for folder in page.folders)], key=key_of)
        return [self._convert(found) for found in items]


class OpenScans:
    """Tracks one client's unfinished snapshot scans, so that their snapshots can be freed.

    A node keeps only a few snapshots, and a program may abandon a scan halfway. So the client frees the snapshots of
    abandoned scans before it starts another snapshot scan, and when it is closed.
    """

    def __init__(self) -> None:
        self._scans: dict[Paging[Any], weakref.ref[Any]] = {}

    def add(self, paging: Paging[Any], scan: object) -> None:
        self._scans[paging] = weakref.ref(scan)

    def take(self, *, only_dropped: bool) -> list[Paging[Any]]:
        """Remove and return the scans whose snapshots must be closed.

        With ``only_dropped``, these are only the scans that the program no longer refers to.
        """
        scans = self._scans.copy()  # A signal handler may begin a scan meanwhile.
        ended = [paging for paging, scan in scans.items() if not only_dropped or scan() is None]
        for paging in scans:
            if not paging.has_more or paging in ended:
                self._scans.pop(paging, None)
        return [paging for paging in ended if paging.holds_state]


class _Pages[T]:
    """What both forms of a scan show of their pages."""

    _paging: Paging[T]

    @property
    def token(self) -> str | None:
        """The token from which a watch misses no change since the scan; None before the first page."""
        return self._paging.token

    @property
    def folders(self) -> list[str]:
        """With a delimiter, the folders of the pages that were fetched so far."""
        return self._paging.folders


class Scan[T](_Pages[T], Iterator[T]):
    """The iterator that ``Client.scan`` returns. Threads may share it, and then each item goes to one of them.

    After an interruption, such as Ctrl-C, it goes on from its last item.
    """

    def __init__(self, paging: Paging[T], fetch: Callable[[Paging[Any]], Done[Page]]) -> None:
        self._fetching = forks.lock_per_process(threading.RLock)
        self._paging = paging
        self._fetch = fetch
        self._items: Iterator[T] = iter(())
        self._fetched: dict[Iterator[T], Done[Page]] = {}
        """A page that has been fetched, but whose items are not in ``_items`` yet. Its key is the previous ``_items``.

        Keeping it here lets the scan continue with the same page after an interruption, such as Ctrl-C.
        """

    def __next__(self) -> T:
        while True:
            items = self._items
            # One line without a call, so that no interruption comes between taking the item and returning it.
            for item in items: return item  # noqa: E701  # fmt: skip
            with self._fetching.get():
                if self._items is items:  # Otherwise another thread has fetched a page meanwhile.
                    self._turn_page()

    def _turn_page(self) -> None:
        if self._items not in self._fetched:
            if not self._paging.has_more:
                raise StopIteration
            self._fetched[self._items] = self._fetch(self._paging)
        self._items = iter(self._paging.take(self._fetched[self._items]))
        self._fetched.clear()


class AsyncScan[T](_Pages[T], AsyncIterator[T]):
    """The iterator that ``AsyncClient.scan`` returns. Tasks may share it, and then each item goes to one of them."""

    def __init__(self, paging: Paging[T], fetch: Callable[[Paging[Any]], Awaitable[Done[Page]]]) -> None:
        self._fetching = asyncio.Lock()
        self._paging = paging
        self._fetch = fetch
        self._items: Iterator[T] = iter(())

    async def __anext__(self) -> T:
        while True:
            for item in self._items:
                return item
            async with self._fetching:
                for item in self._items:  # Another task has fetched a page meanwhile.
                    return item
                if not self._paging.has_more:
                    raise StopAsyncIteration
                self._items = iter(self._paging.take(await self._fetch(self._paging)))
