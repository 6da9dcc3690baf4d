"""Stories of leaders: who may become one, who stays one, how one goes, and what an old one still says."""

from unittest import mock

import pytest

from dkv.errors import DkvError, LeadershipLost, NoLeader, NotLeader
from dkv.raft.election import Candidate
from dkv.raft.messages import HigherTerm, PreVote, Vote
from tests.sim.mutants import applied
from tests.sim.stage import HEARTBEAT_S, OPTIONS, STEP_S, A, Ask, B, C, D, E, Stage
from tests.sim.truth import Violation


def led_by_a(*others: str) -> Stage:
    stage = Stage(A, *others)
    stage.elect(A, *others)
    stage.run(0.5)
    assert stage[A].leadership.can_serve_reads
    return stage


def leadership_with_a_half_deaf_node() -> Stage:
    """B does not hear the leader A, but C, and everybody hears B."""
    stage = led_by_a(B, C)
    stage.stall((A, B))
    stage.run(10.0)
    return stage


def test_a_node_that_stops_receiving_from_the_leader_does_not_depose_it() -> None:
    stage = leadership_with_a_half_deaf_node()
    assert (stage[A].is_leader, stage[A].term, stage[B].term) == (True, 1, 1)
    stage.reckon()
    assert stage[A].term == 1


@pytest.mark.plain
def test_without_leader_stickiness_a_node_that_misses_heartbeats_deposes_the_leader() -> None:
    with mock.patch.object(Candidate, "refuses_votes", False):
        assert leadership_with_a_half_deaf_node()[B].term > 1


def test_an_isolated_node_does_not_raise_its_term() -> None:
    """Pre-vote: however long it was away, its return costs no election."""
    stage = led_by_a(B, C)
    stage.isolate(B)
    stage.run(10.0)
    assert stage[B].term == 1
    stage.reckon()
    assert (stage[A].is_leader, stage[A].term) == (True, 1)


def test_a_node_that_was_paused_reads_queued_messages_before_starting_an_election() -> None:
    stage = led_by_a(B, C)
    stage.run(5.0, A, C)
    stage.turn(B)
    assert not [message for message in stage.deliver(B, C) if isinstance(message, PreVote)]
    stage.reckon()
    assert stage[A].term == 1


def test_a_leader_that_can_send_but_not_receive_is_replaced_before_it_steps_down() -> None:
    stage = led_by_a(B, C)
    stage.stall((B, A), (C, A))
    stage.run(1.15)
    assert stage[B].is_leader or stage[C].is_leader


def test_a_node_with_a_shorter_log_wins_no_pre_vote() -> None:
    stage = led_by_a(B, C)
    stage.isolate(C)
    write = stage.write(A, "x")
    stage.run(0.5)
    assert write.succeeded
    stage.heal()
    stage.isolate(A)  # so C and B are left, and only B has the write
    stage.run(5.0)
    assert stage[B].is_leader
    stage.reckon()


def deposed_and_told() -> Stage:
    """B leads term 2 with C's vote; A hears nothing of B, but talks to C."""
    stage = led_by_a(B, C)
    stage.elect(B, C)
    stage.wires[B, A].clear()
    stage.stall((B, A))
    stage.time += HEARTBEAT_S
    stage.turn(A)
    stage.deliver(A, C)
    told = stage.deliver(C, A)
    assert stage[A].is_leader != any(isinstance(message, HigherTerm) for message in told)
    return stage


def test_a_deposed_leader_learns_the_higher_term_and_refuses_writes() -> None:
    stage = deposed_and_told()
    assert (stage[A].is_leader, stage[A].term) == (False, 2)
    refused = stage.write(A, "x")
    stage.turn(A)
    assert refused.error is not None
    stage.reckon()


@pytest.mark.plain
def test_a_deposed_leader_keeps_leading_for_a_while_if_no_node_reports_the_higher_term() -> None:
    def silent(self: Candidate, sender: str, term: int) -> bool:
        return term < self._library.term

    with mock.patch.object(Candidate, "refuses_old", silent):
        assert deposed_and_told()[A].is_leader


def test_a_leader_that_gets_no_replies_steps_down() -> None:
    stage = led_by_a(B, C)
    stage.isolate(A)
    unconfirmed = stage.write(A, "x")
    stage.run(2.0)
    assert not stage[A].is_leader
    assert isinstance(unconfirmed.error, LeadershipLost), "it cannot know"
    stage.reckon()


def test_a_follower_stops_reporting_a_dead_node_as_the_leader() -> None:
    """Rounds of pre-votes that nobody answers bring no new term: the library would name the old leader for ever."""
    stage = led_by_a(B, C)
    assert stage[C].leader == A
    stage.crash(A, B)
    assert stage[C].leader is None, "its process closed the link"
    read = Ask()
    stage[C].read(read)
    stage.run(OPTIONS.read_patience_s + HEARTBEAT_S)
    assert isinstance(read.error, NoLeader)
    for _ in range(20):
        stage.run(0.5)
        assert (stage[C].leader, stage[C].status().leader, stage[C].term) == (None, None, 1)
    stage.enter(B)
    stage.reckon()
    assert stage[B].leader == stage[C].leader is not None


def test_a_follower_reports_an_unreachable_leader_for_only_one_election_timeout() -> None:
    stage = led_by_a(B, C)
    stage.isolate(C)
    stage.run(OPTIONS.election_timeout_min_s / 2)
    assert stage[C].leader == A
    stage.run(OPTIONS.election_timeout_max_s)
    assert (stage[C].leader, stage[A].leader) == (None, A)
    stage.heal()
    stage.run(3 * HEARTBEAT_S)
    assert stage[C].leader == A


def test_a_leader_with_a_stalled_event_loop_stops_reporting_itself_as_the_leader() -> None:
    """Its disk is full: it says nothing, hears nothing, and is leader only in its own books."""
    stage = led_by_a(B, C)
    stage.time += OPTIONS.check_quorum_s + STEP_S
    assert (stage[A].is_leader, stage[A].leader) == (True, None)
    assert stage[A].status().leader_contact_s > OPTIONS.check_quorum_s
    alone = Stage(A)
    alone.run(1.0)
    alone.time += 60.0
    assert alone[A].leader == A, "nobody else can lead"


def test_a_deposed_leader_fails_its_pending_proposals_in_the_order_of_submission() -> None:
    """Otherwise a seed is another world in each process: whoever is told first acts first."""
    stage = led_by_a(B, C)
    stage.isolate(A)
    ended: list[int] = []

    class Numbered(Ask):
        def __init__(self, number: int) -> None:
            super().__init__()
            self.number = number

        def fail(self, error: DkvError) -> None:
            ended.append(self.number)

    tickets = [Numbered(number) for number in range(50)]
    for ticket in sorted(tickets, key=lambda ticket: ticket.number % 7):
        stage[A].propose(b"", ticket)
    stage.run(2.0)
    assert ended == [number for rest in range(7) for number in range(rest, 50, 7)]


def test_writes_at_a_follower_are_refused_at_once() -> None:
    stage = led_by_a(B, C)
    refused = stage.write(B, "x")
    stage.turn(B)
    assert isinstance(refused.error, NotLeader)


def read_at_a_leader_that_slept() -> None:
    """A slept through its own deposition, so shortly that it does not notice; its state is old."""
    stage = led_by_a(B, C)
    old = stage.write(A, "x", "old")
    stage.run(0.5)
    stage.elect(B, C)
    new = stage.write(B, "x", "new")
    stage.turn(B)
    stage.talk(B, C)
    assert old.succeeded
    assert new.succeeded
    assert stage[A].is_leader
    read = stage.read(A, "x")
    stage.turn(A)
    stage.run(1.0)
    assert read.succeeded
    stage.reckon()


def test_a_leader_that_was_paused_answers_no_stale_read() -> None:
    read_at_a_leader_that_slept()


@pytest.mark.plain
def test_a_paused_leader_answers_a_stale_read_if_the_leadership_check_for_reads_is_disabled() -> None:
    with applied("a read needs a round"), pytest.raises(Violation, match="stale read"):
        read_at_a_leader_that_slept()


def test_reads_at_every_node_see_the_newest_write() -> None:
    stage = led_by_a(B, C)
    for number in range(5):
        write = stage.write(A, "x", str(number))
        stage.run(0.3)
        assert write.succeeded
        reads = [stage.read(me, "x") for me in (A, B, C)]
        stage.run(0.3)
        assert all(read.succeeded for read in reads)


def test_a_disconnected_leadership_transfer_target_starts_no_election_after_reconnecting() -> None:
    """An election that it kept in store would depose a working leader as soon as its links are back."""
    stage = led_by_a(B, C)
    for other in (A, C):
        stage.unlink(B, other)
    stage[A].transfer(B, Ask())
    stage.turn(A)
    stage.deliver(A, B)
    stage.run(1.0)
    for other in (A, C):
        stage.link(B, other)
    stage.turn(B)
    assert stage[B].term == 1
    stage.reckon()


@pytest.mark.parametrize("target", [None, B])
def test_a_transfer_under_load_succeeds_and_loses_nothing(target: str | None) -> None:
    stage = led_by_a(B, C)
    asks = []
    transfer = Ask()
    for step in range(100):
        if step == 30:
            stage[A].transfer(target, transfer)
        leaders = [me for me in (A, B, C) if stage[me].is_leader]
        asks += [stage.write(leader, f"k{step % 7}", str(step)) for leader in leaders]
        stage.run(STEP_S)
    stage.run(1.0)
    assert transfer.succeeded
    assert not stage[A].is_leader
    assert stage[target or B].is_leader or target is None
    assert all(ask.ended for ask in asks)
    assert sum(ask.succeeded for ask in asks) > 80
    stage.reckon()


def test_a_leadership_transfer_to_an_unresponsive_node_fails_and_writes_resume() -> None:
    stage = led_by_a(B, C)
    stage.isolate(B)
    behind = stage.write(A, "x")
    stage.run(0.3)
    transfer = Ask()
    stage[A].transfer(B, transfer)
    held_back = stage.write(A, "y")
    stage.run(0.5)
    assert behind.succeeded
    assert not held_back.ended, "so that B could catch up"
    stage.run(1.5)
    assert transfer.error is not None
    assert held_back.succeeded
    assert stage[A].is_leader
    stage.reckon()


def test_a_five_node_cluster_accepts_writes_after_two_nodes_crash() -> None:
    stage = led_by_a(B, C, D, E)
    before = stage.write(A, "x", "1")
    stage.run(0.3)
    stage.crash(A, B)
    stage.run(5.0)
    (leader,) = (me for me in (C, D, E) if stage[me].is_leader)
    after = stage.write(leader, "x", "2")
    stage.run(0.3)
    assert before.succeeded
    assert after.succeeded
    stage.reckon()


def test_a_vote_from_another_term_is_not_counted() -> None:
    stage = Stage(A, B, C)
    stage.elections(A).deadline = stage.time
    stage.turn(A)
    stage.deliver(A, B)
    stage.deliver(B, A)
    assert stage[A].term == 1
    for term in (0, 2):
        stage[A].receive(B, Vote(term))
        assert not stage[A].is_leader
    stage[A].receive(B, Vote(1))
    assert stage[A].is_leader


def test_an_isolated_leader_counts_its_data_as_stale_once_another_leader_could_be_elected() -> None:
    stage = led_by_a(B, C)
    for _ in range(100):
        stage.run(STEP_S)
        assert stage[A].freshness.state_age_s == 0
    stage.isolate(A)
    rival_at = stage.time + OPTIONS.election_timeout_min_s
    for _ in range(100):
        stage.run(STEP_S)
        assert stage[A].freshness.state_age_s >= stage.time - rival_at
    assert not stage[A].is_leader


def reconnect_and_return_to_a(stage: Stage, leader: str) -> None:
    for link in sorted(stage.stalled & stage.links):
        stage.relink(*link)
    stage.heal()
    stage.run(2.0)
    stage[leader].transfer(A, Ask())
    stage.run(0.5)
    assert stage[A].is_leader


def test_a_re_elected_leader_does_not_use_the_match_indexes_of_its_earlier_term() -> None:
    """A and B have a tail that C overwrites. B's old match index would make a majority of A, B and D."""
    stage = led_by_a(B, C, D, E)
    stage.isolate(A, B)
    for number in range(10):
        stage.write(A, f"k{number}")
    stage.turn(A)
    stage.talk(A, B)
    stage.elect(C, D, E)
    reconnect_and_return_to_a(stage, C)
    stage.isolate(A, D)
    write = stage.write(A, "x")
    stage.run(0.2)
    assert stage[D].status().last_index == stage[A].status().last_index
    assert not write.succeeded


def test_an_unfinished_leadership_transfer_blocks_no_write_after_the_node_is_re_elected() -> None:
    stage = led_by_a(B, C)
    stage.isolate(A)
    stage.write(A, "uncommitted")
    stage.turn(A)
    stage[A].transfer(C, transfer := Ask())
    stage.turn(A)
    stage.elect(B, C)
    reconnect_and_return_to_a(stage, B)
    write = stage.write(A, "x")
    stage.run(0.2)
    assert transfer.ended
    assert write.succeeded
