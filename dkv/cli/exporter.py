"""Scans a snapshot in pages for ``dkv export``, and adapts the pages' size and timeout to the throughput.

The timeout may have to grow because, in a sharded cluster, a node may first fetch a page from other nodes. If the link
between the nodes is slow, the client receives nothing during that time. Raft's messages wait behind the page too, so a
group can lose its leader. The request then ends with ``NoLeader`` instead of ``Timeout``, if a retry was refused.
"""

import time
from collections.abc import Iterator
from typing import Any, Final

from dkv.cli import slow_requests
from dkv.cli.slow_requests import CHECK_INTERVAL_S, CHECK_TIMEOUT_S, SLOW_TIMEOUT_S
from dkv.client import tooling
from dkv.client.requests.scans import PAGE_KEYS_MAX, Item, Page, Paging, key_of
from dkv.client.requests.steps import Done
from dkv.client.sync import Client
from dkv.errors import NoLeader, Timeout
from dkv.runtime.daemon_thread import in_thread
from dkv.runtime.transfer_window import TransferWindow

PAGE_KEYS_MIN: Final = 8
"""The number of keys in a large export's first page, which is also the minimum for later pages.

The page size grows from there. On a fast link, it reaches the maximum with the eighth page.
"""


class Exporter:
    """Scans the keys for ``dkv export``, in pages whose size adapts to the throughput.

    ``allows_slow_link`` permits a longer timeout. If a page fails although its cluster is still alive, the page is
    then requested again with a long timeout, which also applies to all later pages.

    After a complete ``scan``, a watch from ``token`` has every change since its snapshot.
    """

    def __init__(self, client: Client, *, allows_slow_link: bool) -> None:
        self._client = client
        self._allows_slow_link = allows_slow_link
        self._has_long_timeout = False
        self._tries_one_page = False
        self._window = TransferWindow(PAGE_KEYS_MIN, PAGE_KEYS_MAX)
        self.token = ""

    def scan(self, prefix: str) -> Iterator[Item]:
        paging = Paging(prefix, "", None, self._window.size, snapshot=True, convert=Item.of)
        self._tries_one_page = self._has_few_keys(prefix)
        yield from tooling.scan_with(self._client, paging, self._fetch_and_resize)
        self.token = paging.token or ""

    def keys(self, prefix: str) -> Iterator[str]:
        """List the keys without their values, and without a snapshot."""
        return tooling.scan_with(self._client, _key_paging(prefix), self._fetch)

    def _has_few_keys(self, prefix: str) -> bool:
        """Whether the export has few enough keys that it may fit into one page.

        A single page needs no snapshot, which could expire while a slow consumer reads the output.
        """
        return self._fetch(_key_paging(prefix)).value.next is None

    def _fetch_and_resize(self, paging: Paging[Any]) -> Done[Page]:
        if self._tries_one_page:
            self._tries_one_page = False
            if (done := self._fetch_full_page(paging)) is not None:
                return done
        paging.resize(self._window.size)
        asked_at = time.monotonic()
        done = self._fetch(paging)
        self._window.record(len(done.value.items), time.monotonic() - asked_at)
        return done

    def _fetch_full_page(self, paging: Paging[Any]) -> Done[Page] | None:
        """Try to fetch a page of the maximum size.

        If the user has set a timeout and no page arrives within it, return None, so that the caller can try smaller
        pages.
        """
        paging.resize(PAGE_KEYS_MAX)
        try:
            return self._fetch(paging)
        except Timeout, NoLeader:
            if self._allows_slow_link:
                raise
            return None

    def _fetch(self, paging: Paging[Any]) -> Done[Page]:
        if not self._has_long_timeout:
            try:
                return tooling.fetch_page(self._client, paging)
            except Timeout, NoLeader:
                if not self._allows_slow_link or not self._may_be_fetching(paging.node):
                    raise
            self._has_long_timeout = True
        return self._fetch_with_long_timeout(paging)

    def _may_be_fetching(self, node: str | None) -> bool:
        """After a page has failed, return whether its node may merely be slow in fetching it from other nodes.

        That is plausible if the cluster is sharded and ``node`` still answers. ``node`` is None for the first page, and
        then any node is asked.
        """
        if node is not None and not tooling.is_sharded(self._client):
            return False
        return slow_requests.check_alive(self._client, node, CHECK_INTERVAL_S) is None

    def _fetch_with_long_timeout(self, paging: Paging[Any]) -> Done[Page]:
        client = self._client
        page = in_thread(lambda: tooling.fetch_slow_page(client, paging, SLOW_TIMEOUT_S, CHECK_TIMEOUT_S))
        slow_requests.wait_while_alive(client, page, paging.node)
        return page.result()


def _key_paging(prefix: str) -> Paging[str]:
    return Paging(prefix, "", None, PAGE_KEYS_MAX, snapshot=False, convert=key_of, keys_only=True)
