"""``Pipelines`` are the clients of ``chaos --workload pipeline`` that send requests ahead of their replies.

Some write pipelines of sets and gets to a connection, while a reader takes snapshots of their keys. Others are tasks
that share one client of the system. ``dkv_harness.checker.pipelines`` judges all of them.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from typing import Protocol

from dkv_harness.checker.pipelines import Sender, Step, judge
from dkv_harness.history.records import Check
from dkv_harness.system import NotApplied, Unknown

CONNECTIONS, TASKS = 2, 12
"""The tasks are more than a client gives connections of their own."""
STEPS_MAX = 32
"""Of a pipeline."""
TAGS, KEYS_A_TAG = 4, 2
"""Keys of one tag are in one group, so pipelines have runs within a group and changes between groups."""
PAUSE_S = 0.1
"""Between two pipelines, and two steps of the tasks: together some 400 requests a second."""


class Pipeliner(Protocol):
    """The methods that take steps fill in how they ended, and raise nothing."""

    async def pipeline(self, steps: Sequence[Step], rng: random.Random) -> None:
        """On one connection, without waiting for replies."""

    async def call(self, step: Step) -> None:
        """By the client that all calls share."""

    async def snapshot(self, keys: Sequence[str]) -> Mapping[str, int]:
        """Raises NotApplied or Unknown."""


MakePipeliner = Callable[[], AbstractAsyncContextManager[Pipeliner]]


def draw_steps(rng: random.Random, name: str, last_number: int, count: int) -> list[Step]:
    """The next ones of a sender, whose last set had this number."""
    steps, set_share, tag = [], rng.uniform(0.3, 0.9), rng.randrange(TAGS)
    for _ in range(count):
        tag = rng.randrange(TAGS) if rng.random() < 0.25 else tag
        is_set = rng.random() < set_share
        last_number += is_set
        steps.append(Step(rng.choice(keys_of(name, tag)), is_set, last_number if is_set else 0))
    return steps


def keys_of(name: str, *tags: int) -> list[str]:
    return [f"pipeline/{{{name}-{tag}}}/{place}" for tag in tags for place in range(KEYS_A_TAG)]


class Pipelines:
    """``clock``: the history's."""

    def __init__(self, make: MakePipeliner, seed: int, clock: Callable[[], float], duration_s: float) -> None:
        self._make, self._seed, self._clock, self._duration_s = make, seed, clock, duration_s
        self._connections = [Sender(f"connection{number}") for number in range(1, CONNECTIONS + 1)]
        self._tasks = [Sender(f"task{number}") for number in range(1, TASKS + 1)]

    async def run(self) -> None:
        async with self._make() as pipeliner, asyncio.TaskGroup() as group:
            for sender in self._connections:
                group.create_task(self._send_pipelines(pipeliner, sender))
            for sender in self._tasks:
                group.create_task(self._call(pipeliner, sender))

    def check(self) -> Check:
        return judge([*self._connections, *self._tasks])

    async def _send_pipelines(self, pipeliner: Pipeliner, sender: Sender) -> None:
        rng = random.Random(f"{self._seed} {sender.name}")
        while self._clock() < self._duration_s:
            steps = self._next(sender, rng, rng.randint(2, STEPS_MAX))
            async with asyncio.TaskGroup() as group:
                group.create_task(pipeliner.pipeline(steps, rng))
                await asyncio.sleep(rng.uniform(0, PAUSE_S / 10))
                with suppress(NotApplied, Unknown):
                    found = await pipeliner.snapshot(keys_of(sender.name, *range(TAGS)))
                    sender.snapshots.append((self._clock(), found))
            await asyncio.sleep(PAUSE_S)

    async def _call(self, pipeliner: Pipeliner, sender: Sender) -> None:
        rng = random.Random(f"{self._seed} {sender.name}")
        while self._clock() < self._duration_s:
            await pipeliner.call(self._next(sender, rng, 1)[0])
            await asyncio.sleep(PAUSE_S - self._clock() % PAUSE_S)  # All tasks wake together.

    def _next(self, sender: Sender, rng: random.Random, count: int) -> list[Step]:
        last_number = next((step.number for step in reversed(sender.steps) if step.is_set), 0)
        steps = draw_steps(rng, sender.name, last_number, count)
        for step in steps:
            step.time_s = self._clock()
        sender.steps += steps
        return steps
