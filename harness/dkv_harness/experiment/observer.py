"""The ``Observer`` of an ``Experiment`` takes a sample of every node's status four times a second.

The samples go to nodes.jsonl and to the ``Invariants``. Faults use the latest status to choose their target nodes.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import msgspec

from dkv_harness.errors import HarnessError
from dkv_harness.experiment.invariants import Invariants
from dkv_harness.experiment.onsets import Onsets
from dkv_harness.experiment.rare_states import StatusCounts
from dkv_harness.faults.world import World
from dkv_harness.history.records import NodeSample

POLL_S = 0.25
"""The pause between two polls. It is shorter than an election."""


@dataclass
class Observer:
    """Polls the status of all nodes, and passes the samples on.

    ``clock`` is the run's clock. ``record`` receives the lines of nodes.jsonl. ``on_poll`` is called after each poll.
    """

    world: World
    clock: Callable[[], float]
    record: Callable[[NodeSample], None]
    on_poll: Callable[[], None]
    invariants: Invariants = field(default_factory=Invariants)
    polls: int = 0
    onsets: Onsets = field(default_factory=Onsets)
    status_counts: StatusCounts = field(default_factory=StatusCounts)
    _one_at_a_time: asyncio.Lock = field(default_factory=asyncio.Lock, init=False)

    async def run(self) -> None:
        """Poll the nodes until cancelled. After each poll, replace any damaged node that refuses to start."""
        while True:
            await self.poll(digests=True)
            await self.world.tend_damaged()
            await asyncio.sleep(POLL_S)

    async def poll(self, *, digests: bool) -> Sequence[NodeSample]:
        """Poll all nodes once. Polls never overlap, so that a node's samples are processed in the order taken."""
        async with self._one_at_a_time:
            return await self._poll(digests=digests)

    async def _poll(self, *, digests: bool) -> Sequence[NodeSample]:
        self.polls += 1
        began = self.clock()
        lives = self.world.lives.copy()
        at_s = self.world.clock()
        try:
            survey = await self.world.system.survey(digests=digests)
        except HarnessError:
            return ()  # The supervisor is busy stopping or starting nodes. The next poll follows soon.
        now = self.clock()
        samples = [msgspec.structs.replace(sample, time_s=now) for sample in survey.samples.values()]
        self.onsets.feed(samples)
        self.status_counts.feed(survey.statuses)
        for sample in samples:
            self.record(sample)
            # If the node was restarted during the poll, it is unknown which process answered, so skip the sample.
            if self.world.lives[sample.node] == lives[sample.node]:
                # Prefer the pid to identify the process, because ``lives`` counts only the restarts by faults.
                self.invariants.feed(sample, sample.pid or lives[sample.node])
        if self.world.surveyed_s <= at_s:
            self.world.survey = survey
            self.world.surveyed_s = at_s
        assert now >= began, "the run's clock went backwards"
        self.on_poll()
        return samples
