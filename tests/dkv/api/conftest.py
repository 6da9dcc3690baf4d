"""A node's edge on a real socket, over fakes that answer as they are told."""

import asyncio
import io
import json
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

import aiohttp
import pytest
import uvloop

from dkv.api.admission.limits import Limits
from dkv.api.handling import OnFollower
from dkv.api.openapi.document import _errors_of
from dkv.api.openapi.operations import OPERATIONS
from dkv.api.server import ApiServer
from dkv.directory import JoinAnswer, JoinRequest
from dkv.errors import LeaderHint
from dkv.kv import features
from dkv.kv.batches import check_values
from dkv.kv.commands import Batch, Command, Result, encode_batch
from dkv.kv.log_clock import MarkClock
from dkv.kv.state_machine import KeyValue
from dkv.kv.versions.notes import Retentions
from dkv.kv.versions.rules import rules_in
from dkv.protocol import marks
from dkv.protocol.du import SizesPage
from dkv.protocol.levels import Level
from dkv.runtime.clock import MonotonicClock
from dkv.runtime.metrics import Metrics
from dkv.store.contract import Inspector, InspectReply, ReadReply, Scan, ScanReply, View
from dkv.store.locks import LockWaiters
from dkv.store.scans import Scans
from dkv.store.sizes import SizesQuery
from dkv.store.store import Store


@dataclass
class FakeStore:
    """One node's state machine. ``fail``: raised by every call. ``gate``: what every call waits for first."""

    name: str = "n1"
    leader: LeaderHint | None = field(default_factory=lambda: LeaderHint("n1", "127.0.0.1:1"))
    fail: BaseException | None = None
    gate: asyncio.Event | None = None
    entered: asyncio.Event = field(default_factory=asyncio.Event)
    cluster: str = "c1"
    machine: KeyValue = field(default_factory=KeyValue)
    index: int = 10
    mark_clock: MarkClock = field(default_factory=MarkClock)
    writes: list[tuple[Command, ...]] = field(default_factory=list)
    reads: list[dict[str, Any]] = field(default_factory=list)
    deadlines: list[float] = field(default_factory=list)
    tasks: set[asyncio.Task[Any]] = field(default_factory=set)
    scans: Scans | None = None
    lock_waiters: LockWaiters | None = None
    members: dict[str, LeaderHint] = field(default_factory=dict)
    has_majority: bool = False

    def system(self) -> Mapping[str, Any]:
        return self.machine.system

    def retentions(self) -> Retentions:
        return Retentions([rules_in(self.machine.system)])

    @property
    def applied_index(self) -> int:
        return self.index

    def view(self) -> View:
        return View(self.name, self.leader, 7, self.index)

    async def _meet(self, deadline: float) -> None:
        self.deadlines.append(deadline)
        self.entered.set()
        if self.gate is not None:
            await self.gate.wait()
        if self.fail is not None:
            raise self.fail

    async def write(self, commands: Sequence[Command], *, deadline: float) -> list[Result]:
        await self._meet(deadline)
        check_values(commands, self.machine.value_bytes_max)
        self.writes.append(tuple(commands))
        self.index += 1
        results = self.machine.apply(self.index, encode_batch(Batch(1, list(commands))))
        self.locks().follow()
        return results

    async def read(
        self,
        keys: Sequence[str],
        level: Level,
        *,
        deadline: float,
        min_index: int = 0,
        freshness_s: float | None = None,
    ) -> ReadReply:
        await self._meet(deadline)
        self.reads.append({"keys": list(keys), "level": level, "min_index": min_index, "freshness_s": freshness_s})
        return ReadReply([self.machine.get(key) for key in keys], self.index, level)

    async def inspect(self, inspector: Inspector, level: Level, *, deadline: float, **options: Any) -> InspectReply:
        await self._meet(deadline)
        self.reads.append({"level": level, **options})
        return InspectReply(inspector(self.machine), self.index, level)

    async def scan(self, scan: Scan, *, deadline: float) -> ScanReply:
        return await self._scans().scan(scan, deadline=deadline)

    async def count(self, scan: Scan, *, deadline: float) -> InspectReply:
        return await self._scans().count(scan, deadline=deadline)

    async def sizes(self, query: SizesQuery, *, deadline: float) -> SizesPage:
        return await self._scans().sizes(query, deadline=deadline)

    def _scans(self) -> Scans:
        if self.scans is None:
            self.scans = Scans(self, MonotonicClock(), cluster="c1", group=1, node=self.name, first_number=1)
        return self.scans

    def member(self, name: str) -> LeaderHint | None:
        return self.members.get(name)

    def locks(self) -> LockWaiters:
        if self.lock_waiters is None:
            self.lock_waiters = LockWaiters(lambda: self.machine, lambda: self.fail is None)
        return self.lock_waiters

    def time_ms(self) -> int:
        return 1

    def mark(self, floor: int = 0) -> int:
        if self.machine.feature_level < features.MARKED_CALLS:
            return marks.EARLIEST
        return self.mark_clock.mark(self.machine.ids.newest_mark, max(floor, self.machine.ids.highest_floor), 0.0)

    def stored_bytes(self, key: str) -> int:
        return self.machine.stored_bytes(key)

    def page_bytes(self, scan: Scan) -> int:
        return self._scans().page_bytes(scan, [self.machine])

    def leader_of(self, group: int) -> str | None:
        return self.leader and self.leader.id

    def expects_leader(self) -> bool:
        return self.has_majority

    def check_leader(self) -> None:
        if self.fail is not None:
            raise self.fail

    def check_leader_for(self, commands: Sequence[Command]) -> None:
        self.check_leader()

    def write_queue(self, commands: Sequence[Command], group: int) -> None:
        return None

    def read_queue(self, keys: Sequence[str], group: int) -> None:
        return None

    def begin_split_write(self, commands: Sequence[Command], ticket: Any, *, deadline: float) -> None:
        self.begin_write(commands, ticket, deadline=deadline)

    def begin_write(self, commands: Sequence[Command], ticket: Any, *, deadline: float) -> None:
        self._begin(self.write(commands, deadline=deadline), ticket)

    def begin_read(self, keys: Sequence[str], level: Level, ticket: Any, **options: Any) -> None:
        self._begin(self.read(keys, level, **options), ticket)

    def _begin(self, call: Any, ticket: Any) -> None:
        """Like a store: refused at once, answered at once, or answered later."""
        task = asyncio.ensure_future(call)
        self.tasks.add(task)
        task.add_done_callback(lambda done: self._end(done, ticket))

    def _end(self, task: asyncio.Task[Any], ticket: Any) -> None:
        self.tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            ticket.fail(error)
        elif not task.cancelled():
            ticket.complete(task.result())


@dataclass
class FakeOperations:
    """Answers, and remembers what it was asked. ``fail``: raised by what changes something."""

    known_leader: LeaderHint | None = field(default_factory=lambda: LeaderHint("n1", "127.0.0.1:1"))
    checks: dict[str, str] = field(default_factory=lambda: {"leader": "ok", "disk": "ok"})
    fail: BaseException | None = None
    calls: list[tuple[Any, ...]] = field(default_factory=list)
    history_at: LeaderHint | None = None

    def status(self) -> dict[str, Any]:
        return {"id": "n1", "role": "leader"}

    def members_digest(self) -> str:
        return "0123abcd"

    def nodes(self) -> dict[str, Any]:
        return {"members": ["n1"]}

    def leader(self) -> LeaderHint | None:
        return self.known_leader

    def hashkv(self) -> dict[str, Any]:
        return {"index": 3, "digest": "ab"}

    async def readiness(self, deadline: float) -> dict[str, str]:
        return self.checks

    def check_groups(self) -> str:
        return "ok"

    async def transfer(self, target: str | None, deadline: float) -> LeaderHint:
        self._call("transfer", target)
        return LeaderHint("n2", "127.0.0.1:2")

    async def join(self, request: JoinRequest, deadline: float) -> JoinAnswer:
        self._call("join", request)
        return JoinAnswer("c", "n1.00000000", "n1.00000000")

    async def leave(self, deadline: float) -> None:
        self._call("leave")

    async def remove(self, name: str, deadline: float) -> None:
        self._call("remove", name)

    async def shards(self, *, figures: bool, deadline: float = 0.0) -> dict[str, Any]:
        return {"version": 0}

    async def place(self, order: Any, deadline: float) -> None:
        self._call("place", order)

    async def find_history(self, index: int, deadline: float) -> LeaderHint | None:
        return self.history_at

    def _call(self, *call: Any) -> None:
        if self.fail is not None:
            raise self.fail
        self.calls.append(call)


@dataclass
class Edge:
    """A running server, and a client that follows no redirects."""

    port: int
    server: ApiServer
    store: FakeStore
    operations: FakeOperations
    session: aiohttp.ClientSession
    fatal: list[BaseException]

    @property
    def rest(self) -> str:
        return f"127.0.0.1:{self.port}"

    async def ask(self, method: str, target: str, body: Any = None, **headers: str) -> Answer:
        """``body``: bytes as they are, anything else as JSON. ``headers``: underscores for hyphens."""
        content = body if isinstance(body, bytes) else json.dumps(body).encode()
        data = {} if body is None else {"data": io.BytesIO(content)}
        named = {name.replace("_", "-"): text for name, text in headers.items()}
        url = f"http://{self.rest}{target}"
        request = self.session.request(method, url, headers=named, allow_redirects=False, **data)
        async with request as response:
            content = await response.read()
            self._check_documented(method, target.partition("?")[0], response.status)
            is_json = response.content_type == "application/json" and content
            return Answer(response.status, json.loads(content) if is_json else content, response.headers)

    def _check_documented(self, method: str, path: str, status: int) -> None:
        """Every status that any test meets is in the OpenAPI document, unless a fake was told to fail with it."""
        routes = self.server._routes
        route = routes._exact.get(path) or next(
            (each for start, each in routes._prefixes if path.startswith(start)), None
        )
        about = route and OPERATIONS.get(f"{method} {route.template}")
        if about and not (getattr(self.store, "fail", None) or self.operations.fail):
            listed = {200, 304 * about.may_be_unmodified, *(error.status for error in _errors_of(about, route.need))}
            assert status in listed, f"OpenAPI lacks {status} for {method} {route.template}"


@dataclass
class Answer:
    """What came back; ``body`` is decoded if it is JSON."""

    status: int
    body: Any
    headers: Mapping[str, str]


def pytest_asyncio_loop_factories(config: Any, item: Any) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    """The loop that nodes run on: its transports differ from asyncio's own."""
    return {"uvloop": uvloop.new_event_loop}


StartEdge = Callable[..., AbstractAsyncContextManager[Edge]]


@pytest.fixture(params=[True, False], ids=["lane", "full"])
def start_edge(request: pytest.FixtureRequest) -> StartEdge:
    """``async with start_edge(...) as edge``; several can run at once. Every test runs with and without the lane."""
    with_lane = request.param

    @asynccontextmanager
    async def start(
        store: FakeStore | None = None,
        operations: FakeOperations | None = None,
        limits: Limits | None = None,
        on_follower: OnFollower = OnFollower.REDIRECT,
        cors_origins: Sequence[str] = (),
        fast_lane: bool = with_lane,
        **more: Any,
    ) -> AsyncIterator[Edge]:
        store, operations = store or FakeStore(), operations or FakeOperations()
        fatal: list[BaseException] = []
        feed, served = (store.feed, store.store) if hasattr(store, "feed") else (None, Store(store))
        server = ApiServer(
            served,
            operations,
            Metrics("0.0.0"),
            on_fatal=fatal.append,
            on_follower=on_follower,
            limits=limits or Limits(drain_timeout_s=0.2),
            cors_origins=cors_origins,
            fast_lane=fast_lane,
            **more,
        )
        if feed is not None:
            server.serve_watches(feed)
        port = await server.start("127.0.0.1", 0)
        try:
            async with aiohttp.ClientSession(max_field_size=2**15) as session:
                yield Edge(port, server, store, operations, session, fatal)
        finally:
            await server.stop()

    return start
