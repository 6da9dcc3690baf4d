"""Failure detection: pings, those of others, suspicions, and the dead."""

import pytest

from dkv.gossip.memberlist.events import (
    AckReceived,
    MemberFailed,
    MemberJoined,
)
from dkv.gossip.memberlist.profiles import LAN
from dkv.gossip.wire.messages import Ack, Dead, IndirectPing, Nack, Ping, Suspect
from dkv.gossip.wire.packets import decode_packet
from tests.dkv.gossip.swim_bench import STRANGER, A, B, Bench, C, D, alive, dead, suspect


def test_an_ack_goes_to_the_reply_address_in_the_ping_or_else_to_the_sender() -> None:
    bench = Bench()
    bench.hear(Ping(sequence=1, node="a"), source=STRANGER)
    bench.hear(Ping(sequence=2), source=STRANGER)
    bench.hear(Ping(sequence=3, node="a", source=C), source=STRANGER)
    bench.hear(Ping(sequence=4, node="somebody else"), source=STRANGER)
    acks = [(m.sequence, m.payload, address) for m, address in bench.sent() if isinstance(m, Ack)]
    assert acks == [(1, b"coordinate", STRANGER), (2, b"coordinate", STRANGER), (3, b"coordinate", C)]


def test_a_member_that_acks_a_ping_is_not_suspected() -> None:
    bench = Bench("b")
    ping, address = bench.until(Ping)
    assert (ping.node, ping.source, ping.source_node, address) == ("b", A, "a", B)
    bench.now += 0.125
    bench.hear(Ack(sequence=ping.sequence, payload=b"where b is"))
    (event,) = bench.events()
    assert isinstance(event, AckReceived)
    assert (event.member.name, event.payload) == ("b", b"where b is")
    assert event.rtt_s == pytest.approx(0.125)
    assert not any(isinstance(message, Suspect) for message, _ in bench.run(0.9))


def test_an_unacked_ping_leads_to_indirect_pings_then_suspicion_then_death() -> None:
    bench = Bench("b", "c", "d")
    ping, target = bench.until(Ping)
    began = bench.now
    asked, helpers = bench.until(IndirectPing)
    assert asked == IndirectPing(
        sequence=ping.sequence, node=ping.node, target=target, nack=True, source=A, source_node="a"
    )
    assert helpers != target
    assert bench.now - began == pytest.approx(LAN.probe_timeout_s)
    (stream,) = bench.swim.streams_to_open(bench.now)
    assert (stream.address, stream.request) == (target, ping)
    accusation = bench.until(Suspect)[0]
    assert accusation == suspect(ping.node, "a")
    assert stream.deadline == pytest.approx(began + LAN.probe_interval_s)
    assert bench.swim.awareness.score == 2, "two were asked, and neither said a nack"
    bench.hear(suspect(ping.node, "x"), suspect(ping.node, "y"))
    assert bench.until(Dead, 8.0)[0] == dead(ping.node, "a")
    assert ping.node in {e.member.name for e in bench.events() if isinstance(e, MemberFailed)}


def test_a_failed_probe_does_not_worsen_the_local_health_score_if_the_relaying_members_respond() -> None:
    bench = Bench("b", "c", "d")
    ping, _ = bench.until(Ping)
    bench.until(IndirectPing)
    bench.hear(Nack(sequence=ping.sequence), Nack(sequence=ping.sequence), Nack(sequence=99))
    bench.until(Suspect)
    assert bench.swim.awareness.score == 0


@pytest.mark.parametrize("over_tcp", [True, False])
def test_a_late_ack_or_a_tcp_ack_prevents_suspicion(over_tcp: bool) -> None:
    bench = Bench("b", "c")
    ping, _ = bench.until(Ping)
    bench.until(IndirectPing)
    (stream,) = bench.swim.streams_to_open(bench.now)
    if over_tcp:
        bench.swim.stream_done(stream.stream, Ack(sequence=ping.sequence), bench.now)
    else:
        bench.hear(Ack(sequence=ping.sequence, payload=b"relayed"))
    assert not any(isinstance(message, Suspect) for message, _ in bench.run(0.6))
    assert bench.events() == []


def test_a_tcp_ack_with_the_wrong_sequence_number_does_not_prevent_suspicion() -> None:
    bench = Bench("b")
    ping, _ = bench.until(Ping)
    list(bench.run(0.55))
    (stream,) = bench.swim.streams_to_open(bench.now)
    bench.swim.stream_done(stream.stream, Ack(sequence=ping.sequence + 1), bench.now)
    bench.until(Suspect)


def test_a_ping_to_a_suspected_member_includes_the_suspect_message() -> None:
    bench = Bench("b")
    bench.hear(suspect("b", "c"))
    while True:
        bench.now = bench.swim.next_timer()
        assert bench.now < 4.0, "no ping before the suspicion was over"
        bench.swim.fire_timer(bench.now)
        packets = [decode_packet(data).messages for data, _ in bench.swim.packets_to_send(bench.now)]
        if with_ping := [messages for messages in packets if isinstance(messages[0], Ping)]:
            break
    assert suspect("b", "a") in with_ping[0]


def test_an_indirect_ping_is_relayed_and_its_ack_goes_back() -> None:
    bench = Bench()
    bench.hear(IndirectPing(sequence=77, node="x", target=D, nack=True, source=C), source=STRANGER)
    ((ping, target),) = [(m, address) for m, address in bench.sent() if isinstance(m, Ping)]
    assert (ping.node, target) == ("x", D)
    bench.hear(Ack(sequence=ping.sequence, payload=b"x's"), source=D)
    assert [sent for sent in bench.sent() if isinstance(sent[0], Ack)] == [(Ack(sequence=77), C)]
    assert not any(isinstance(message, Nack) for message, _ in bench.run(2.0)), "a nack after an ack"


@pytest.mark.parametrize("nack", [True, False])
def test_a_relaying_member_reports_an_unanswered_ping_only_if_a_nack_was_requested(nack: bool) -> None:
    bench = Bench()
    bench.hear(IndirectPing(sequence=77, node="x", target=D, nack=nack), source=C)
    bench.sent()
    later = [sent for sent in bench.run(2.0) if isinstance(sent[0], Nack)]
    assert later == ([(Nack(sequence=77), C)] if nack else [])


def test_the_number_of_concurrently_relayed_indirect_pings_is_limited() -> None:
    bench = Bench()
    for _ in range(40):
        bench.hear(*(IndirectPing(sequence=n, node="x", target=D, nack=True) for n in range(50)), source=C)
    assert len(bench.said(Ping)) == 1024
    assert sum(isinstance(message, Nack) for message, _ in bench.run(1.0)) == 1024


def test_dead_members_receive_gossip_for_a_while_and_are_then_forgotten() -> None:
    bench = Bench("b")
    bench.hear(dead("b", "c"))
    told = [m for m, address in bench.run(10.0) if isinstance(m, Dead) and address == B]
    assert told
    assert "b" in bench.swim.members
    list(bench.run(LAN.gossip_to_the_dead_s))
    assert "b" not in bench.swim.members
    bench.hear(alive("b", 1, address=D))
    assert isinstance(bench.events()[-1], MemberJoined)


def test_the_next_probe_starts_at_once_if_the_previous_probe_outlasted_the_interval() -> None:
    bench = Bench("b", "c", "d")
    bench.swim.awareness.change(+1)
    first, _ = bench.until(Ping)
    began = bench.now
    second, _ = bench.until(Ping)
    assert second.node != first.node
    assert bench.now - began == pytest.approx(2 * LAN.probe_interval_s)
