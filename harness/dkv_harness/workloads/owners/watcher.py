"""A ``Watcher`` follows an owner's keys through dkv's client. It dawdles, and resumes after any event at any node."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial

from dkv.client import AsyncClient, BadRequest, DkvError
from dkv.client.watches.watch_aio import AsyncWatch
from dkv_harness.workloads.owners.model.operations import Change
from dkv_harness.workloads.owners.model.promises import Broken, Promise
from dkv_harness.workloads.owners.model.timeline import Timeline
from dkv_harness.workloads.owners.model.watches import Mirror
from dkv_harness.workloads.owners.session import Session
from dkv_harness.workloads.owners.wire import request

OPEN_S = 0.5
"""The timeout for opening a watch. It is short, because the owner's writes wait for it."""
EVENTS_AT_A_NODE = (1, 3, 10, 30, 100, 700)
"""The choices for how many events a watcher takes before it resumes. Many of these ends fall within one write."""
DAWDLES_S = (0.0, 0.0, 0.0, 0.0, 0.3, 2.0)
"""The choices for how long it leaves a stream unread, and for how long it then stays away."""


class Watcher:
    """Watches ``name``, a prefix unless ``is_key``. No write may be sent from its creation until ``open`` returns."""

    def __init__(self, session: Session, timeline: Timeline, client: AsyncClient, name: str, *, is_key: bool) -> None:
        self.mirror = Mirror(timeline, name, is_key=is_key)
        self.is_open = False
        self.heard_s = 0.0
        self.hurries = False
        """Once set, it neither dawdles nor resumes."""
        self._session = session
        self._timeline = timeline
        self._name = name
        self._watch = partial(client.watch, key=name) if is_key else partial(client.watch, name)
        self._events: AsyncWatch = self._watch()
        self._next_page: str | None = None

    async def open(self, *, by_scan: bool) -> None:
        """Begin at a scan's cursor, or without one. ``is_open`` says whether that has worked."""
        if by_scan:
            page = await self._session.send_valid(request("GET", "/v1/kv", prefix=self._name, limit=2), "", OPEN_S)
            if not page.code:
                self._events = self._watch(token=page.body["token"])
                self._next_page = page.body["next"]
                self.is_open = True
            return
        with suppress(DkvError, TimeoutError):
            async with asyncio.timeout(OPEN_S):
                await self._events.__aenter__()
            self.is_open = True

    async def follow(self, lasting_s: float | None) -> None:
        """Have the events judged, for ``lasting_s`` or until an error such as ``COMPACTED``. Raises ``Broken``."""
        try:
            async with asyncio.timeout(lasting_s):
                await self._turn_page()
                while True:
                    cursor = await self._take_events()
                    await self._events.aclose()
                    await self._dawdle()
                    self._events = self._watch(token=cursor)
        except BadRequest as error:
            raise Broken(Promise.WATCHES, f"a watch of {self._name!r} could not resume: {error}") from error
        except (DkvError, TimeoutError) as error:
            self._note(f"ends with {type(error).__name__}")
        finally:
            self.is_open = False
            await self._events.aclose()

    async def _turn_page(self) -> None:
        """Take the cursor of the scan's next page, which must deliver every change since the first page too."""
        if self._next_page is not None:
            await self._session.pause(4)
            page = await self._session.send_valid(request("GET", "/v1/kv", token=self._next_page, limit=2))
            if not page.code:
                self._events = self._watch(token=page.body["token"])

    async def _take_events(self) -> str:
        """Take some events, and return the cursor after them."""
        count = self._session.rng.choice(EVENTS_AT_A_NODE)
        change = await self._take_event()
        await self._dawdle()
        for _ in range(count - 1):
            change = await self._take_event()
        while self.hurries:
            await self._take_event()
        self._note(f"resumes after {change}")
        return self._events.token

    async def _take_event(self) -> Change:
        event = await anext(self._events)
        self.heard_s = self._session.shared.clock()
        change = Change(event.kind, event.key, event.val, event.revision)
        self._timeline.when_settled(partial(self.mirror.hear, change, self.heard_s))
        return change

    async def _dawdle(self) -> None:
        if not self.hurries:
            await asyncio.sleep(self._session.rng.choice(DAWDLES_S))

    def _note(self, what: str) -> None:
        self._session.note(self._session.shared.clock(), f"watch {self._name}", what)
