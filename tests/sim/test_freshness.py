"""A read with ``freshness`` sees every write that was acknowledged longer ago than that, and is served in an outage."""

import random
from collections import deque

import pytest

from dkv.errors import DkvError, Timeout
from dkv.raft.contracts import NodeId, Ticket
from dkv.raft.waiters import Waiter
from dkv.store.freshness import FreshReads
from tests.sim.stage import STEP_S, A, Ask, B, C, D, E, Stage

FIVE = (A, B, C, D, E)
BOUNDS_S = (0.15, 0.4, 1.0, 3.0, 600.0)


class FreshStage(Stage):
    """A cluster that A leads. Every read that it answers is checked against the acknowledged writes."""

    def __init__(self, *voters: NodeId) -> None:
        super().__init__(*voters)
        self._waiters: list[Waiter] = []
        self._acknowledged: list[tuple[float, int]] = []
        self._fresh = {me: self._fresh_reads(me) for me in voters}
        self.elect(A, *voters[1:])
        self.pass_time(0.5)

    def _fresh_reads(self, me: NodeId) -> FreshReads:
        def await_index(ticket: Ticket, deadline: float) -> None:
            self._waiters.append(Waiter("read", deadline, ticket))
            self[me].read(self._waiters[-1])

        return FreshReads(self[me], self, await_index)

    def pass_time(self, seconds: float) -> None:
        for _ in range(round(seconds / STEP_S)):
            self.run(STEP_S)
            for write in self.truth.writes[len(self._acknowledged) :]:
                self._acknowledged.append((self.time, write.revision))
            for waiter in list(self._waiters):
                if waiter.deadline <= self.time:
                    waiter.fail(Timeout("The read took too long."))
            self._waiters = [waiter for waiter in self._waiters if not waiter.done]

    def write_at_leaders(self) -> None:
        for me in self.players:
            if self[me].is_leader:
                self.write(me, "k")

    def fresh_read(self, me: NodeId, freshness_s: float) -> Ask:
        needed = max((index for at, index in self._acknowledged if at < self.time - freshness_s), default=0)

        def check(_: None) -> None:
            assert self[me].applied_index >= needed, f"{me} answered from a state older than {freshness_s} s"

        read = Ask(check)
        read.freshness_s = freshness_s
        read.deadline = self.time + 5
        try:
            if self._fresh[me].admit(read, freshness_s):
                read.complete(None)
        except DkvError as error:
            read.fail(error)
        return read

    def congest(self, follower: NodeId, seconds: float) -> None:
        """Let A's messages arrive at half their speed, while A writes and the follower reads."""
        self.stall((A, follower))
        wire = self.wires[A, follower]
        sent_by_step: deque[int] = deque()
        for step in range(round(seconds / STEP_S)):
            self.write_at_leaders()
            self.fresh_read(follower, 2.0)
            self.pass_time(STEP_S)
            sent_by_step.append(len(wire) - sum(sent_by_step))
            if step % 2:
                self.deliver(A, follower, sent_by_step.popleft())


@pytest.mark.parametrize("size", [3, 4, 5])
@pytest.mark.parametrize("seed", range(8))
def test_no_read_is_staler_than_its_freshness_bound_under_random_partitions(seed: int, size: int) -> None:
    rng = random.Random(seed)
    stage = FreshStage(*FIVE[:size])
    reads = []
    for _ in range(5):
        stage.heal()
        stage.pass_time(rng.choice((0.0, 0.1, 2.0)))
        stage.isolate(*rng.sample(stage.voters, rng.randint(1, 2)))
        first_read_at = stage.time + rng.uniform(0, 1.5)
        for _ in range(rng.randint(5, 40)):
            stage.write_at_leaders()
            stage.pass_time(3 * STEP_S)
            if stage.time >= first_read_at:
                reads += [stage.fresh_read(me, rng.choice(BOUNDS_S)) for me in stage.voters]
    assert {read.succeeded for read in reads if read.ended} == {True, False}


def test_heartbeats_from_a_cut_off_leader_do_not_let_a_follower_serve_fresh_reads() -> None:
    stage = FreshStage(*FIVE)
    stage.write_at_leaders()
    stage.pass_time(0.1)
    stage.isolate(A, B)
    stage.pass_time(0.6)
    stage.elect(C, D, E)
    write = stage.write(C, "k")
    stage.pass_time(0.5)
    assert write.succeeded
    read = stage.fresh_read(B, 0.15)
    stage.pass_time(2)
    assert isinstance(read.error, Timeout)


def test_a_follower_serves_no_fresh_read_if_the_new_leader_has_committed_nothing() -> None:
    stage = FreshStage(A, B, C)
    write = stage.write(A, "k")
    stage.turn(A)
    stage.deliver(A, B)
    stage.deliver(B, A)
    assert write.succeeded
    stage.crash(A)
    stage.elect(B, C)
    stage.stall((C, B))
    stage.pass_time(0.8)
    stage.crash(B)
    assert isinstance(stage.fresh_read(C, 0.3).error, Timeout)


@pytest.mark.parametrize("lost", [(C, D, E), (A, D, E)], ids=["followers", "leader"])
def test_an_up_to_date_follower_serves_reads_with_a_long_freshness_bound_in_an_outage(lost: tuple[NodeId, ...]) -> None:
    stage = FreshStage(*FIVE)
    stage.isolate(*lost)
    for _ in range(3):
        read = stage.fresh_read(B, 600)
        stage.pass_time(2)
        assert read.succeeded


def test_messages_delayed_by_congestion_do_not_let_a_follower_serve_fresh_reads_in_an_outage() -> None:
    stage = FreshStage(A, B, C)
    stage.congest(B, 6)
    stage.crash(A, C)
    assert isinstance(stage.fresh_read(B, 2).error, Timeout)
    assert stage.fresh_read(B, 600).succeeded


def test_a_follower_serves_fresh_reads_in_an_outage_if_earlier_congestion_had_cleared() -> None:
    stage = FreshStage(A, B, C)
    stage.congest(B, 6)
    stage.heal()
    stage.pass_time(5)
    stage.crash(A, C)
    assert stage.fresh_read(B, 2).succeeded


def test_messages_held_up_by_a_stalled_link_do_not_make_a_followers_data_count_as_fresh() -> None:
    stage = FreshStage(A, B, C)
    stage.stall((A, B))
    stage.pass_time(0.3)
    stage.write_at_leaders()
    stage.pass_time(4)
    stage.deliver(A, B, 1)
    stage.crash(A, C)
    assert isinstance(stage.fresh_read(B, 2).error, Timeout)
    assert stage.fresh_read(B, 6).succeeded
