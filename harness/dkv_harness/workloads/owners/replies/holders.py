"""The programs that hold something with a TTL: a lock, an election, and an ephemeral key."""

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

from dkv.client import DkvError, locks
from dkv.client.locking.locks import RELEASE_TIMEOUT_S
from dkv_harness.workloads.owners.model.promises import Promise, ServicePromise
from dkv_harness.workloads.owners.replies import judges
from dkv_harness.workloads.owners.replies.bench import ROUND_S, SETTLE_S, WAIT_S, Bench
from dkv_harness.workloads.owners.scripts import holds
from dkv_harness.workloads.owners.scripts.either_client import CLIENT_TIMEOUT_S, EitherClient

LOCK_TTL_S = 2.0
KEY_TTL_S = 4.0
"""It is longer than a call's timeout, so that a call can fail while the key lives on."""
RIVAL_TTL_S = 10.0
RIVAL_HOLDS_S = 0.4
REPLY_S = 0.1
"""The time in which a client reads a late reply, and the tolerance for a TTL that a node reports."""
ENTRY_S = WAIT_S + RELEASE_TIMEOUT_S
"""The time in which a lock's block is entered. A wait that has timed out still leaves the lock's queue."""
HELD_SHARE = 0.5
"""A clean trial stays in its block for this share of the TTL, which includes one renewal."""
CLIENT = "the client"
RIVAL = "the rival"
"""The labels of the two contenders."""


@dataclass
class Block:
    """A ``with`` block of the lock."""

    label: str
    held: Any
    token: int
    is_open: bool = True
    is_overtaken: bool = False
    """Whether a later holder's block began while this one was open."""


class Contest:
    """The client and the rival compete for one lock, or in one election."""

    def __init__(self, bench: Bench, *, is_election: bool) -> None:
        self._bench = bench
        self._is_election = is_election
        self._name = bench.prefix + ("election" if is_election else "lock")
        self._blocks: list[Block] = []

    async def contend(self) -> None:
        """The client asks for the lock, and the rival does so as soon as the client has been answered."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._hold_as_successor())
            await self._hold_until_repaired()

    async def contend_behind_rival(self) -> None:
        """The rival holds the lock until the client waits for it, however slow the machine is."""
        async with asyncio.TaskGroup() as group, self._rival_block():
            group.create_task(self.contend())
            while not (await self._lock_state()).waiting:  # noqa: ASYNC110 - trials time out
                await asyncio.sleep(REPLY_S)

    async def _hold_until_repaired(self) -> None:
        """Hold the lock. If its release meets the fault, hold it again, since a late release must not end that hold."""
        await self._hold()
        self._bench.stop_counting()
        if self._bench.is_within(LOCK_TTL_S):
            await self._hold()

    async def _hold(self) -> None:
        bench = self._bench
        told = threading.Event()
        api = bench.client.api
        take = api.election(self._name).campaign if self._is_election else partial(api.lock, self._name)
        lock = take(label=CLIENT, ttl=LOCK_TTL_S, timeout=WAIT_S, on_lost=told.set)
        async with AsyncExitStack() as stack:
            hold = await bench.waited(stack.enter_async_context(bench.client.holding(lock, ENTRY_S)))
            block = self._begin(CLIENT, hold.held)
            await asyncio.sleep(HELD_SHARE * LOCK_TTL_S)
            for after_s in (REPLY_S, LOCK_TTL_S):
                await bench.outlast(after_s)
                await self._check_holder(block)
            if block.is_overtaken:
                sentence = f"{self._name!r} had passed to the rival, but on_lost was not called"
                await bench.expect_soon(ServicePromise.ON_LOST, told.is_set, sentence)
            block.is_open = False
            left_s = bench.clock()
        is_released = bench.clock() - left_s < holds.RELEASE_S
        reported = hold.loss or ("on_lost" if told.is_set() else None)
        bench.note("the client leaves its block", repr(reported))
        if block.is_overtaken:
            sentence = f"{self._name!r} had passed to the rival, but its block raised no LockLost"
            bench.expect_that(ServicePromise.LOCK_LOST, hold.loss, sentence)
        elif locks.now() < hold.safe_until:
            sentence = f"{self._name!r} was still held when its block had ended, but the client reported {reported!r}"
            bench.expect_that(ServicePromise.NO_FALSE_LOSS, reported is None, sentence)
            if is_released and not bench.has_had_faults():
                holds.expect_freed(bench, self._name, await self._holder(), block.token)

    async def _hold_as_successor(self) -> None:
        await self._bench.first_reply.wait()
        async with self._rival_block():
            pass

    @asynccontextmanager
    async def _rival_block(self) -> AsyncIterator[None]:
        """Hold the lock for the block and a bit longer. During the fault, hold it until the client's retries arrive."""
        bench = self._bench
        lock = bench.rival.lock(self._name, label=RIVAL, ttl=RIVAL_TTL_S, timeout=WAIT_S)
        async with EitherClient(bench.rival).entered(lock) as held:
            block = self._begin(RIVAL, held)
            yield
            await asyncio.sleep(RIVAL_HOLDS_S)
            await bench.outlast()
            await self._check_holder(block)
            block.is_open = False

    def _begin(self, who: str, held: Any) -> Block:
        """Judge the start of a block. All holders are in this process, so they can be compared at one instant."""
        bench = self._bench
        bench.rely_on_clocks()
        if bench.pulse.is_steady_since(bench.clock() - LOCK_TTL_S):
            sentence = f"{who} entered its block, but is_held was false for {self._name!r}"
            bench.expect_that(Promise.CLIENT_LOCKS, held.is_held, sentence)
        block = Block(who, held, held.token)  # If the lock is already lost, this ends the trial as inconclusive.
        bench.note(f"{who} enters its block", f"token {block.token}")
        earlier_tokens = [each.token for each in self._blocks]
        bench.expect_none(Promise.FENCING, judges.of_token(block.token, earlier_tokens), self._name)
        for earlier in self._blocks:
            if earlier.is_open:
                earlier.is_overtaken = True
                sentence = f"two clients hold {self._name!r}, with the tokens {earlier.token} and {block.token}"
                bench.expect_that(ServicePromise.ONE_HOLDER, not earlier.held.is_held, sentence)
        self._blocks.append(block)
        return block

    async def _check_holder(self, block: Block) -> None:
        """Check that the cluster agrees with a block that counts on the lock: on the holder, and on the time left."""
        bench = self._bench
        held_until = block.held.held_until
        holder = await self._holder()
        left_s = held_until - locks.now()
        if left_s <= 0:
            return
        promise = ServicePromise.LEADER if self._is_election else Promise.LOCK_HOLDER
        holds.expect_holder(bench, promise, self._name, holder, (block.label, block.token))
        if not bench.has_had_faults():
            sentence = f"{block.label} counted on {self._name!r} for {left_s:.2f} s, but it had {holder.ttl} s left"
            bench.expect_that(ServicePromise.ONE_HOLDER, left_s <= holder.ttl + REPLY_S, sentence)

    async def _holder(self) -> Any:
        if self._is_election:
            return await self._bench.ask_rival(self._bench.rival.election(self._name).leader)
        return (await self._lock_state()).holder

    async def _lock_state(self) -> Any:
        return await self._bench.ask_rival(self._bench.rival.lock_state, self._name)


async def first_holder(bench: Bench, *, is_election: bool) -> None:
    await Contest(bench, is_election=is_election).contend()


async def waiter(bench: Bench, *, is_election: bool) -> None:
    await Contest(bench, is_election=is_election).contend_behind_rival()


async def ephemeral_key(bench: Bench) -> None:
    """Register a key, change it, and remove it. Then the rival writes it, which no late request may undo."""
    key = bench.prefix + "key"
    rival = bench.rival
    told = threading.Event()
    bench.rely_on_clocks()
    async with AsyncExitStack() as stack:
        block = bench.client.api.ephemeral(key, "0", ttl=KEY_TTL_S, on_lost=told.set)
        own = await bench.attempt(stack.enter_async_context(bench.client.entered(block, CLIENT_TIMEOUT_S)))
        if isinstance(own, DkvError):
            await bench.outlast()
            await bench.wait_expired(f"the abandoned {key!r}", KEY_TTL_S, partial(rival.get, key, "strong"))
            return
        changed = await bench.attempt(bench.client.call(bench.session, own.set, "1"))
        values = [str(effects) for effects in judges.allowed_effects(changed)]
        until_s = bench.clock() + HELD_SHARE * KEY_TTL_S
        while bench.clock() < until_s or bench.is_within(KEY_TTL_S):
            await asyncio.sleep(ROUND_S)
            await _look_at(bench, own, values)
        await bench.expect_soon(ServicePromise.KEY_RECOVERS, lambda: own.trouble is None, "a key kept its trouble")
        left_s = bench.clock()
    is_removed = bench.clock() - left_s < holds.RELEASE_S
    bench.stop_counting()
    is_lost = own.is_lost or told.is_set()
    bench.expect_that(Promise.EPHEMERAL, not is_lost, f"{key!r} was reported as lost, but nobody else has set it")
    if is_removed and not bench.has_had_faults():
        holds.expect_deleted(bench, key, await bench.ask_rival(rival.get, key))
    await bench.ask_rival(rival.set, key, "rival")
    await bench.outlast(KEY_TTL_S + SETTLE_S)
    bench.expect(Promise.EPHEMERAL, f"the rival's value of {key!r}", await bench.ask_rival(rival.get, key), "rival")


async def _look_at(bench: Bench, own: Any, values: list[str]) -> None:
    """Check that an ephemeral key is not lost, has one of the ``values``, and has ``trouble`` if it is gone."""
    revision = own.revision
    value = await bench.rival.get(own.key)
    bench.expect_that(Promise.EPHEMERAL, not own.is_lost, f"{own.key!r} counts as lost, but nobody else has set it")
    if value is not None:
        sentence = f"the value of {own.key!r} is {value!r} and not {' or '.join(map(repr, values))}"
        bench.expect_that(ServicePromise.KEY_RETURNS, value in values, sentence)
    elif revision:
        is_known = own.trouble is not None or own.revision != revision  # It may have been set again since the read.
        bench.expect_that(ServicePromise.KEY_TROUBLE, is_known, f"{own.key!r} was gone, but had no trouble")
