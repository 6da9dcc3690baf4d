"""Replicas with the default options, on links of limited bandwidth, in virtual time."""

from collections import Counter, deque
from dataclasses import replace

import pytest

from dkv.raft.messages import Receiving, name_of
from dkv.raft.options import Options
from tests.sim.stage import STEP_S, A, Ask, B, C, D, Stage

OPTIONS = Options(checkpoint_bytes=1 << 40)


class LimitedStage(Stage):
    """A leads. ``run`` uses unlimited links, and ``run_limited`` limited ones."""

    def __init__(self, options=OPTIONS):
        super().__init__(A, B, C, options=options)
        self.longest_queue_bytes = 0
        self._arrived_bytes = Counter()
        self.elect(A, B, C)
        self.run(0.5)

    def fill(self, count, size_bytes):
        for number in range(count):
            self.write(A, f"k{number}", padding=size_bytes)
            self.run(STEP_S)
        self.run(0.3)

    def run_limited(self, seconds, bytes_per_s, hung=None):
        """``hung`` has no turns, but what it has sent still arrives."""
        for _ in range(round(seconds / STEP_S)):
            self.time += STEP_S
            for a, b in list(self.wires):
                if b != hung:
                    self._carry(a, b, bytes_per_s * STEP_S)
            self.turn(*(me for me in self.players if me != hung))

    def _carry(self, a, b, size_bytes):
        wire = self.wires[a, b]
        self.longest_queue_bytes = max(self.longest_queue_bytes, sum(map(len, wire)))
        size_bytes += self._arrived_bytes.pop((a, b), 0)
        while wire and len(wire[0]) <= size_bytes:
            size_bytes -= len(wire[0])
            self.deliver(a, b, 1)
        if wire:
            self._arrived_bytes[a, b] = size_bytes
            if name_of(wire[0]) in ("AppendEntries", "SnapshotChunk"):
                self[b].bytes_arrived(a)


def test_a_write_that_outlasts_the_election_timeout_causes_no_election():
    stage = LimitedStage()
    write = stage.write(A, "k", padding=900_000)
    stage.run_limited(4, 200_000)
    assert not write.ended
    assert stage[B].leader == A
    assert stage[B].freshness.state_age_s > 3.9
    stage.run_limited(1, 200_000)
    assert write.succeeded
    assert stage[A].term == 1


def test_partly_received_messages_keep_the_leader_from_stepping_down_but_confirm_no_read():
    stage = LimitedStage()
    stage.isolate(A)
    read = stage.read(A, "k")
    stage.turn(A)
    stage[A].receive(B, Receiving(1))
    stage.run(0.7, A)
    stage[A].bytes_arrived(C)
    stage.run(0.7, A)
    assert stage[A].is_leader
    assert not read.ended


@pytest.mark.parametrize(("size_bytes", "queued_s"), [(100, 0), (600_000, 3)])
def test_a_hung_leader_is_replaced_once_its_queued_bytes_have_been_delivered(size_bytes, queued_s):
    stage = LimitedStage()
    stage.write(A, "k", padding=size_bytes)
    stage.turn(A)
    stage.run_limited(queued_s + OPTIONS.election_timeout_max_s + 0.2, 200_000, hung=A)
    assert stage[B].leader in (B, C)


def test_a_restarted_follower_catches_up_without_duplicate_entries_or_a_long_send_queue():
    stage = LimitedStage()
    stage.crash(C)
    stage.fill(100, 100_000)
    stage.enter(C)
    stage.run_limited(2, 2_500_000)
    (backlog,) = stage[A].leadership.backlogs()
    assert backlog.remaining_bytes == pytest.approx(5_000_000, rel=0.15)
    assert not backlog.has_snapshot
    assert stage[A].status().caught_up == (B,), "C lacks few entries, but they are large"
    assert stage[A].leadership.is_filling_link()
    stage.run_limited(2.5, 2_500_000)
    assert stage[C].applied_index == stage[A].applied_index
    assert stage.bytes_sent[A, C] < 10_100_000
    assert stage.longest_queue_bytes < 800_000
    assert not stage[A].leadership.backlogs()
    assert not stage[A].leadership.is_filling_link()


def commit_without_c(stage, size_bytes, took_s):
    write = stage.write(A, "k", padding=size_bytes)
    stage.run(took_s, A)
    stage.run(2 * STEP_S, A, B)
    assert write.succeeded


@pytest.mark.parametrize(("small_write_s", "is_filling"), [(0.2, False), (STEP_S, True)])
def test_a_follower_that_answers_last_fills_its_link_unless_a_small_write_was_as_slow(small_write_s, is_filling):
    stage = LimitedStage()
    commit_without_c(stage, 1_000, small_write_s)
    stage.run(STEP_S)
    commit_without_c(stage, 300_000, 0.2)
    assert stage[A].leadership.is_filling_link() == is_filling


def test_a_follower_that_stays_behind_fills_its_link_even_if_a_small_write_was_as_slow():
    stage = LimitedStage()
    commit_without_c(stage, 1_000, 0.1)
    stage.run(STEP_S)
    commit_without_c(stage, 300_000, 0.1)
    commit_without_c(stage, 300_000, 0.1)
    assert stage[A].leadership.is_filling_link()


def test_the_leader_sends_a_full_replication_window_to_a_follower_that_has_not_yet_replied():
    stage = LimitedStage()
    stage.crash(C)
    stage.fill(100, 100_000)
    stage.enter(C)
    for _ in range(40):
        stage.run(STEP_S, A, B)
        stage.deliver(A, C)
        stage.wires[C, A] = deque(reply for reply in stage.wires[C, A] if name_of(reply) != "AppendReply")
        stage.deliver(C, A)
    assert stage.bytes_sent[A, C] == pytest.approx(OPTIONS.window_bytes, abs=110_000)
    assert stage[A].status().peers[C].last_contact_s > 1


def test_a_learner_is_not_promoted_while_it_still_lacks_a_few_large_entries():
    stage = LimitedStage()
    stage.fill(7, 900_000)
    stage.enter(D)
    stage[A].add_voter(D, added := Ask())
    stage.run_limited(5, 1_000_000)
    assert D not in stage[A].voters
    stage.run_limited(2.5, 1_000_000)
    assert added.succeeded


def test_one_lost_append_message_does_not_make_the_leader_resend_entries_many_times():
    stage = LimitedStage(replace(OPTIONS, append_bytes=20_000, window_bytes=200_000))
    stage.crash(B)
    writes = []
    for number in range(30):
        writes.append(stage.write(A, f"k{number}", padding=10_000))
        stage.turn(A)
    del stage.wires[A, C][2]
    stage.run_limited(7, 100_000)
    assert all(write.succeeded for write in writes)
    assert stage.longest_queue_bytes < 250_000
