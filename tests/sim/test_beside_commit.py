"""What a replica may do while its commit runs in a thread."""

import pytest

from dkv.raft.messages import AppendEntries, ReadIndexReply, decode, encode
from tests.sim.stage import HEARTBEAT_S, A, B, C, Stage


@pytest.fixture
def stage():
    stage = Stage(A, B, C)
    stage.elect(A, B, C)
    stage.talk(A, B, C)
    return stage


def send_early(stage, me):
    messages = stage[me].take_early_messages()
    for receiver, message in messages:
        stage.wires[me, receiver].append(encode(message))
    return [type(message) for _, message in messages]


def begin_commit(stage, me):
    stage[me].tick()
    send_early(stage, me)


def go_on_beside_commit(stage, sender, me):
    """Do what the host does meanwhile, and return the kinds of message that were sent."""
    replica = stage[me]
    for data in list(stage.wires[sender, me]):
        if replica.may_receive_during_flush(sender, decode(data)):
            stage.wires[sender, me].remove(data)
            replica.receive(sender, decode(data))
    replica.advance()
    replica.serve_reads()
    replica.deliver_outcomes()
    return send_early(stage, me)


def test_a_leader_acknowledges_only_durable_writes_while_a_flush_is_running(stage):
    flushed = stage.write(A, "flushed")
    stage.turn(A)
    stage.deliver(A, B)
    unflushed = stage.write(A, "unflushed")
    begin_commit(stage, A)
    stage.deliver(A, B)
    stage.time += HEARTBEAT_S
    assert go_on_beside_commit(stage, B, A) == []
    assert flushed.succeeded
    assert not unflushed.ended
    stage.crash(A, B, C)
    stage.reckon()


def test_a_single_voter_acknowledges_a_write_only_after_its_own_flush():
    stage = Stage(A)
    stage.run(2.0)
    write = stage.write(A, "colour")
    begin_commit(stage, A)
    go_on_beside_commit(stage, B, A)
    assert not write.ended


def test_a_follower_read_completes_while_the_leader_is_flushing_a_later_write(stage):
    stage[B].follower.note_local_reader()
    stage.write(A, "colour", "green")
    stage.turn(A)
    stage.deliver(A, B)
    read = stage.read(B, "colour")
    stage.turn(B)
    stage.write(A, "other")
    begin_commit(stage, A)
    assert go_on_beside_commit(stage, B, A) == [AppendEntries, ReadIndexReply]
    stage.deliver(A, B)
    assert read.succeeded


def test_a_follower_applies_entries_for_a_read_while_it_flushes_a_later_entry(stage):
    stage.write(A, "colour", "green")
    stage.turn(A)
    stage.deliver(A, B)
    stage.write(A, "other")
    stage.deliver(B, A)
    read = stage.read(B, "colour")
    while stage.wires[A, B]:
        stage[B].receive(A, decode(stage.wires[A, B].popleft()))
    begin_commit(stage, B)
    assert stage[B].machine.get("colour") is None, "applying was put off"
    stage.deliver(B, A)
    go_on_beside_commit(stage, A, B)
    assert read.succeeded


def test_a_leader_steps_down_during_a_flush_if_it_has_not_heard_from_a_majority_for_too_long(stage):
    stage.write(A, "flushed")
    stage.turn(A)
    stage.deliver(A, B)
    unflushed = stage.write(A, "unflushed")
    begin_commit(stage, A)
    while stage.wires[B, A]:
        stage[A].receive(B, decode(stage.wires[B, A].popleft()))
    stage.time += 2 * stage.options.check_quorum_s
    assert go_on_beside_commit(stage, B, A) == []
    assert not stage[A].is_leader
    assert unflushed.error.outcome == "unknown"
    stage.reckon()
