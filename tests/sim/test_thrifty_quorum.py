"""A busy leader leaves followers out of its rounds, and nobody waits long for that."""

from dataclasses import replace

import pytest

from dkv.raft.host import _is_of_durable_term
from dkv.raft.messages import AppendReply, HigherTerm, ReadProbe, decode
from tests.sim.stage import OPTIONS, A, Ask, B, C, D, E, Stage

ROUND_S = 0.001
ASKS = pytest.mark.parametrize("ask", [Stage.write, Stage.read])


def round_of(stage, ask=Stage.write, gap_s=ROUND_S):
    """One request at A, to its end: who was addressed for it."""
    stage.time += gap_s
    before, asked = dict(stage.bytes_sent), ask(stage, A, "k")
    stage.turn(A)
    stage.talk(*stage.players)
    stage.talk(*stage.players)
    assert asked.succeeded
    return {node for node in stage.voters[1:] if stage.bytes_sent[A, node] > before[A, node]}


def busy(ask=Stage.write, voters=(A, B, C), options=OPTIONS):
    stage = Stage(*voters, options=options)
    stage.elect(A, *voters[1:])
    stage.run(0.3)
    for _ in range(OPTIONS.busy_rounds + 2):
        round_of(stage, ask)
    return stage


@ASKS
@pytest.mark.parametrize("voters", [(A, B, C), (A, B, C, D), (A, B, C, D, E)], ids=len)
@pytest.mark.slow
def test_a_busy_leader_usually_replicates_only_to_as_many_followers_as_a_majority_needs(ask, voters):
    stage = busy(ask, voters)
    sizes = [len(round_of(stage, ask)) for _ in range(130)]
    assert set(sizes) == {len(voters) // 2, len(voters) - 1}
    assert sizes.count(len(voters) - 1) in (2, 3, 4)  # Beside reads, heartbeats go to all as well.
    stage.reckon()


@ASKS
def test_a_leader_replicates_to_all_followers_when_idle_or_when_the_optimisation_is_off(ask):
    off = busy(ask, options=replace(OPTIONS, spare_s=0))
    assert [round_of(off, ask) for _ in range(10)] == [{B, C}] * 10
    # One after the other, since the library has one clock in a process.
    stage = busy(ask, options=replace(OPTIONS, apply_s=0))
    stage.run(OPTIONS.heartbeat_s)
    assert [round_of(stage, ask) for _ in range(10)] == [{B, C}] * 10
    assert stage[B].applied_index == stage[C].applied_index == stage[A].applied_index


@ASKS
def test_the_leader_switches_to_another_follower_shortly_after_its_chosen_follower_stalls(ask):
    stage = busy(ask)
    assert round_of(stage, ask) == {B}
    stage.isolate(B)
    asked = ask(stage, A, "k")
    stage.turn(A)
    stage.talk(A, B, C)
    assert not asked.ended
    assert stage[A].next_timer() <= stage.time + 0.02
    stage.time = stage[A].next_timer()
    stage.turn(A)
    stage.talk(A, B, C)
    assert asked.succeeded
    assert round_of(stage, ask) == {C}


def test_further_writes_do_not_prolong_the_wait_for_a_follower_that_stalls():
    stage = busy()
    while round_of(stage) != {B, C}:
        pass
    (needed,) = round_of(stage)
    stage.isolate(needed)
    began = stage.time
    for _ in range(4):
        stage.write(A, "k")
        stage.turn(A)
        assert stage[A].next_timer() <= began + 0.02
        stage.time += ROUND_S


def test_a_follower_that_crashes_delays_no_write():
    stage = busy()
    asked = stage.write(A, "k")
    stage.turn(A)
    stage.crash(B)
    stage.turn(A)
    stage.talk(A, C)
    assert asked.succeeded


def test_all_followers_catch_up_soon_after_the_last_write():
    stage = busy(options=replace(OPTIONS, apply_s=0))
    assert stage[C].applied_index < stage[B].applied_index < stage[A].applied_index
    assert stage[A].next_timer() <= stage.time + 0.02
    stage.time = stage[A].next_timer()
    stage.turn(A)
    stage.talk(A, B, C)
    assert stage[C].applied_index == stage[B].applied_index == stage[A].applied_index


@pytest.mark.parametrize("voters", [(A, B, C), (A, B, C, D, E)], ids=len)
def test_linearizable_reads_at_followers_succeed_without_making_the_leader_replicate_to_all(voters):
    stage, sizes = busy(voters=voters), []
    for reader in 10 * voters[1:]:
        sizes.append(len(round_of(stage)))
        asked = stage.read(reader, "k")
        stage.turn(reader)
        stage.talk(*voters)
        assert asked.succeeded
        assert stage[reader].applied_index == stage[A].applied_index
    assert sizes.count(len(voters) // 2) > 0.8 * len(sizes)
    stage.reckon()


def test_reads_at_one_follower_do_not_postpone_the_heartbeat():
    stage = busy()
    due = stage[A]._library.heartbeat_due
    stage.time += ROUND_S
    stage.read(C, "k")
    stage.turn(C)
    stage.talk(A, C)
    assert stage[C].applied_index == stage[A].applied_index
    assert stage[A]._library.heartbeat_due == due


def test_a_follower_with_a_watching_client_is_kept_up_to_date():
    stage = busy()
    assert stage[C].applied_index < stage[A].applied_index
    assert stage[C].follower.note_local_reader()
    assert stage[C].has_more_work()
    stage.turn(C)
    stage.talk(A, B, C)
    assert stage[C].applied_index == stage[A].applied_index
    assert not stage[C].follower.note_local_reader()
    for _ in range(30):
        round_of(stage)
        assert stage[C].applied_index == stage[A].applied_index


def test_leadership_transfers_at_once_to_a_follower_that_the_busy_leader_had_skipped():
    stage = busy()
    stage[A].transfer(C, Ask())
    stage.turn(A)
    stage.talk(A, B, C)
    assert stage[C].is_leader


def test_an_append_reply_from_an_older_version_is_decoded_with_a_default_for_the_new_field():
    assert decode(b"\x95\x02\x07\x09\xc3\xc2") == AppendReply(7, 9, success=True, reset=False, lazy=False)


def test_a_read_probe_takes_the_fast_path_only_if_its_term_is_current_and_saved_to_disk():
    stage = busy()
    term = stage[A].term
    assert [_is_of_durable_term(ReadProbe(each, 1), stage[B]) for each in (term - 1, term, term + 1)] == [
        False,
        True,
        False,
    ]
    stage[B].receive(C, HigherTerm(term + 1))
    assert not any(_is_of_durable_term(ReadProbe(each, 1), stage[B]) for each in (term, term + 1))


def test_only_the_reply_that_completes_a_majority_wakes_the_raft_loop():
    stage = busy(voters=(A, B, C, D, E), options=replace(OPTIONS, spare_s=0))
    stage.write(A, "k")
    stage.turn(A)
    needs = []
    for follower in (B, C):
        stage.deliver(A, follower)
        stage.turn(follower)
        reply = decode(stage.wires[follower, A].pop())
        assert stage[A].may_receive_between_turns(follower, reply)
        stage[A].receive(follower, reply)
        needs.append(stage[A].needs_turn())
    assert needs == [False, True]


def test_a_follower_applies_entries_in_batches_unless_a_read_is_waiting():
    stage = busy()
    applied = {round_of(stage) and stage[B].applied_index for _ in range(40)}
    assert len(applied) in (2, 3, 4)
    while stage[B].follower.deferred_index <= stage[B].applied_index:
        round_of(stage)
    assert stage[B].next_timer() <= stage.time + 2 * OPTIONS.apply_s
    stage[B].follower.note_local_reader()
    stage.turn(B)
    assert stage[B].applied_index >= stage[B].follower.deferred_index
    stage = busy()
    stage[B].follower.apply_s = 0.0
    assert len({round_of(stage) and stage[B].applied_index for _ in range(40)}) > 30
