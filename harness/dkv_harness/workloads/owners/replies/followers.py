"""The programs that follow keys, which the rival changes in batches: a watch, and a mirror."""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from typing import Any

from dkv.client import Delete, DkvError, Set
from dkv.client.waits import is_outage
from dkv_harness.workloads.owners.model.promises import ServicePromise
from dkv_harness.workloads.owners.replies.bench import SETTLE_S, Bench
from dkv_harness.workloads.owners.service.followers import LOOK_S
from dkv_harness.workloads.owners.service.steps import Heard, Shown, Steps

STEP_S = 0.4


async def watch(bench: Bench) -> None:
    steps = await _first_step(bench)
    heard = Heard(steps, bench.findings, 0)

    async def keep_listening() -> None:
        try:
            while True:
                event = await bench.client.next_event(events)
                heard.hear(event.key, event.val)
        except DkvError as error:
            bench.expect_that(ServicePromise.WATCH_CATCHES_UP, not is_outage(error), f"a watch gave up with {error!r}")
            raise

    async def catch_up() -> None:
        sentence = f"a watch lacked step {steps.sent}"
        await bench.expect_soon(ServicePromise.WATCH_CATCHES_UP, lambda: heard.step == steps.sent, sentence)
        await bench.expect_soon(ServicePromise.WATCH_RECOVERS, lambda: not events.trouble, "a watch kept its trouble")

    async with AsyncExitStack() as stack:
        events = await _enter(bench, stack, lambda: bench.client.watching(prefix=steps.prefix))
        await _write_beside(bench, steps, keep_listening, catch_up)


async def mirror(bench: Bench) -> None:
    steps = await _first_step(bench)
    shown = Shown(steps, bench.findings)

    async def keep_looking() -> None:
        while True:
            shown.see(copy.snapshot())
            await asyncio.sleep(LOOK_S)

    async def catch_up() -> None:
        sentence = f"a mirror lacked step {steps.sent}"
        await bench.expect_soon(ServicePromise.MIRROR_CATCHES_UP, lambda: shown.step == steps.sent, sentence)
        await bench.expect_soon(ServicePromise.MIRROR_RECOVERS, lambda: not copy.trouble, "a mirror kept its trouble")

    async def write_during_load() -> None:
        await bench.first_reply.wait()
        await _write_step(bench, steps)

    async with AsyncExitStack() as stack:
        async with asyncio.TaskGroup() as group:
            group.create_task(write_during_load())
            copy = await _enter(bench, stack, lambda: bench.client.entered(bench.client.api.mirror(steps.prefix)))
        await _write_beside(bench, steps, keep_looking, catch_up)


async def _first_step(bench: Bench) -> Steps:
    steps = Steps(bench.prefix + "{watched}/")  # With one hash tag, a step is atomic in any cluster.
    await bench.rival.txn().then(*(Set(key, value) for key, value in steps.state(0).items())).commit()
    return steps


async def _write_step(bench: Bench, steps: Steps) -> None:
    steps.sent += 1
    writes = [Delete(key) if value is None else Set(key, value) for key, value in steps.changes(steps.sent).items()]
    await bench.rival.txn().then(*writes).commit()
    bench.note("the rival", f"has written step {steps.sent}")


async def _enter(bench: Bench, stack: AsyncExitStack, make: Callable[[], AbstractAsyncContextManager[Any]]) -> Any:
    """Enter a block. A fault may outlast the first try, but not the second."""
    entered = await bench.attempt(stack.enter_async_context(make()))
    return await stack.enter_async_context(make()) if isinstance(entered, DkvError) else entered


async def _write_beside(
    bench: Bench,
    steps: Steps,
    follow: Callable[[], Coroutine[Any, Any, None]],
    catch_up: Callable[[], Coroutine[Any, Any, None]],
) -> None:
    """Write one step, and more until the fault is over. ``follow`` runs until ``catch_up`` has ended."""
    async with asyncio.TaskGroup() as group:
        following = group.create_task(follow())
        await _write_step(bench, steps)
        await asyncio.sleep(STEP_S)
        while bench.is_within(SETTLE_S + STEP_S):
            await _write_step(bench, steps)
            await asyncio.sleep(STEP_S)
        bench.stop_counting()
        await catch_up()
        following.cancel()
