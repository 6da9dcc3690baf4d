"""Links between nodes on real loopback sockets."""

import asyncio
import random
import socket
import struct

import pytest
import uvloop

from dkv.errors import StartupError
from dkv.net.door import bind
from dkv.net.links import Outbound
from dkv.net.options import Options
from dkv.net.peers import Peers, split_address
from dkv.runtime.clock import MonotonicClock

N1, N2, N3 = "n1.00000001", "n2.00000002", "n3.00000003"


def numbered(count, start=0):
    return [(1, b"%d" % number) for number in range(start, start + count)]


@pytest.mark.asyncio
async def test_three_nodes_exchange_ordered_frames(net) -> None:
    nodes = [await net.node(me) for me in (N1, N2, N3)]
    net.introduce(*nodes)
    await net.all_up(*nodes)
    for start in range(0, 300, 3):
        for one in nodes:
            for other in nodes:
                if other is not one:
                    one.peers.send(other.me, numbered(3, start))
    await net.until(lambda: all(len(node.frames) == 600 for node in nodes))
    expected = [body for _, body in numbered(300)]
    assert all(one.bodies_from(other.me) == expected for one in nodes for other in nodes if one is not other)
    assert all(node.events.count(("up", other.me)) == 1 for node in nodes for other in nodes if node is not other)


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_asyncio_and_uvloop_carry_large_and_small_frames_and_close_cleanly(run) -> None:
    bodies = [b"", b"x" * 6000, b"y" * 4_000_000, b"z"]

    async def scenario() -> list[bytes]:
        got, all_came, up = [], asyncio.Event(), asyncio.Event()

        def on_frame(node: str, group: int, body: bytes) -> None:
            got.append(body)
            if len(got) == len(bodies):
                all_came.set()

        def peers(me: str) -> Peers:
            return Peers(
                me, "c1", None,
                on_frame=on_frame, on_up=lambda _: up.set(), on_down=lambda _, *, reset: None,
                on_inbound_lost=lambda _: None, clock=MonotonicClock(), rng=random.Random(0),
            )  # fmt: skip

        one, other = peers(N1), peers(N2)
        await one.start()
        await other.start()
        one.set_addresses({N2: other.address})
        async with asyncio.timeout(30):
            await up.wait()
            one.send(N2, [(7, body) for body in bodies])
            await all_came.wait()
        await one.close()
        await other.close()
        assert asyncio.all_tasks() == {asyncio.current_task()}
        return got

    assert run(scenario()) == bodies


@pytest.mark.asyncio
async def test_queued_frames_are_still_delivered_when_the_sender_closes(net) -> None:
    one, other = await net.node(N1), await net.node(N2)
    net.introduce(one, other)
    await net.all_up(one, other)
    one.peers.send(N2, [(1, bytes(1_000_000))] * 8)
    await one.peers.close()
    await net.until(lambda: len(other.frames) == 8)
    assert ("inbound lost", N1) in other.events


@pytest.mark.asyncio
async def test_the_link_to_a_restarted_node_is_reconnected(net) -> None:
    one, other = await net.node(N1), await net.node(N2)
    net.introduce(one, other)
    await net.all_up(one, other)
    await other.peers.close()
    await net.until(lambda: {("down", N2, True), ("inbound lost", N2)} <= {*one.events})
    again = await net.node(N2, bind_port=other.host_port[1])
    again.peers.set_addresses({N1: one.peers.address})
    await net.all_up(one, again)
    one.peers.send(N2, numbered(3))
    await net.until(lambda: len(again.frames) == 3)
    assert [event[0] for event in one.events if event[0] != "inbound lost"] == ["up", "down", "up"]
    assert other.events == [("up", N1)], "a closed node is not called back"


@pytest.mark.asyncio
async def test_a_connection_reset_is_reported_as_a_reset_and_the_link_reconnects(net) -> None:
    one, other = await net.node(N1), await net.node(N2)
    net.introduce(one, other)
    await net.all_up(one, other)
    await net.until(lambda: N1 in other.peers._listener.inbound)
    link = other.peers._listener.inbound[N1]
    linger_not = struct.pack("ii", 1, 0)
    link._transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger_not)
    link.abort("test")
    await net.until(lambda: one.events == [("up", N2), ("down", N2, True), ("up", N2)])


@pytest.mark.asyncio
async def test_a_send_queue_overflow_breaks_the_link_which_then_reconnects(net) -> None:
    one = await net.node(N1, options=Options(send_queue_bytes_max=1_000_000))
    other = await net.node(N2)
    one.peers.set_addresses({N2: other.peers.address})
    await net.until(lambda: one.events and N1 in other.peers._listener.inbound)
    other.peers._listener.inbound[N1]._transport.pause_reading()
    for number in range(200):
        one.peers.send(N2, [(1, b"%d " % number + bytes(250_000))])
    assert one.events == [("up", N2)], "no call-back from within send"
    assert one.peers.status()[N2].queued_bytes <= 1_000_000
    dropped = one.peers.status()[N2].frames_dropped
    assert dropped > 0
    await net.until(lambda: one.events == [("up", N2), ("down", N2, False), ("up", N2)])
    one.peers.send(N2, numbered(1))
    await net.until(lambda: other.bodies_from(N1)[-1:] == [b"0"])
    before = [int(body.split()[0]) for body in other.bodies_from(N1)[:-1]]
    assert before == list(range(len(before))), "what a link carried is a prefix of what was sent"


@pytest.mark.asyncio
async def test_a_link_is_redialled_when_the_peer_stops_reading(net) -> None:
    options = Options(ping_interval_s=0.02, silent_pings_max=3)
    one, other = await net.node(N1, options=options), await net.node(N2)
    one.peers.set_addresses({N2: other.peers.address})
    await net.until(lambda: N1 in other.peers._listener.inbound)
    other.peers._listener.inbound[N1]._transport.pause_reading()
    await net.until(lambda: one.events[:3] == [("up", N2), ("down", N2, False), ("up", N2)])


@pytest.mark.asyncio
async def test_link_status_reports_traffic_counts_and_round_trip_time(net) -> None:
    one = await net.node(N1, options=Options(ping_interval_s=0.01))
    other = await net.node(N2)
    net.introduce(one, other)
    await net.all_up(one, other)
    count = 0
    while one.peers.status()[N2].rtt_s is None:
        count += 1
        one.peers.send(N2, numbered(1))
        await net.until(lambda expected=count: len(other.frames) == expected)
    status, seen = one.peers.status()[N2], other.peers.status()[N1]
    assert (status.state, status.address, status.last_error) == ("up", other.peers.address, None)
    assert (status.frames_out, seen.frames_in, seen.inbound) == (count, count, True)
    assert status.connected_since is not None
    assert 0 < seen.bytes_in <= status.bytes_out
    assert 0 < status.rtt_s < 30


@pytest.mark.asyncio
async def test_frames_go_to_the_new_address_after_a_peers_address_changes(net) -> None:
    one, old, new = await net.node(N1), await net.node(N2), await net.node(N2)
    one.peers.set_addresses({N2: old.peers.address})
    await net.until(lambda: one.events == [("up", N2)])
    one.peers.set_addresses({N2: new.peers.address})
    assert one.events == [("up", N2)], "no call-back from within set_addresses"
    await net.until(lambda: one.events == [("up", N2), ("down", N2, False), ("up", N2)])
    one.peers.send(N2, numbered(1))
    await net.until(lambda: new.frames)
    assert old.frames == []


@pytest.mark.asyncio
async def test_links_to_a_removed_peer_are_closed_and_reopened_if_it_is_added_again(net) -> None:
    one, other = await net.node(N1), await net.node(N2)
    net.introduce(one, other)
    await net.all_up(one, other)
    await net.until(lambda: N2 in one.peers._listener.inbound)
    one.peers.set_addresses({})
    one.peers.set_addresses({N2: other.peers.address})
    await net.until(lambda: one.events[:3] == [("up", N2), ("down", N2, False), ("up", N2)])
    one.peers.set_addresses({})
    await net.until(lambda: one.events[3:] == [("down", N2, False)])
    one.peers.send(N2, numbered(1))
    assert other.frames == []


@pytest.mark.asyncio
async def test_an_incoming_connection_from_a_peer_triggers_a_redial_without_backoff(net) -> None:
    hours = Options(backoff_min_s=3600, backoff_max_s=3600)
    listener = bind("127.0.0.1", 0)
    one = await net.node(N1, options=hours)
    one.peers.set_addresses({N2: f"127.0.0.1:{listener.getsockname()[1]}"})
    await net.until(lambda: one.peers.status()[N2].last_error)
    again = await net.node(N2, listener=listener)
    again.peers.set_addresses({N1: one.peers.address})
    await net.all_up(one, again)
    assert one.events == [("up", N2)]


@pytest.mark.asyncio
async def test_a_malformed_peer_address_is_reported_and_does_not_affect_other_links(net) -> None:
    one, other = await net.node(N1), await net.node(N2)
    one.peers.set_addresses({N2: other.peers.address, N3: "nonsense"})
    await net.until(lambda: one.events == [("up", N2)] and one.peers.status()[N3].last_error)
    assert one.peers.status()[N3].last_error == "not an address of the form host:port: 'nonsense'"
    one.peers.send(N3, numbered(2))
    one.peers.send("n9", numbered(2))
    assert one.peers.status()[N3].frames_dropped == 2


@pytest.mark.asyncio
async def test_closing_during_connection_attempts_leaves_no_tasks_running(net) -> None:
    """A dial that is refused, one that nobody answers, one that is up; closing twice; closing what never started."""
    silent, refusing = bind("127.0.0.1", 0), bind("127.0.0.1", 0)
    silent.listen()
    one, other = await net.node(N1), await net.node(N2)
    addresses = [sock.getsockname()[1] for sock in (silent, refusing)]
    one.peers.set_addresses(
        {"a": f"127.0.0.1:{addresses[0]}", "b": f"127.0.0.1:{addresses[1]}", N2: other.peers.address}
    )
    await net.until(lambda: one.events == [("up", N2)])
    await one.peers.close()
    await one.peers.close()
    one.peers.set_addresses({N3: other.peers.address})
    one.peers.send(N2, numbered(1))
    assert one.peers._tasks == {}
    assert one.events == [("up", N2)]
    silent.close()
    refusing.close()


@pytest.mark.asyncio
async def test_binding_a_taken_or_invalid_port_raises_a_startup_error(net) -> None:
    node = await net.node(N1)
    with pytest.raises(StartupError, match="cannot listen on"):
        bind(*node.host_port)
    with pytest.raises(StartupError, match="cannot use"):
        bind("127.0.0.1", 99999)


@pytest.mark.asyncio
async def test_a_node_listens_on_a_socket_that_was_bound_in_advance(net) -> None:
    listener = bind("127.0.0.1", 0)
    port = listener.getsockname()[1]
    other = await net.node(N2)
    one = await net.node(N1, listener=listener)
    assert one.peers.address == f"127.0.0.1:{port}"
    net.introduce(one, other)
    await net.all_up(one, other)


@pytest.mark.parametrize(
    ("address", "expected"),
    [("127.0.0.1:5", ("127.0.0.1", 5)), ("[::1]:65535", ("::1", 65535)), ("a.b-c:80", ("a.b-c", 80))],
)
def test_split_address_returns_the_host_and_port(address, expected) -> None:
    assert split_address(address) == expected


@pytest.mark.parametrize("address", ["", "host", "host:", ":5", "host:0", "host:65536", "host:-1", "host:１"])
def test_split_address_rejects_text_that_is_not_host_and_port(address) -> None:
    with pytest.raises(ValueError, match="host:port"):
        split_address(address)


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_a_dial_cancelled_just_as_it_succeeds_leaves_no_task_running(run, monkeypatch) -> None:
    """uvloop closes such a connection without ``connection_lost``; nobody may wait for that."""

    async def scenario() -> list[str]:
        notes: list[str] = []
        one, other = (
            Peers(
                me, "c1", None,
                on_frame=lambda *_: None, on_up=notes.append, on_down=lambda node, *, reset: notes.append(node),
                on_inbound_lost=lambda _: None, clock=MonotonicClock(), rng=random.Random(0),
            )
            for me in (N1, N2)
        )  # fmt: skip
        await one.start()
        await other.start()
        made = Outbound.connection_made

        def made_and_cancelled(link: Outbound, transport: asyncio.BaseTransport) -> None:
            made(link, transport)
            monkeypatch.setattr(Outbound, "connection_made", made)
            one.set_addresses({})

        monkeypatch.setattr(Outbound, "connection_made", made_and_cancelled)
        async with asyncio.timeout(30):
            one.set_addresses({N2: other.address})
            [task] = one._tasks.values()
            await asyncio.wait([task])
            await one.close()
            await other.close()
        assert asyncio.all_tasks() == {asyncio.current_task()}
        return notes

    assert run(scenario()) == []


async def pinged_in_an_interval(node) -> set[str]:
    """Run one ping interval by hand, and wait for the answers."""
    node.peers._upkeep.cancel()
    node.peers._ping_due()
    pinged = {peer: link for peer, link in node.peers._links().items() if link.awaits_answer}
    async with asyncio.timeout(30):
        while any(link.awaits_answer for link in pinged.values()):  # noqa: ASYNC110
            await asyncio.sleep(0)
    return set(pinged)


@pytest.mark.asyncio
async def test_idle_links_are_pinged_less_often_than_busy_links(net) -> None:
    options = Options(ping_interval_s=3600)
    one, leader, *others = [await net.node(f"n{number}.0000000a", options=options) for number in range(1, 9)]
    one.peers.set_addresses({node.me: node.peers.address for node in (leader, *others)})
    await net.until(lambda: len(one.events) == 7)
    counts = []
    for _ in range(24):
        one.peers.send(leader.me, numbered(1))
        pinged = await pinged_in_an_interval(one)
        assert leader.me in pinged
        counts.append(len(pinged) - 1)
    assert counts == [6] * 3 + [0] * 15 + [4, 2] + [0] * 4
    one.peers.send(others[0].me, numbered(1))
    assert await pinged_in_an_interval(one) == {leader.me, others[0].me}
    one.peers.attend()
    assert len(await pinged_in_an_interval(one) | await pinged_in_an_interval(one)) == 7


@pytest.mark.asyncio
async def test_an_idle_link_is_reported_down_when_the_peer_stops_reading(net) -> None:
    one, other = await net.node(N1, options=Options(ping_interval_s=0.01, watched_intervals=0)), await net.node(N2)
    one.peers.set_addresses({N2: other.peers.address})
    await net.until(lambda: N1 in other.peers._listener.inbound)
    other.peers._listener.inbound[N1]._transport.pause_reading()
    await net.until(lambda: ("down", N2, False) in one.events)


@pytest.mark.asyncio
async def test_a_paused_link_drops_its_queue_and_is_not_redialled_when_the_peer_connects(net):
    a = await net.node("a")
    b = await net.node("b")
    net.introduce(a, b)
    await net.all_up(a, b)
    inbound = b.peers._listener.inbound["a"]
    inbound._transport.pause_reading()
    a.peers.send("b", [(1, bytes(10_000))] * 1000)
    a.peers.pause("b", 3600)
    inbound._transport.resume_reading()
    await net.until(lambda: ("inbound lost", "a") in b.events)
    assert isinstance(inbound.error, ConnectionResetError), "the kernel has gone on sending"
    b.peers.pause("a", 0.01)
    await net.until(lambda: b.events.count(("up", "a")) == 2)
    await asyncio.sleep(0.3)
    assert a.events.count(("up", "b")) == 1
