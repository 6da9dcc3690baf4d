"""The log's time through restarts and elections, with the real ``Timekeeper`` on directed replicas."""

import pytest

from dkv.kv.commands import Batch, Command, Op, encode_batch
from dkv.store.timekeeper import Timekeeper
from tests.sim.mutants import applied
from tests.sim.stage import A, Ask, B, C, Stage

STEP_S = 0.05


class TimedStage(Stage):
    def __init__(self):
        self.keepers = {}
        super().__init__(A, B, C)
        self.elect(A, B, C)
        self.run(0.5)

    def enter(self, me):
        self.keepers[me] = Timekeeper(self, lambda: 1_000_000)
        super().enter(me)

    def idle(self, seconds):
        for _ in range(round(seconds / STEP_S)):
            for me in self.players:
                self.keepers[me].follow(self[me])
                self.keepers[me].propose_if_due(self[me])
            self.run(STEP_S)

    def set(self, me, key, ttl_ms=0):
        self.keepers[me].follow(self[me])
        batch = Batch(self.keepers[me].time_ms(self[me], self.time), [Command(Op.SET, key, ttl_ms=ttl_ms)])
        self[me].propose(encode_batch(batch), ask := Ask())
        return ask

    def restart(self, me):
        self.crash(me)
        self.enter(me)


def test_a_key_written_by_a_restarted_leader_keeps_its_full_ttl_under_the_next_leader():
    stage = TimedStage()
    stage.set(A, "long ago")
    stage.idle(15)
    stage.restart(C)
    stage.idle(0.5)
    stage[A].transfer(C, Ask())
    stage.idle(0.5)
    written = stage.set(C, "fresh", ttl_ms=12_000)
    stage.turn(C)
    stage.deliver(C, B)
    stage.deliver(B, C)
    assert written.succeeded
    stage.crash(C)
    stage.elect(B, A)
    assert stage[B].machine.get("fresh") is None, "the new leader has not applied it yet"
    stage.set(B, "other")
    stage.idle(10)
    assert stage[B].machine.get("fresh") is not None, "it has expired early"
    stage.idle(3)
    assert stage[B].machine.get("fresh") is None


def test_rolling_restarts_without_writes_do_not_keep_a_key_alive():
    stage = TimedStage()
    stage.set(A, "mortal", ttl_ms=20_000)
    alive = []
    for me in (A, B, C) * 3:
        stage.idle(4)
        alive.append(stage[me].machine.get("mortal") is not None)
        stage.restart(me)
    assert alive[:4] == [True] * 4
    assert alive[-2:] == [False] * 2


@pytest.mark.plain
def test_a_key_expires_early_if_a_new_leader_ignores_the_time_of_its_newest_entry():
    with applied("a new leader takes the time of its newest entry"), pytest.raises(AssertionError, match="early"):
        test_a_key_written_by_a_restarted_leader_keeps_its_full_ttl_under_the_next_leader()


@pytest.mark.plain
def test_an_idle_leader_appends_filler_entries_so_that_a_checkpoint_can_free_large_entries():
    stage = TimedStage()
    stage.set(A, "large")
    stage.idle(3)
    wanted_index = stage[A].applied_index + 2
    stage[A].state.has_large_base = lambda applied_index: applied_index < wanted_index
    stage.idle(6)
    assert [stage[me].applied_index for me in (A, B, C)] == [wanted_index] * 3
