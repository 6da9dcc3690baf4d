"""A ``Watcher`` watches an owner's keys through dkv's client, and has each event checked.

It deliberately reads slowly at times, and reconnects after a random event at a random node.
"""

import asyncio
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import starmap

from dkv.client import AsyncClient, BadRequest, DkvError
from dkv.client.watches.watch_aio import AsyncWatch
from dkv_harness.workloads.owners.model.notes import Note
from dkv_harness.workloads.owners.model.operations import Change
from dkv_harness.workloads.owners.model.promises import Broken, Promise, judged_event
from dkv_harness.workloads.owners.model.timeline import Timeline
from dkv_harness.workloads.owners.model.watches import Mirror
from dkv_harness.workloads.owners.session import Session
from dkv_harness.workloads.owners.wire import request

OPEN_S = 0.5
"""The timeout for opening a watch. It is short, because the owner's writes wait for it."""
EVENTS_AT_A_NODE = (1, 3, 10, 30, 100, 700)
"""The choices for how many events a watcher reads before it closes its stream and resumes from its cursor.

Many of these interruptions fall between two events of one write.
"""
DAWDLES_S = (0.0, 0.0, 0.0, 0.0, 0.3, 2.0)
"""The choices for how long a watcher leaves its stream unread, and for how long it waits before it reconnects."""
KEPT_EVENTS = 1000
SHOWN_EVENTS = 4
SHOWN_RESUMES = 3
"""The limits on the watch activity in a violation's report.

The report shows the start of the watch, its last SHOWN_RESUMES reconnections, and its last SHOWN_EVENTS events for the
affected key.
"""


class Watcher:
    """Watches the key ``name`` if ``is_key`` is true, and otherwise the prefix ``name``.

    The caller must not send any write between creating this object and the return of ``open``. ``kind`` is a label that
    tells a client's several watches apart in a report.
    """

    def __init__(
        self, session: Session, timeline: Timeline, client: AsyncClient, name: str, kind: str, *, is_key: bool
    ) -> None:
        self.mirror = Mirror(timeline, name, is_key=is_key)
        self.is_open = False
        self.heard_s = 0.0
        self.hurries = False
        """Once this is set, the watcher stops its deliberate delays and reconnections, so that it catches up fast."""
        self._session = session
        self._timeline = timeline
        self._name = name
        self._watch = partial(client.watch, key=name) if is_key else partial(client.watch, name)
        self._events: AsyncWatch = self._watch()
        self._next_page: str | None = None
        self._title = f"{kind} watch {name}"
        self._start: list[Note] = []
        self._resumes: list[Note] = []
        self._judged = deque[tuple[float, Change]](maxlen=KEPT_EVENTS)

    async def open(self, *, by_scan: bool) -> None:
        """Open the watch: at the cursor of a new scan if ``by_scan`` is true, and otherwise without a cursor.

        Afterwards, ``is_open`` says whether that succeeded.
        """
        if by_scan:
            page = await self._session.send_valid(request("GET", "/v1/kv", prefix=self._name, limit=2), "", OPEN_S)
            if not page.code:
                self._start_at(page.body["token"], "a scan")
                self._next_page = page.body["next"]
                self.is_open = True
            return
        try:
            async with asyncio.timeout(OPEN_S):
                await self._events.__aenter__()
        except (DkvError, TimeoutError) as error:
            self._timeline.tally.give_up(error)
        else:
            self._start.append(self._note("starts without a cursor"))
            self.is_open = True

    async def follow(self, lasting_s: float | None) -> None:
        """Read and check the watch's events, for ``lasting_s`` or until an error such as ``COMPACTED``. Raises
        ``Broken``.
        """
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
        except TimeoutError:
            self._note("ends as planned")
        except DkvError as error:
            self._note(f"ends with {type(error).__name__}")
            self._timeline.tally.give_up(error)
        finally:
            self.is_open = False
            await self._events.aclose()

    @contextmanager
    def explaining(self) -> Iterator[None]:
        """Add the watch's last steps as evidence to a ``Broken`` that the block raises because the watch
        stayed silent.
        """
        try:
            yield
        except Broken as broken:
            self._explain(broken, self._note("is silent"))
            raise

    async def _turn_page(self) -> None:
        """If the scan that started this watch has a second page, fetch it and start the watch from its cursor instead.

        This tests that a later page's cursor also delivers every change since the first page.
        """
        if self._next_page is not None:
            await self._session.pause(4)
            page = await self._session.send_valid(request("GET", "/v1/kv", token=self._next_page, limit=2))
            if not page.code:
                self._start_at(page.body["token"], "that scan's second page instead")

    def _start_at(self, cursor: str, source: str) -> None:
        """Use the cursor of the page that has just arrived."""
        self._events = self._watch(token=cursor)
        self._start.append(self._session.latest)
        self._start.append(self._note(f"starts at the cursor of {source}"))

    async def _take_events(self) -> str:
        """Read and check a random number of events, and return the cursor from which the watch resumes after them."""
        count = self._session.rng.choice(EVENTS_AT_A_NODE)
        change = await self._take_event()
        await self._dawdle()
        for _ in range(count - 1):
            change = await self._take_event()
        while self.hurries:
            await self._take_event()
        self._resumes.append(self._note(f"resumes after {change}"))
        return self._events.token

    async def _take_event(self) -> Change:
        event = judged_event(Promise.WATCHES, await anext(self._events, None))
        self.heard_s = self._session.shared.clock()
        change = Change(event.kind, event.key, event.val, event.revision)
        self._timeline.when_settled(partial(self._judge, change, self.heard_s))
        return change

    def _judge(self, change: Change, heard_s: float) -> None:
        try:
            self.mirror.hear(change, heard_s)
        except Broken as broken:
            self._explain(broken, self._event_note(heard_s, change))
            raise
        self._judged.append((heard_s, change))

    def _explain(self, broken: Broken, wrong: Note) -> None:
        key = self._session.key_in(str(broken))
        events = [each for each in self._judged if each[1].key == key][-SHOWN_EVENTS:]
        resumes = [note for note in self._resumes if note.ended_s < wrong.ended_s][-SHOWN_RESUMES:]
        broken.evidence = [*self._start, *resumes, *starmap(self._event_note, events), wrong]

    def _event_note(self, heard_s: float, change: Change) -> Note:
        return Note(heard_s, heard_s, self._title, str(change))

    async def _dawdle(self) -> None:
        if not self.hurries:
            await asyncio.sleep(self._session.rng.choice(DAWDLES_S))

    def _note(self, what: str) -> Note:
        self._session.note(self._session.shared.clock(), self._title, what)
        return self._session.latest
