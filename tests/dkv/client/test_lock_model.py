"""Seeded programs run on a shared lock object and on ``threading.Lock`` or ``asyncio.Lock``, side by side.

The standard lock says who gets the lock and when it is locked. ``Program`` adds the rule of ``Lock``'s docstring: who
gets which answer, and what becomes of a lost grant. Each step ends before the next begins, but one caller may wait.
"""

import asyncio
import inspect
import random
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from contextvars import Context, copy_context
from dataclasses import dataclass
from functools import partial

import pytest

from dkv.client import AsyncLock, BadArgument, DkvError, Lock, LockLost
from dkv.client.locking import locks
from dkv.client.locking.callers import Start
from dkv.client.locking.entries import Entries, Entry
from dkv.client.locking.locks import Terms
from tests.dkv.client.lock_cluster import TTL_S, Cluster
from tests.system.processes import PATIENCE_S


class InThread:
    """A thread, or a request that a pool's thread serves. ``do`` returns the result, or the class of the error."""

    def __init__(self, context, thread):
        self.context = context
        self.runner = thread

    async def do(self, work):
        try:
            return await asyncio.wrap_future(self.runner.submit(self.context.run, work))
        except DkvError as error:
            return type(error)


class InTask:
    def __init__(self, context):
        self.work = asyncio.Queue()
        self.results = asyncio.Queue()
        self.runner = asyncio.create_task(self.serve(), context=context)

    async def serve(self):
        while work := await self.work.get():
            try:
                result = work()
                self.results.put_nowait(await result if inspect.isawaitable(result) else result)
            except DkvError as error:
                self.results.put_nowait(type(error))

    async def do(self, work):
        self.work.put_nowait(work)
        return await self.results.get()


@dataclass(eq=False)
class Use:
    owner: object
    held: object
    token: int
    block: object
    """What ``with`` has entered, or None for ``acquire``."""
    workers: set
    is_lost: bool = False


class Program:
    def __init__(self, kind, seed, ends, seen):
        self.kind = kind
        self.rng = random.Random(seed)
        self.ends = ends
        self.seen = seen
        self.cluster = Cluster()
        terms = Terms.of("a", TTL_S, PATIENCE_S, "")
        if kind == "tasks":
            self.lock = AsyncLock(terms, self.cluster.run_async, None, None, lambda: self.cluster)
        else:
            self.lock = Lock(terms, self.cluster.run, None, lambda: self.cluster)
        self.standard = asyncio.Lock() if kind == "tasks" else threading.Lock()
        self.enter, self.exit = ("__aenter__", "__aexit__") if kind == "tasks" else ("__enter__", "__exit__")
        self.actors = [self.new_actor(Context()) for _ in range(2)]
        self.actors.append(InThread(Context(), self.actors[0].runner) if kind == "pool" else self.new_actor(Context()))
        self.uses = []
        self.open = []
        self.released = []
        self.users = set()
        self.works_for = {}
        """For each actor, the nearest one that had entered the object: itself or an ancestor."""
        self.has_overlapped = False
        self.turn = self.waiter = self.wait = None

    def new_actor(self, context):
        if self.kind == "tasks":
            return InTask(context)
        thread = ThreadPoolExecutor(1)
        self.ends.callback(thread.shutdown, wait=False)
        return InThread(context, thread)

    def any_actor(self):
        return self.rng.choice([each for each in self.actors if not self.waiter or each.runner != self.waiter.runner])

    async def run(self):
        steps = [self.take] * 3 + [self.end] * 2 + [self.release_object, self.lose, self.start_worker, self.wrap]
        try:
            for _ in range(30):
                await self.rng.choice(steps)(self.any_actor())
                await self.ask(self.any_actor())
            while self.open:
                await self.end(self.any_actor())
            assert (sorted(self.cluster.released), self.cluster.leases) == ([use.token for use in self.uses], set())
        finally:
            for entry in self.lock._entries._queue.copy():  # After a failure, no thread goes on waiting.
                entry.wake()

    async def take(self, actor):
        way = self.rng.choice(["with", "acquire", "try"])
        work = {
            "with": getattr(self.lock, self.enter),
            "acquire": self.lock.acquire,
            "try": partial(self.lock.acquire, blocking=False),
        }[way]
        if way != "try" and self.turn and self.turn.owner is actor:
            self.seen["entered again"] += 1
            assert await actor.do(work) is BadArgument
            return
        if way != "try" and self.waiter:
            return
        self.users.add(actor)
        self.works_for[actor] = actor
        self.has_overlapped |= bool(self.open)
        if not self.standard.locked():
            await self.granted(actor, way, actor.do(work))
        elif way == "try":
            assert not await actor.do(work)
        else:
            self.seen["waited"] += 1
            waiting = asyncio.create_task(actor.do(work))
            while len(self.lock._entries) < 2:
                assert not waiting.done(), "the caller did not wait"
                await asyncio.sleep(0)
            self.waiter = actor
            self.wait = partial(self.granted, actor, way, waiting)

    async def granted(self, actor, way, result):
        assert await self.standard.acquire() if self.kind == "tasks" else self.standard.acquire(blocking=False)
        held = await result
        assert isinstance(held, type(self.lock))
        self.turn = Use(actor, held, len(self.uses) + 1, self.lock if way == "with" else None, {actor})
        self.uses.append(self.turn)
        self.open.insert(0, self.turn)

    async def pass_turn(self):
        self.standard.release()
        self.turn = None
        if self.waiter:
            self.waiter = None
            await self.wait()

    async def ended(self, use, result):
        assert result is (LockLost if use.is_lost else None)
        self.open.remove(use)
        self.released.append(use.token)
        if use is self.turn:
            await self.pass_turn()

    async def end(self, actor):
        """Any actor ends a block or releases a handle, and a second release ends nothing."""
        if self.open:
            use = self.rng.choice(self.open)
            work = partial(getattr(use.block, self.exit), None, None, None) if use.block else use.held.release
            await self.ended(use, await actor.do(work))
            assert await actor.do(use.held.release) is BadArgument

    def is_within(self, actor, use):
        return actor in use.workers and self.works_for[actor] is use.owner

    def may_release(self, actor, use):
        if self.has_overlapped:
            return actor is use.owner
        return len(self.users) == 1 or actor not in self.works_for or self.is_within(actor, use)

    async def release_object(self, actor):
        use = next((use for use in self.open if self.may_release(actor, use)), None)
        result = await actor.do(self.lock.release)
        if use is None or use.block:
            assert result is BadArgument
        else:
            await self.ended(use, result)

    async def wrap(self, actor):
        """The actor enters what its ``acquire`` has returned."""
        if (use := self.turn) and use.owner is actor and not use.block:
            use.block = await actor.do(getattr(use.held, self.enter))
            assert use.block is use.held

    async def lose(self, actor):
        if self.turn:
            self.seen["lost a block" if self.turn.block else "lost a grant of acquire"] += 1
            self.turn.is_lost = True
            self.cluster.expire()
            assert self.turn.block or self.lock._entries.first is not self.turn.held._handle_of
            if not self.turn.block:
                await self.pass_turn()

    async def start_worker(self, actor):
        worker = self.new_actor(await actor.do(copy_context))
        self.actors.append(worker)
        if actor in self.works_for:
            self.works_for[worker] = self.works_for[actor]
        for use in self.open:
            if actor in use.workers:
                use.workers.add(worker)

    async def ask(self, actor):
        valid = self.turn if self.turn and not self.turn.is_lost else None
        is_within = valid is not None and self.is_within(actor, valid)
        is_held = is_within or (valid is not None and self.may_release(actor, valid))
        has_token = is_within or (is_held and len(self.users) == 1)
        if valid and not has_token and any(actor in use.workers - {use.owner} for use in self.uses):
            self.seen["a late worker asked"] += 1
        assert await actor.do(lambda: (self.lock.locked(), self.lock.is_held)) == (self.standard.locked(), is_held)
        assert await actor.do(lambda: self.lock.token) == (valid.token if has_token else LockLost)
        assert [use.held.token for use in self.uses if use.held.is_held] == ([valid.token] if valid else [])
        assert self.cluster.released == self.released


def run_programs(kind, monkeypatch, seeds=range(12)):
    seen = Counter()

    async def run(seed):
        with ExitStack() as ends:
            program = Program(kind, seed, ends, seen)
            monkeypatch.setattr(locks, "now", lambda: program.cluster.now)
            await asyncio.wait_for(program.run(), PATIENCE_S)

    for seed in seeds:
        asyncio.run(run(seed))
    return seen


@pytest.mark.parametrize("kind", ["threads", "pool", "tasks"])
def test_a_shared_lock_behaves_like_a_standard_library_lock_except_as_documented(kind, monkeypatch):
    seen = run_programs(kind, monkeypatch)
    assert seen.keys() == {"entered again", "waited", "lost a block", "lost a grant of acquire", "a late worker asked"}


@pytest.mark.parametrize(
    ("kind", "owner", "name", "broken"),
    [
        ("pool", Start, "is_own", lambda start: start.user.thread is threading.current_thread()),
        ("tasks", Start, "is_own", Start.is_inherited),
        ("tasks", Entry, "includes_caller", Entry.is_callers),
        ("tasks", Entry, "includes_caller", lambda entry: True),
        ("tasks", Entries, "caller_means_another", lambda entries, entry: False),
        ("tasks", Entries, "pass_over_lost", lambda entries: None),
    ],
)
def test_the_random_lock_programs_detect_each_injected_bug(kind, owner, name, broken, monkeypatch):
    monkeypatch.setattr(owner, name, broken)
    with pytest.raises(AssertionError):
        run_programs(kind, monkeypatch)
