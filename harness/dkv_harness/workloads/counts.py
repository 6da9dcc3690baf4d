"""``Counts`` runs the clients of ``chaos --workload count``.

They count keys, list keys and wait for keys, while transactions and expiries change those keys. Transaction number n
makes three changes. It moves the single job key from one end of the prefix ``JOBS`` to the other, adds a key under
``DONE``, and sets the key ``STEP`` to n.

``JOBS``, ``DONE`` and ``STEP`` each lie in one slot of their own. So the transaction spans Raft groups, but a read of
any one of them sees a consistent state. ``dkv_harness.checker.counts`` checks the answers.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from itertools import count
from typing import Any
from urllib.parse import quote

from dkv.client import AsyncClient, Delete, DkvError, Get, ReadLevel, Set
from dkv.errors import BY_CODE, InternalError, WaitTimeout
from dkv_harness.checker.counts import NAME, Answers
from dkv_harness.cluster.access.exchange import Unanswered, exchange
from dkv_harness.errors import Undecided
from dkv_harness.faults.plan.plan import Plan
from dkv_harness.history.records import Check
from dkv_harness.systems.supervised.dkv import DkvSystem
from dkv_harness.workloads.key_log import KeyLog
from dkv_harness.workloads.side_client import Exercised, RunContext, SideClient
from dkv_harness.workloads.unexpected import Errors

JOBS = "count/{jobs}/"
DONE = "count/{done}/"
STEP = "count/step"
TREE = "count/tree/"
EXPIRED = "count/expired/"
IDLE = f"{JOBS}idle/"
IDLE_KEYS = 10_100
"""The number of filler keys in the middle of the prefix ``JOBS``, between the two places where the moving job key can
be.

A node examines at most 10,000 keys per page, so counting that prefix may need two pages.
"""
MOVERS = 3
"""The number of clients that each move one key back and forth between the two ends of the prefix ``IDLE``.

Such a move involves only one Raft group, and so is fast enough to happen between two pages of a count.
"""
TREE_FOLDERS = [f"{TREE}{number}/" for number in range(7)]
FOLDER_KEYS = 100
"""The number of keys in each folder under ``TREE``. These keys never change.

They are spread over nearly all slots, so every move of slots between groups moves some of them.
"""
CACHE = "count/cache{jobs}/"
CACHE_KEYS = 20_000
CACHE_S = 4.0
"""The test sets CACHE_KEYS keys that all expire at the same moment, CACHE_S after the first of them is set.

They are in the same Raft group as the prefix ``JOBS``, which is being counted. That exercises a node's slow way of
counting, because it cannot use its index while over 10,000 expired keys await removal.
"""
CACHE_PAUSE_S = 8.0
BATCH_KEYS = 1000
PREPARE_S = 30.0
"""The timeout for writing the initial keys, before the faults begin."""
TIMEOUT_S = 3.0
"""The request timeout while faults are injected.

The plan's own timeout may be too short for a transaction over three Raft groups.
"""
WAIT_S = 0.2
"""The timeout of a wait request, which is also used as a short TTL. A few transactions take about this long."""
PAUSE_S = 0.04
"""The mean pause after a request. The clients together then make about 200 requests a second."""
LEVELS: tuple[ReadLevel, ...] = ("linearizable", "linearizable", "strong")

Request = tuple[str, str, Callable[[AsyncClient], Awaitable[None]]]
"""The main key or prefix of a request, what it does in words, and the function that sends it."""


def folder_at(step: int) -> str:
    """Return the folder that holds the job key after transaction number ``step``.

    The folder sorts before the filler keys in ``IDLE`` for even steps, and after them for odd steps.
    """
    return f"{JOBS}{'az'[step % 2]}{step}/"


def _ends(mover: int) -> tuple[str, str]:
    return f"{IDLE}!{mover}", f"{IDLE}~{mover}"


class Counts(SideClient):
    """Runs the clients of the ``count`` workload for the plan's duration. ``clock`` is the history's clock."""

    def __init__(self, system: DkvSystem, plan: Plan, clock: Callable[[], float]) -> None:
        self._system = system
        self._plan = plan
        self._clock = clock
        self._rng = random.Random(f"dkv-counts {plan.seed}")
        self._numbers = count()
        self.answers = Answers(clock)
        self._log = KeyLog(NAME, clock)
        self._errors = Errors("counts", self._report)
        self._violation: Check | None = None

    async def prepare(self, context: RunContext) -> None:
        """Write the state of step 0, before any fault. Raises ``Undecided``."""
        keys = [STEP, f"{folder_at(0)}job", *(f"{IDLE}{number}" for number in range(IDLE_KEYS))]
        keys += [_ends(mover)[0] for mover in range(MOVERS)]
        keys += [f"{folder}{number}" for folder in TREE_FOLDERS for number in range(FOLDER_KEYS)]
        try:
            async with self._system.session(self._system.nodes, PREPARE_S) as client:
                for first in range(0, len(keys), BATCH_KEYS):
                    await client.batch([Set(key, "0") for key in keys[first : first + BATCH_KEYS]])
        except DkvError as error:
            raise Undecided(f"the workload's initial keys could not be written: {error}") from error

    async def run(self, context: RunContext) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(self._plan.duration_s - self._clock()), asyncio.TaskGroup() as group:
                for requests in self._clients():
                    group.create_task(self._repeat(*requests))

    def _clients(self) -> list[list[Request]]:
        """Return the requests from which each client chooses."""
        movers: list[list[Request]] = [
            [(first, f"move to {last}", partial(self._move_to_and_fro, first, last))]
            for first, last in map(_ends, range(MOVERS))
        ]
        return [
            [(STEP, "transaction", self._move_job)],
            *movers,
            [(CACHE, "fill", self._fill_cache)],
            [(JOBS, "count", self._count_jobs)],
            [(JOBS, "list", self._list_jobs), (TREE, "count and list", self._read_tree)],
            [(STEP, "get and count", self._get_step)],
            [
                (DONE, "wait and count", self._await_step),
                (STEP, "wait and count", self._await_change),
                (EXPIRED, "set, wait, count and list", self._await_expiry),
            ],
        ]

    def online_checks(self) -> list[Check]:
        return [self._violation or self.answers.check()]

    def exercised(self) -> Exercised:
        return Exercised(inconclusive=self._errors.counts)

    def _report(self, sentence: str) -> None:
        self._violation = self._violation or self._log.violation(sentence)

    async def _repeat(self, *requests: Request) -> None:
        async with self._system.session(self._system.nodes, TIMEOUT_S) as client:
            while self._clock() < self._plan.duration_s:
                key, action, send = self._rng.choice(requests)
                with self._errors.judging(), suppress(Unanswered), self._log.sending({key: action}):
                    await send(client)
                await asyncio.sleep(self._rng.uniform(0, 2 * PAUSE_S))

    async def _move_job(self, client: AsyncClient) -> None:
        step = self.answers.begin_step()
        sets = [Set(key, str(step)) for key in (f"{folder_at(step)}job", f"{DONE}{step}", STEP)]
        txn = client.txn().compare(STEP, value=str(step - 1)).then(Delete(f"{folder_at(step - 1)}job"), *sets)
        await txn.otherwise(Get(STEP)).commit()  # Only an earlier attempt at this step can fail the comparison.
        self.answers.hear_step("transaction", STEP, step, step - 1)

    async def _move_to_and_fro(self, first: str, last: str, client: AsyncClient) -> None:
        """Move a key from ``first`` to ``last`` and back, in two transactions.

        Exactly one of the two keys exists at all times, whichever of these transactions take effect.
        """
        await client.txn().then(Delete(first), Set(last, "")).commit()
        await client.txn().then(Delete(last), Set(first, "")).commit()

    async def _fill_cache(self, client: AsyncClient) -> None:
        await asyncio.sleep(CACHE_PAUSE_S)
        end_s = self._clock() + CACHE_S
        for first in range(0, CACHE_KEYS, BATCH_KEYS):
            if (ttl_s := end_s - self._clock()) > WAIT_S:
                sets = [Set(f"{CACHE}{first + number}", "", ttl=ttl_s) for number in range(BATCH_KEYS)]
                with self._errors.judging(), self._log.sending({CACHE: f"set {BATCH_KEYS} keys"}):
                    await client.batch(sets, idempotent=False)

    async def _count_jobs(self, client: AsyncClient) -> None:
        self.answers.expect("count", JOBS, await client.count(JOBS, self._rng.choice(LEVELS)), IDLE_KEYS + MOVERS + 1)

    async def _get_step(self, client: AsyncClient) -> None:
        """Read the number of the last transaction from ``STEP``, and check that the count of keys under ``DONE``
        includes it.

        The two are in different Raft groups. So the get may already show a transaction that the group of ``DONE`` has
        not finished applying, and the count must still include it.
        """
        known = self.answers.known_step
        self.answers.hear_step("get", STEP, int(await client.get(STEP) or 0), known)
        await self._count_done(client)

    async def _count_done(self, client: AsyncClient) -> None:
        known = self.answers.known_step
        self.answers.hear_step("count", DONE, await client.count(DONE, self._rng.choice(LEVELS)), known)

    async def _list_jobs(self, client: AsyncClient) -> None:
        known = self.answers.known_step
        folders = await self._folders(client, JOBS, snapshot=True)
        numbers = [folder[len(JOBS) + 1 : -1] for folder in folders]
        step = max((int(number) for number in numbers if number.isdecimal()), default=known)
        self.answers.expect("list", JOBS, folders, sorted([IDLE, folder_at(step)]))
        self.answers.hear_step("list", JOBS, step, known)

    async def _read_tree(self, client: AsyncClient) -> None:
        self.answers.expect("count", TREE, await client.count(TREE), len(TREE_FOLDERS) * FOLDER_KEYS)
        self.answers.expect("list", TREE, await self._folders(client, TREE), TREE_FOLDERS)

    async def _folders(self, client: AsyncClient, prefix: str, *, snapshot: bool = False) -> list[str]:
        size = self._rng.randint(1, 9)
        level = self._rng.choice(LEVELS)
        return [key async for key in client.keys(prefix, delimiter="/", level=level, page_size=size, snapshot=snapshot)]

    async def _await_step(self, client: AsyncClient) -> None:
        """Send a wait request for the effect of the latest known transaction or the next one. Then count the keys under
        ``DONE``.

        The count must include every transaction that the wait has observed, even if the wait ran in another Raft group.
        """
        known = self.answers.known_step
        step = max(1, known + self._rng.randrange(2))
        key, until = self._rng.choice([(f"{DONE}{step}", "exists"), (f"{folder_at(step - 1)}job", "gone")])
        has_come = await self._wait(key, f"until={until}") is not None
        self.answers.hear_step("wait", key, step if has_come else step - 1, known)
        await self._count_done(client)

    async def _await_change(self, client: AsyncClient) -> None:
        if before := await client.get_row(STEP):
            known = self.answers.known_step
            step = int(before.value)
            if changed := await self._wait(STEP, f"revision={before.revision}"):
                known = max(known, step + 1)
                step = int(changed["val"] or 0)
            self.answers.hear_step("wait", STEP, step, known)
            await self._count_done(client)

    async def _await_expiry(self, client: AsyncClient) -> None:
        prefix = f"{EXPIRED}{next(self._numbers)}/"
        await client.set(f"{prefix}folder/key", "", ttl=WAIT_S / 4)
        if await self._wait(f"{prefix}folder/key", "until=gone"):
            self.answers.expect("count", prefix, await client.count(prefix), 0)
            self.answers.expect("list", prefix, await self._folders(client, prefix), [])

    async def _wait(self, key: str, condition: str) -> Any:
        """Send a wait request to a random node, and return its answer, or None if the node reports a timeout.

        Raises ``Unanswered``, or the node's error. It uses raw HTTP, because dkv's client would retry after
        ``WAIT_TIMEOUT``. That would hide a node that wrongly times out although the condition holds.
        """
        address = self._rng.choice(self._system.roster.nodes).rest
        user = self._system.user
        path = f"/v1/wait/{quote(key)}?{condition}&timeout={WAIT_S}"
        timeout_s = WAIT_S + self._plan.timeout_s
        reply = await asyncio.to_thread(exchange, address, "GET", path, timeout_s=timeout_s, credentials=user)
        if reply.status == HTTPStatus.OK:
            return reply.body
        code = reply.body.get("code") if isinstance(reply.body, dict) else None
        if code == WaitTimeout.code:
            return None
        raise BY_CODE.get(str(code), InternalError)(reply.error)
