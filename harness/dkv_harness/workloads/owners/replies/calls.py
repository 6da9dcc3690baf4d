"""The programs that make plain calls: writes, a counter, a scan, waits, and callers that share a client."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from dkv.client import CasMismatch, DkvError, Get, Row, Set, TxnFailed
from dkv.client.waits import is_outage
from dkv_harness.workloads.owners.model.promises import Promise
from dkv_harness.workloads.owners.replies import judges
from dkv_harness.workloads.owners.replies.bench import SETTLE_S, WAIT_S, Bench

STEP_S = 0.2
"""The rival's pause before each of its writes, which lets the client's request arrive first."""
FIRST_CALLERS = 6
"""So many callers begin at once. That is more than get a connection of their own."""
CALLERS_MAX = 40
CALLER_EVERY_S = 0.12

type Write = Callable[[Bench, str, int], Awaitable[Any]]
"""Changes a key that has the given revision. It returns the key's new revision, or whether it has deleted the key."""


# Writes


async def plain_set(bench: Bench, key: str, _: int) -> Any:
    return await bench.client.call(bench.session, bench.client.api.set, key, "new")


async def conditional_set(bench: Bench, key: str, revision: int) -> Any:
    return await bench.client.call(bench.session, bench.client.api.set, key, "new", cas=revision)


async def delete(bench: Bench, key: str, _: int) -> Any:
    return await bench.client.call(bench.session, bench.client.api.delete, key)


async def delete_prefix(bench: Bench, key: str, _: int) -> Any:
    return await bench.client.call(bench.session, bench.client.api.delete_prefix, key) == 1


async def batch(bench: Bench, key: str, _: int) -> Any:
    answer, _ = await bench.client.call(bench.session, bench.client.api.batch, _two_sets(bench, key))
    if isinstance(answer, DkvError):
        raise answer
    return answer.revision


async def transaction(bench: Bench, key: str, _: int) -> Any:
    txn = bench.client.api.txn().compare(key, value="old").then(*_two_sets(bench, key))
    return (await bench.client.call(bench.session, txn.commit)).answers[0].revision


async def overwritten(write: Write, bench: Bench, *, has_partner: bool = False) -> None:
    """Make one ``write``. The rival overwrites its effect at once, so that a second effect would show.

    A write that ``has_partner`` also sets a second key, in the same atomic step.
    """
    rival = bench.rival
    key = bench.prefix + "key"
    revision = await bench.ask_rival(rival.set, key, "old")

    async def overwrite() -> tuple[Row | None, int]:
        effect = await bench.ask_rival(rival.wait, key, revision=revision)
        return effect, await bench.ask_rival(rival.set, key, "rival")

    async with asyncio.TaskGroup() as group:
        overwriting = group.create_task(overwrite())
        result = await bench.attempt(write(bench, key, revision))
        is_own_conflict = isinstance(result, CasMismatch | TxnFailed)
        sentence = f"a write whose condition held raised {result!r} (concerns {key!r})"
        bench.expect_that(Promise.IDS, not is_own_conflict, sentence)
        _raise_if_unexpected(result)
        await bench.outlast()
        if await rival.get(key) == "old":
            overwriting.cancel()
            bench.expect_none(Promise.CLIENT_CALLS, judges.of_effects(f"a write of {key!r}", result, 0))
            return
    effect, rival_revision = overwriting.result()
    if not isinstance(result, DkvError):
        bench.expect(Promise.CLIENT_CALLS, f"the result for {key!r}", result, effect.revision if effect else True)
    last, partner = await bench.ask_rival(rival.batch, [Get(key), Get(bench.prefix + "partner")])
    _raise_if_error(last, partner)
    effects = 1 if last.revision == rival_revision else 2
    bench.expect_none(Promise.IDS, judges.of_effects(f"a write of {key!r}", result, effects))
    if has_partner:
        bench.expect(Promise.TRANSACTIONS, f"the key that was written with {key!r}", partner.val, "new")


async def counter(bench: Bench) -> None:
    """Increment a counter three times, and let the rival increment it too."""
    key = bench.prefix + "counter"
    increment = partial(bench.client.call, bench.session, bench.client.api.incr, key)
    results = {}
    async with asyncio.TaskGroup() as group:
        group.create_task(_after_first_reply(bench, bench.rival.incr, key, 1000))
        for amount in (1, 10, 100):
            results[amount] = await bench.attempt(increment(amount))
            _raise_if_unexpected(results[amount])
    await bench.outlast()
    total = await bench.ask_rival(bench.rival.get, key, default="0")
    bench.expect_none(Promise.IDS, judges.of_counter(results, int(total)), key)


# Reads


async def scan(bench: Bench) -> None:
    """Scan three pages, while the rival adds a key to the first. After an error, the scan is continued once."""
    lasting = [f"{bench.prefix}{letter}" for letter in "bcdef"]
    _raise_if_error(*await bench.ask_rival(bench.rival.batch, [Set(key, key) for key in lasting]))
    items = bench.client.api.scan(bench.prefix, page_size=2)
    found: list[str] = []
    errors = 0
    taken: Any = None
    async with asyncio.TaskGroup() as group:
        added = bench.prefix + "a"
        group.create_task(_after_first_reply(bench, bench.rival.set, added, added))
        while taken != [] and errors < 2:
            taken = await bench.attempt(bench.client.take(items, 1))
            _raise_if_unexpected(taken)
            if isinstance(taken, DkvError):
                errors += 1
            elif taken:
                bench.expect(
                    Promise.CLIENT_CALLS, f"the scanned value of {taken[0].key!r}", taken[0].value, taken[0].key
                )
                found.append(taken[0].key)
            bench.expect_none(Promise.SCANS, judges.of_scan(found, lasting, is_complete=taken == []))


async def waits(bench: Bench) -> None:
    """Wait until the rival has created a key, until it has changed the key, and until it has deleted it."""
    key = bench.prefix + "key"
    rival = bench.rival

    async def wait_for(change: Callable[[], Awaitable[Any]], **condition: Any) -> tuple[Any, Any]:
        async def change_soon() -> Any:
            await asyncio.sleep(STEP_S)
            has_begun.set()
            return await change()

        has_begun = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            changing = group.create_task(change_soon())
            wait = bench.client.call(bench.session, bench.client.api.wait, key, timeout=WAIT_S, **condition)
            row = await bench.waited(wait)
            bench.expect_that(Promise.WAITS, has_begun.is_set(), f"a wait for {key!r} returned {row!r} too early")
        return row and (row.value, row.revision), changing.result()

    what = f"the result of a wait for {key!r}"
    found, revision = await wait_for(partial(bench.ask_rival, rival.set, key, "1"), until="exists")
    bench.expect(Promise.WAITS, what, found, ("1", revision))
    found, revision = await wait_for(partial(bench.ask_rival, rival.set, key, "2"), revision=revision)
    bench.expect(Promise.WAITS, what, found, ("2", revision))
    found, _ = await wait_for(partial(bench.ask_rival, rival.delete, key), until="gone")
    bench.expect(Promise.WAITS, what, found, None)


async def shared_client(bench: Bench) -> None:
    """Let several callers share the client, and add callers until the fault is over. Each must get its own answer.

    So old calls time out on a connection on which younger ones still wait. Every second caller writes.
    """
    api = bench.client.api
    keys = [f"{bench.prefix}{number}" for number in range(CALLERS_MAX)]
    starts = [Set(key, str(10 * number)) for number, key in enumerate(keys)]
    _raise_if_error(*await bench.rival.batch(starts))

    async def call(number: int) -> None:
        method, right = (api.incr, 10 * number + 1) if number % 2 else (api.get, str(10 * number))
        result = await bench.attempt(bench.client.call_beside(bench.session, method, keys[number]))
        _raise_if_unexpected(result)
        if not isinstance(result, DkvError):
            bench.expect(Promise.CLIENT_CALLS, f"the result of {method.__name__} for {keys[number]!r}", result, right)

    async with asyncio.TaskGroup() as group:
        first = [group.create_task(call(number)) for number in range(FIRST_CALLERS)]
        for number in range(FIRST_CALLERS, CALLERS_MAX):
            await asyncio.sleep(CALLER_EVERY_S)
            if bench.is_within(SETTLE_S):
                group.create_task(call(number))
            elif all(task.done() for task in first):
                break


def _two_sets(bench: Bench, key: str) -> list[dict[str, Any]]:
    return [Set(key, "new"), Set(bench.prefix + "partner", "new")]


async def _after_first_reply(bench: Bench, method: Callable[..., Any], *arguments: Any) -> None:
    await bench.first_reply.wait()
    await bench.ask_rival(method, *arguments)


def _raise_if_unexpected(result: object) -> None:
    """End the trial at an error that no failed reply explains."""
    if isinstance(result, DkvError) and not is_outage(result):
        raise result


def _raise_if_error(*answers: object) -> None:
    for answer in answers:
        if isinstance(answer, DkvError):
            raise answer
