"""``Pipelines`` are the clients of ``chaos --workload pipeline``, which send requests without waiting for replies.

There are two kinds of senders. Some own a connection and write pipelines of sets and gets to it, while a reader polls
their keys. The others are tasks that share one client of the system. ``dkv_harness.checker.pipelines`` checks both.
"""

import asyncio
import random
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Protocol

from msgspec.structs import replace

from dkv_harness.checker.pipelines import Sender, Step, judge
from dkv_harness.history.events import EventType
from dkv_harness.history.records import Check, Validity
from dkv_harness.workloads.side_client import RunContext, SideClient

CONNECTIONS = 2
TASKS = 12
"""The numbers of senders that own a connection (CONNECTIONS) and of tasks that share one client (TASKS). The tasks
outnumber that client's connections, so it has to pipeline their requests.
"""
STEPS_MAX = 32
"""The most requests in one pipeline."""
PAIR_SHARE = 0.7
"""The share of pipelines that consist of just two sets, on keys with different hash tags (see TAGS).

A reader waits until it sees the second set, and then reads the first key. That is the most reliable way to detect that
the second set has overtaken the first.
"""
TAGS = 4
KEYS_A_TAG = 2
"""Each sender uses TAGS tags, with KEYS_A_TAG keys each. A tag is the part of a key in braces, and keys with the same
tag are in the same Raft group. So consecutive requests of a pipeline sometimes stay in one group and sometimes change
groups.
"""
PAUSE_S = 0.1
"""The pause between two pipelines of one sender, and between two requests of one task that uses the shared client.

After a pipeline that consists of just two sets, the pause is a fifth of this. All senders together then send about 400
requests per second.
"""
TOGETHER_S = PAUSE_S / 10
"""Requests within this time count as sent together. It is half of the shortest pause."""
SHOWN_STEPS = 6
"""The number of requests that a violation's report shows from each of two lists.

One list has the earlier requests on the affected key. The other has the gets of the reader that polls the sender's
keys.
"""
OUTCOMES = {EventType.OK: "ok", EventType.FAIL: "failed", EventType.INFO: "unknown"}
SHARED_CLIENT = "the get went through the shared Python client, so the bug may be in that client or in the server"


class Pipeliner(Protocol):
    """Sends steps (sets or gets) to the system. The methods store each outcome in its ``Step``, and never raise."""

    async def pipeline(self, steps: Sequence[Step], rng: random.Random) -> None:
        """Send the steps on one connection, without waiting for replies."""

    async def call(self, step: Step) -> None:
        """Send one step through the client that all calls share."""


MakePipeliner = Callable[[], AbstractAsyncContextManager[Pipeliner]]


def draw_steps(rng: random.Random, name: str, last_number: int, count: int) -> list[Step]:
    """Draw a sender's next ``count`` steps. Its sets are numbered consecutively after ``last_number``."""
    steps = []
    set_share = rng.uniform(0.3, 0.9)
    tag = rng.randrange(TAGS)
    for _ in range(count):
        tag = rng.randrange(TAGS) if rng.random() < 0.25 else tag
        is_set = rng.random() < set_share
        last_number += is_set
        steps.append(Step(_draw_key(rng, name, tag), is_set, last_number if is_set else 0))
    return steps


def draw_pair(rng: random.Random, name: str, last_number: int) -> list[Step]:
    tags = enumerate(rng.sample(range(TAGS), 2), last_number + 1)
    return [Step(_draw_key(rng, name, tag), True, number) for number, tag in tags]


def _draw_key(rng: random.Random, name: str, tag: int) -> str:
    return f"pipeline/{{{name}-{tag}}}/{rng.randrange(KEYS_A_TAG)}"


def check_senders(connections: Sequence[Sender], tasks: Sequence[Sender]) -> Check:
    """Check the results of all senders.

    A violation is extended with its key, the requests around it, and whether a client library was involved.
    """
    senders = [*connections, *tasks]
    check = judge(senders)
    if check.validity is not Validity.INVALID:
        return check
    sender = next(each for each in senders if judge([each]).sentence == check.sentence)
    wrong = _wrong_get(sender, check)
    if sender in tasks or wrong in sender.observed:
        check = replace(check, sentence=f"{check.sentence} ({SHARED_CLIENT})")
    sharing = tasks if sender in tasks else [sender]
    return replace(check, key=wrong.key, last_operations=_requests_around(wrong, sender, sharing))


def _wrong_get(sender: Sender, check: Check) -> Step:
    """Return the get request that caused the violation ``check``.

    The violation's time does not identify it, because all requests of a pipeline have the same time. So the check is
    repeated on ever longer prefixes of the sender's requests until it fails.
    """
    for count, step in enumerate(sender.steps, 1):
        if step.time_s == check.time_s:
            prefix = Sender(sender.name, sender.steps[:count])
            if judge([prefix]).sentence == check.sentence:
                return step
    return next(step for step in sender.observed if step.time_s == check.time_s)


def _requests_around(wrong: Step, sender: Sender, sharing: Sequence[Sender]) -> tuple[str, ...]:
    """Format the requests that give context to ``wrong``, a get with a wrong result.

    They are the last requests on the same key, and the requests that the senders in ``sharing`` sent at the same time.
    """
    sent = [step for step in sender.steps if step.time_s <= wrong.time_s]
    from_s = sent[-1].time_s - TOGETHER_S
    until_s = sent[-1].time_s + TOGETHER_S
    on_key = [step for step in sent if step.key == wrong.key and step.time_s < from_s]
    observed = [step for step in sender.observed if from_s <= step.time_s <= wrong.time_s]
    shown = [(sender.name, step) for step in on_key[-SHOWN_STEPS:]]
    for each in sharing:
        shown += [(each.name, step) for step in each.steps if from_s <= step.time_s <= until_s]
    shown += [("reader", step) for step in observed[-SHOWN_STEPS:]]
    return tuple(f"{'>' if step is wrong else ' '} {step.time_s:.3f} s  {name} {_text(step)}" for name, step in shown)


def _text(step: Step) -> str:
    if step.is_set:
        return f"set {step.key} {step.number} → {OUTCOMES[step.end]}"
    return f"get {step.key} → {step.number if step.end is EventType.OK else OUTCOMES[step.end]}"


class Pipelines(SideClient):
    """Runs the senders until ``duration_s``, and checks what they saw. ``clock`` is the history's clock."""

    def __init__(self, make: MakePipeliner, seed: int, clock: Callable[[], float], duration_s: float) -> None:
        self._make = make
        self._seed = seed
        self._clock = clock
        self._duration_s = duration_s
        self._connections = [Sender(f"connection{number}") for number in range(1, CONNECTIONS + 1)]
        self._tasks = [Sender(f"task{number}") for number in range(1, TASKS + 1)]

    async def run(self, context: RunContext) -> None:
        async with self._make() as pipeliner, asyncio.TaskGroup() as group:
            for sender in self._connections:
                group.create_task(self._send_pipelines(pipeliner, sender))
            for sender in self._tasks:
                group.create_task(self._call(pipeliner, sender))

    def checks(self) -> list[Check]:
        return [check_senders(self._connections, self._tasks)]

    async def _send_pipelines(self, pipeliner: Pipeliner, sender: Sender) -> None:
        rng = random.Random(f"{self._seed} {sender.name}")
        while self._clock() < self._duration_s:
            is_pair = rng.random() < PAIR_SHARE
            steps = self._next(sender, rng, 2 if is_pair else rng.randint(2, STEPS_MAX), is_pair=is_pair)
            async with asyncio.TaskGroup() as group:
                sending = group.create_task(pipeliner.pipeline(steps, rng))
                while is_pair and not sending.done():
                    if await self._observe(pipeliner, sender, steps[1].key) == steps[1].number:
                        await self._observe(pipeliner, sender, steps[0].key)
                        break
            await asyncio.sleep(PAUSE_S / 5 if is_pair else PAUSE_S)

    async def _observe(self, pipeliner: Pipeliner, sender: Sender, key: str) -> int:
        sender.observed.append(read := Step(key, is_set=False, time_s=self._clock()))
        await pipeliner.call(read)
        await asyncio.sleep(0)
        return read.number

    async def _call(self, pipeliner: Pipeliner, sender: Sender) -> None:
        rng = random.Random(f"{self._seed} {sender.name}")
        while self._clock() < self._duration_s:
            await pipeliner.call(self._next(sender, rng, 1)[0])
            await asyncio.sleep(PAUSE_S - self._clock() % PAUSE_S)  # All tasks wake together.

    def _next(self, sender: Sender, rng: random.Random, count: int, *, is_pair: bool = False) -> list[Step]:
        last_number = next((step.number for step in reversed(sender.steps) if step.is_set), 0)
        steps = (
            draw_pair(rng, sender.name, last_number) if is_pair else draw_steps(rng, sender.name, last_number, count)
        )
        for step in steps:
            step.time_s = self._clock()
        sender.steps += steps
        return steps
