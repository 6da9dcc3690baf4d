"""A ``Reader`` gets, scans, counts and awaits an owner's keys at every read level, while the owner writes them."""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from dkv_harness.workloads.owners.caller import TIMEOUT_S
from dkv_harness.workloads.owners.drawing import BYTES, Drawing
from dkv_harness.workloads.owners.model.notes import Note
from dkv_harness.workloads.owners.model.operations import Command, Item, Listing, Window
from dkv_harness.workloads.owners.model.promises import Broken, Promise
from dkv_harness.workloads.owners.model.reads import (
    Miscount,
    blame_key,
    judge_awaited,
    judge_count,
    judge_items,
    judge_listing,
)
from dkv_harness.workloads.owners.model.timeline import Timeline
from dkv_harness.workloads.owners.session import Session
from dkv_harness.workloads.owners.wire import Json, Response, command_json, item_in, request

FRESHNESS_S = 0.2
UNCONFIRMED_S = 2.0
"""The tolerance by which a read may be staler than its ``freshness`` parameter allows.

It is needed because a node without a leader can only estimate how stale it is, from when it last received a message.
"""
STRONG = {"level": "strong"}
WAIT_S = 0.4
PAGE_KEYS = 1000
PAGES_MAX = 20
"""A scan is abandoned after this many pages. An owner's keys need fewer pages, unless ``limit`` is small."""


class Level(NamedTuple):
    """A read consistency level, with the query parameters and headers that request it.

    A read at this level must reflect all writes up to the time ``since_s``. ``promise`` names the guarantee that is
    violated otherwise.
    """

    promise: Promise
    since_s: float
    query: Mapping[str, Any] = {}
    headers: Mapping[str, str] = {}


class Reader:
    """Sends reads of an owner's keys, and checks each answer against the model. Its methods raise ``Broken``."""

    def __init__(self, session: Session, timeline: Timeline, drawing: Drawing) -> None:
        self._session = session
        self._timeline = timeline
        self._drawing = drawing
        self._rng = session.rng
        self._clock = session.shared.clock
        self._expect = timeline.tally.expect

    async def read_any(self) -> None:
        reads = (self._get_any, self._get_several, self._scan_any, self._scan_all, self._count)
        await self._rng.choice(reads)()

    async def get(self, key: str, node: str = "") -> None:
        level = self._level()
        forms: list[Json] = [{"encoding": "base64"}, {"encoding": "base64", "meta": 1}]
        if BYTES not in key:
            forms += [{}, {"meta": 1}, {"raw": 1}]
        form = self._rng.choice(forms)
        response = await self._ask(level, f"/v1/kv/{key}", node, **form)
        if response.code not in ("", "KEY_NOT_FOUND"):
            return
        item: Item | None
        if isinstance(response.body, bytes):
            item = Item(int(response.headers["x-dkv-revision"]), response.body.decode(errors="replace"))
        else:
            item = item_in(response.body, shows_ttl="meta" in form)
        self._judge(judge_items, self._window(level), {key: item})

    async def scan_strongly(self, folder: str = "") -> bool:
        """Scan keys with a strong read, which goes through the log and so can prove that an expiry is late.

        Return whether the scan was answered.
        """
        level = Level(Promise.READS, self._clock(), STRONG)
        return await self._scan(level, PAGES_MAX, {"prefix": self._session.prefix + folder})

    async def explain(self, miscount: Miscount) -> None:
        """Scan the keys of a wrong count, to find the one that is at fault."""
        level = Level(Promise.READS, self._clock())
        query: Json = {"prefix": miscount.prefix, "keys": 1}
        pages, _ = await self.pages(level, PAGES_MAX, query)
        if pages and pages[-1]["next"] is None:
            blame_key(self._timeline, miscount, {item["key"] for page in pages for item in page["items"]})

    async def wait(self) -> None:
        key = self._drawing.key()
        row = self._timeline.row(key)
        before = row.revision if row else 0
        conditions: list[Json] = [{}, {"until": "exists"}, {"until": "gone"}, {"revision": before}]
        condition = self._rng.choice(conditions)
        level = Level(Promise.WAITS, self._clock())
        asked = request("GET", f"/v1/wait/{key}", timeout=WAIT_S, **condition)
        response = await self._session.send_valid(asked, timeout_s=WAIT_S + TIMEOUT_S)
        if response.code not in ("", "WAIT_TIMEOUT"):
            return
        revision = response.body["revision"]
        holds = revision != condition.get("revision", 0)
        if condition.get("until") == "gone":
            holds = revision == 0
        template = "a wait for {!r} with {} got {}"
        self._expect(Promise.WAITS, holds != bool(response.code), template, key, condition, response.body)
        self._judge(judge_awaited, self._window(level), key, item_in(response.body, shows_ttl=False))

    async def _get_any(self) -> None:
        await self.get(self._drawing.key(), self._session.shared.caller.nodes()[0])  # Also at a node that is cut off.

    async def _get_several(self) -> None:
        level = self._level()
        keys = self._drawing.keys()
        meta = self._rng.random() < 0.5
        gets = [command_json(Command("get", key)) | {"meta": meta} for key in keys]
        if level.promise is Promise.READS and len(gets) > 1 and self._rng.random() < 0.3:
            weaker, stronger = self._rng.sample(gets, 2)  # The strongest level holds for all.
            weaker["level"] = "none"
            stronger["level"] = "linearizable"
            level = level._replace(query={})
        response = await self._session.send_valid(request("POST", "/", gets, level.headers, **level.query))
        if not response.code:
            items = [item_in(reply, shows_ttl=meta) for reply in response.body]
            self._expect(level.promise, len(items) == len(keys), "gets of {} got {}", keys, items)
            self._judge(judge_items, self._window(level), dict(zip(keys, items, strict=True)))

    async def _count(self) -> None:
        level = self._level()
        prefix = self._prefix()
        response = await self._ask(level, "/v1/count", prefix=prefix)
        if not response.code:
            window = self._window(level, is_one_state=not self._timeline.is_sharded)
            self._judge(judge_count, window, prefix, response.body["count"])

    async def _scan_all(self) -> None:
        await self._scan(self._level(), PAGES_MAX, {"prefix": self._session.prefix})

    async def _scan_any(self) -> None:
        rng = self._rng
        query: Json = {"prefix": self._prefix(), "limit": rng.choice((1, 3, 10, PAGE_KEYS))}
        query |= rng.choice([{}, {"after": self._drawing.key()}, {"delimiter": rng.choice(("/", "/", "/x"))}])
        query |= rng.choice([{}, {}, {"keys": 1}])
        query |= rng.choice([{}, {"snapshot": 1}])
        await self._scan(self._level(), rng.choice((2, 6)), query)

    async def _scan(self, level: Level, pages_max: int, query: Json) -> bool:
        pages, notes = await self.pages(level, pages_max, query)
        if not pages:
            return False
        if "snapshot" in query:
            window = self._window(level, until_s=notes[0].ended_s)
        else:
            is_by_group = self._timeline.is_sharded and "delimiter" in query
            window = self._window(level, is_one_state=len(pages) == 1 and not is_by_group)
        is_complete = pages[-1]["next"] is None and len(pages) < pages_max
        self._judge(judge_listing, window, listing_of(pages, query, is_complete=is_complete), notes=notes)
        return is_complete

    async def pages(self, level: Level, pages_max: int, query: Json) -> tuple[list[Json], list[Note]]:
        """Fetch a scan's pages, each from a random node, until one fails. Return the pages, and the ``Note`` of each
        request.
        """
        pages: list[Json] = []
        notes: list[Note] = []
        limit = query.get("limit", PAGE_KEYS)
        for number in range(1, pages_max + 1):
            response = await self._ask(level, "/v1/kv", last=number == pages_max or None, **query)
            if response.code:
                break
            page = response.body
            pages.append(page)
            notes.append(self._session.latest)
            size = len(page["items"]) + len(page.get("folders", ()))
            self._expect(Promise.SCANS, size <= limit, "a page with the limit {} has {} keys", limit, size)
            if page["next"] is None:
                break
            query = {"token": page["next"], "limit": limit, "keys": query.get("keys")}
            await self._session.pause(0.5)
        return pages, notes

    def _prefix(self) -> str:
        return self._rng.choice((self._session.prefix, self._drawing.folder()))

    def _level(self) -> Level:
        now_s = self._clock()
        timeline = self._timeline
        min_index = {"X-DKV-Min-Index": str(timeline.newest_revision)}
        levels = (
            Level(Promise.READS, now_s),
            Level(Promise.READS, now_s, STRONG),
            Level(Promise.STALE_READS, -math.inf, {"level": "weak"}),
            Level(Promise.STALE_READS, -math.inf, {"level": "none"}),
            Level(Promise.MIN_INDEX, timeline.newest_revision_s, {"level": "none"}, min_index),
            Level(Promise.FRESHNESS, now_s - FRESHNESS_S - UNCONFIRMED_S, {"level": "none", "freshness": FRESHNESS_S}),
        )
        return self._rng.choices(levels, (9, 2, 1, 1, 3, 3))[0]

    def _window(self, level: Level, *, until_s: float = math.inf, is_one_state: bool = True) -> Window:
        """Return the time range within which a read at ``level`` must have observed the keys. Call it as soon as the
        read is answered.
        """
        shared = self._session.shared
        now_s = self._clock()
        if level.promise is Promise.FRESHNESS and now_s >= min(shared.clocks_right_until_s, shared.links_quick_until_s):
            level = Level(Promise.STALE_READS, -math.inf)
        if shared.is_sharded and level.promise is not Promise.READS:
            is_one_state = False
        return Window(level.promise, level.since_s, min(until_s, now_s), now_s, is_one_state, level.query == STRONG)

    async def _ask(self, level: Level, path: str, node: str = "", **query: Any) -> Response:
        return await self._session.send_valid(request("GET", path, headers=level.headers, **level.query, **query), node)

    def _judge(self, judge: Callable[..., None], *arguments: object, notes: Sequence[Note] = ()) -> None:
        """Check a read with ``judge``, as soon as no write is in progress.

        ``notes`` record the read's requests, as evidence for a violation. The default is the session's latest request.
        """
        evidence = notes or [self._session.latest]

        def judge_with_evidence() -> None:
            try:
                judge(self._timeline, *arguments)
            except Broken as broken:
                broken.evidence = evidence
                raise

        self._timeline.when_settled(judge_with_evidence)


def listing_of(pages: list[Json], query: Json, *, is_complete: bool) -> Listing:
    items = []
    folders = []
    for page in pages:
        folders += page.get("folders", ())
        items += [(each["key"], item_in(each, shows_ttl=True) or Item(0)) for each in page["items"]]
    return Listing(query["prefix"], items, query.get("after", ""), is_complete, query.get("delimiter", ""), folders)
