"""Scans: pages of two keys at any node, plain ones of a state each, held ones all of the first one's."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from dkv.errors import Busy, Compacted, DkvError
from dkv.kv.structs import Page, Query
from tests.sim.clients import KEYS, Reply
from tests.sim.node import Node

if TYPE_CHECKING:
    from tests.sim.world import World

PAGE_KEYS = 2
PAUSE_S = 0.1
"""Between two pages, at most: time for some entries, a snapshot or a crash."""


class Scan:
    """One client's, judged page by page. ``finished`` is called once, whatever becomes of it."""

    def __init__(self, world: World, node: Node, finished: Callable[[], None]) -> None:
        self.world, self.node, self.finished = world, node, finished
        self._floors = {key: world.truth.floor(key) for key in KEYS}
        self._holds = world.rng.random() < 0.6
        self._held: int | None = None
        self._index = 0
        """Of the state that is held."""

    def begin(self) -> None:
        """A linearizable read of the first page."""

        def done(_: int | None, error: DkvError | None) -> None:
            if error is None and self.node.alive:
                self._first()
            else:
                self.finished()

        self.node.replica.read(Reply(done))
        self.node.wake()

    def _first(self) -> None:
        machine, now = self.node.replica.machine, self.world.clock.time
        page = machine.page(Query("k", "", PAGE_KEYS, False))
        self._index = machine.applied_index
        self._judge("", page)
        if self._holds and page.last is not None:
            try:
                self._held = self.node.held.begin(machine, now)
            except Busy:
                self.world.counts["scans refused"] += 1
        self._later(page.last)

    def _later(self, after: str | None) -> None:
        if after is None:
            self.world.counts["held scans" if self._held else "scans"] += 1
            self.finished()
        else:
            self.world.clock.after(self.world.rng.random() * PAUSE_S, lambda: self._next(after))

    def _next(self, after: str) -> None:
        if not self.node.alive:
            self.finished()
            return
        machine, query = self.node.replica.machine, Query("k", after, PAGE_KEYS, False)
        if self._held is None:
            page = machine.page(query)
            self._index = machine.applied_index
        else:
            try:
                page = self.node.held.read(self._held, query, machine, self.world.clock.time)
            except Compacted:
                self.world.counts["scans lost"] += 1
                self.finished()
                return
        self._judge(after, page)
        self._later(page.last)

    def _judge(self, after: str, page: Page) -> None:
        self.world.truth.page(self.node.me, self._index, self._floors, after, page)
