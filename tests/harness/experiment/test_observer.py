"""Looks that are asked for at the same time: what was said first is heard first."""

import asyncio

from dkv_harness.experiment.observer import Observer
from dkv_harness.faults.links import Links
from dkv_harness.faults.world import World
from dkv_harness.history.records import NodeSample
from dkv_harness.survey.survey import Survey

from tests.harness.fake_system import FakeSystem
from tests.harness.surveys import survey_from
from tests.harness.virtual_time import run


class Overtaken(FakeSystem):
    """Its answers come the later the earlier they were asked for."""

    asked = 0

    async def survey(self, *, digests: bool = False) -> Survey:
        self.asked += 1
        said = NodeSample(time_s=0.0, node="n1", process="running", role="follower", term=self.asked)
        await asyncio.sleep(1.0 / self.asked)
        return survey_from([said])


class Restarted(FakeSystem):
    """Somebody starts its node again between two looks, and not the nemesis."""

    asked = 0

    async def survey(self, *, digests: bool = False) -> Survey:
        self.asked += 1
        commit = 100 // self.asked
        return survey_from(
            [
                NodeSample(
                    time_s=0.0, node="n1", process="running", role="follower", commit=commit, last=100, pid=self.asked
                )
            ]
        )


def test_lower_progress_reported_after_a_manual_restart_is_not_a_violation() -> None:
    async def body() -> None:
        world = World(Restarted(3, 1), Links(None))
        observer = Observer(world, world.clock, lambda _: None, lambda: None)
        await observer.poll(digests=False)
        await observer.poll(digests=False)
        assert observer.invariants.samples == 2
        assert not observer.invariants.violations

    run(body())


def test_overlapping_polls_deliver_their_samples_in_order() -> None:
    """Two looks that overlap, heard in the wrong order, were a false alarm: a disk that seemed to have forgotten."""

    async def body() -> list[int]:
        system, terms = Overtaken(3, 1), list[int]()
        world = World(system, Links(None))
        observer = Observer(world, world.clock, lambda sample: terms.append(sample.term), lambda: None)
        await asyncio.gather(*(observer.poll(digests=False) for _ in range(3)))
        assert not observer.invariants.violations
        return terms

    assert run(body()) == [1, 2, 3]
