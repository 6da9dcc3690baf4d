"""``Watchers`` are the watch clients of ``chaos --workload watch``, which must receive every change of the run."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager

from msgspec.structs import replace

from dkv_harness.checker.watches import NAME, Heard, Watcher, behind, judge, progress
from dkv_harness.history.operations import Operation, pair
from dkv_harness.history.records import Check, Validity
from dkv_harness.interfaces import Change, Client, NotApplied, System, Unknown
from dkv_harness.workloads.side_client import RunContext, SideClient

PREFIX = "k"
"""The prefix of all keys of the plan."""
LAST_KEY = "k-last"
"""The key that is set after all other writes. A watcher that has received it should have received every change."""
COUNT_MIN = 3
"""The minimum number of watchers. Larger clusters get one per node, so that any node that is cut off has a watcher."""
BOUND_S = 20.0
"""The time allowed for all watchers to receive the last key, once the nodes are healthy again."""
WRITE_S = 5.0
"""The timeout of one attempt to write the last key."""
POLL_S = 0.1
SHOWN_MAX = 8

Watch = Callable[[str], AbstractAsyncContextManager[AsyncIterator[Change]]]
"""Opens a watch on a prefix, at whichever node the system's own client chooses, and yields its changes."""
Watches = Callable[[], AbstractAsyncContextManager[Watch]]
"""Opens one client that knows all current nodes. Successive watches of that client start at different nodes."""


class Watchers(SideClient):
    """Runs the watchers, and checks the changes that they received.

    ``clock`` is the history's clock.
    """

    def __init__(self, watches: Watches, system: System, clock: Callable[[], float], *, is_sharded: bool) -> None:
        self._watches = watches
        self._system = system
        self._is_sharded = is_sharded
        self._clock = clock
        self._reached: Sequence[str] = ()
        self._watchers: list[Watcher] = []
        self._tasks: list[asyncio.Task[None]] = []

    async def prepare(self, context: RunContext) -> None:
        """Start the watchers, and return when each has connected or failed."""
        self._reached = tuple(self._system.nodes)
        count = max(COUNT_MIN, len(self._reached))
        self._watchers = [Watcher(f"watcher {number}") for number in range(1, count + 1)]
        began = [asyncio.Event() for _ in self._watchers]
        context.tasks.create_task(self._listen_all(began))
        for event in began:
            await event.wait()

    async def _listen_all(self, began: Sequence[asyncio.Event]) -> None:
        async with self._watches() as watch, asyncio.TaskGroup() as group:
            for watcher, event in zip(self._watchers, began, strict=True):
                self._tasks.append(group.create_task(self._listen(watch, watcher, event)))

    async def _listen(self, watch: Watch, watcher: Watcher, began: asyncio.Event) -> None:
        try:
            async with watch(PREFIX) as changes:
                began.set()
                async for change in changes:
                    if change.key == LAST_KEY:
                        return
                    watcher.heard.append(Heard(change.key, change.value, change.revision, self._clock()))
        except (NotApplied, Unknown) as error:
            watcher.trouble = f"its watch ended with an error ({error.code})"
        finally:
            began.set()

    async def finish(self, context: RunContext) -> list[Check]:
        context.announce("waiting until all watchers have caught up")
        client = self._system.client(WRITE_S)
        try:
            return [await self._check(client, pair(context.events))]
        finally:
            await client.close()

    async def _check(self, client: Client, operations: Sequence[Operation]) -> Check:
        """Write ``LAST_KEY``, wait for the watchers, and check what they received. Call it after all other writes."""
        give_up = self._clock() + BOUND_S
        attempts: deque[str] = deque(maxlen=SHOWN_MAX)
        while (sent_s := self._clock()) < give_up:
            attempt = f"{sent_s:.3f} s  {LAST_KEY}  write done"
            try:
                await client.write(LAST_KEY, "done")
                attempts.append(f"{attempt} → ok")
                break
            except (NotApplied, Unknown) as error:
                attempts.append(f"{attempt} → {error.code}")
                await asyncio.sleep(POLL_S)
        await asyncio.wait(self._tasks, timeout=max(give_up - self._clock(), POLL_S))
        late = [each for each, task in zip(self._watchers, self._tasks, strict=True) if not task.done()]
        await self.stop()
        watched = [each for each in operations if each.key is not None and each.key.startswith(PREFIX)]
        check = judge(self._watchers, watched)
        if check.validity is Validity.INVALID:
            return check
        if late:
            sentence = (
                f"{late[0].name} did not hear of the last change within {BOUND_S:g} s, although all nodes were healthy"
            )
            last_heard_s = max((heard.time_s for heard in late[0].heard), default=0.0)
            return Check(
                name=NAME,
                validity=Validity.INVALID,
                sentence=sentence,
                key=LAST_KEY,
                time_s=last_heard_s,
                last_operations=tuple(attempts),
            )
        lag = behind(self._watchers, watched, progress(watched, self._reached, is_sharded=self._is_sharded))
        return lag if lag.validity is Validity.INVALID else replace(check, detail=check.detail | lag.detail)

    async def stop(self) -> None:
        """Cancel all watchers."""
        for task in self._tasks:
            task.cancel()
