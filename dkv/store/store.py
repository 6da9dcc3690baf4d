"""The store before there is one: the HTTP edge is up while the node recovers, or waits to be let into a cluster.

Until it is opened every request is refused (503), and so certainly not applied; afterwards it is the router.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from typing import TYPE_CHECKING, Any, NoReturn

from dkv.errors import NotReady
from dkv.kv.commands import Result, Row
from dkv.store.contract import Looked, ReadReply, ScanReply, View
from dkv.store.group import Router
from dkv.store.locks import LockDesk
from dkv.store.scans import Scans
from dkv.watch.feed import Feed

if TYPE_CHECKING:
    from dkv.sharding.store import Switch


async def _refuse(*arguments: Any, **options: Any) -> NoReturn:
    _refuse_at_once()


def _refuse_at_once(*arguments: Any, **options: Any) -> NoReturn:
    raise NotReady("This node is still starting. Nothing was done; ask again in a moment.", retry_after_s=1.0)


class Gate:
    """A ``dkv.store.contract.Store``. Its methods are attributes, so that an open gate costs nothing."""

    def __init__(self, name: str) -> None:
        """``name`` is the node's."""
        closed = View(name, None, 0, 0)
        self.write: Callable[..., Coroutine[Any, Any, list[Result]]] = _refuse
        self.read: Callable[..., Coroutine[Any, Any, ReadReply]] = _refuse
        self.look: Callable[..., Coroutine[Any, Any, Looked]] = _refuse
        self.scan: Callable[..., Coroutine[Any, Any, ScanReply]] = _refuse
        self.locks: Callable[[], LockDesk] = _refuse_at_once
        self.check_leader: Callable[[], None] = _refuse_at_once
        self.begin_write: Callable[..., object] = _refuse_at_once
        self.begin_read: Callable[..., object] = _refuse_at_once
        self.time_ms: Callable[[], int] = _refuse_at_once
        self.feed: Callable[[], Feed] = _refuse_at_once
        self._view: Callable[[], View] = lambda: closed
        no_rows: Mapping[str, Row] = {}
        self.system: Callable[[], Mapping[str, Row]] = lambda: no_rows
        self.cluster = ""

    def view(self) -> View:
        return self._view()

    def close(self, why: str) -> None:
        """No request is taken any more; those that were taken are still answered. ``why``: a sentence."""

        def refuse_at_once(*arguments: Any, **options: Any) -> NoReturn:
            raise NotReady(f"{why} Nothing was done; ask again in a moment, or another node.", retry_after_s=1.0)

        async def refuse(*arguments: Any, **options: Any) -> NoReturn:
            refuse_at_once()

        self.write = self.read = self.look = self.scan = refuse
        self.check_leader = self.begin_write = self.begin_read = refuse_at_once
        self.feed = refuse_at_once

    def open(self, router: Router, scans: Scans, locks: LockDesk, cluster: str = "") -> None:
        """``cluster``: the label of the one that this node belongs to."""
        self.cluster = cluster
        self.system = lambda: router.machine.system
        self.write, self.read, self._view = router.write, router.read, router.view
        self.look, self.scan = router.look, scans.scan
        self.locks = lambda: locks
        self.time_ms = router.time_ms
        self.check_leader, self.begin_write, self.begin_read = (
            router.check_leader,
            router.begin_write,
            router.begin_read,
        )

    def open_switch(self, switch: Switch) -> None:
        """The cluster is sharded: home's router keeps the locks and dkv's own rows, and keys go by the switch."""
        self.write, self.read, self.look, self.scan = switch.write, switch.read, switch.look, switch.scan
        self.begin_write, self.begin_read, self._view = switch.begin_write, switch.begin_read, switch.view

    def open_feed(self, feed: Feed) -> None:
        """From now on changes can be watched."""
        self.feed = lambda: feed
