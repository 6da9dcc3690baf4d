"""Who is no member, or behaves like none, gets nothing and holds up nobody."""

import pickle
import random
import socket

import pytest

from dkv.net.door import bind
from dkv.net.frames import encode
from dkv.net.handshake import HandshakeRefused
from dkv.net.options import Options
from dkv.net.strangers import callers, prove

N1, N2, N3 = "n1.00000001", "n2.00000002", "n3.00000003"


def numbered(count, start=0):
    return [(1, b"%d" % number) for number in range(start, start + count)]


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("other_cluster", "other_secret", "told"),
    [("c2", b"secret", "WRONG_CLUSTER"), ("c1", b"else", "secrets differ"), ("c1", None, "secrets differ")],
)
async def test_a_node_of_another_cluster_is_refused_and_the_dialler_learns_why(
    net, other_cluster, other_secret, told
) -> None:
    one, other = await net.node(N1), await net.node(N2, other_cluster, other_secret)
    one.peers.set_addresses({N2: other.peers.address})
    await net.until(lambda: other.peers.refused_connections)
    await net.until(lambda: one.peers.status()[N2].last_error)
    assert told in one.peers.status()[N2].last_error
    assert one.peers.status()[N2].state != "up"
    assert one.events == other.events == []


@pytest.mark.asyncio
async def test_no_link_comes_up_when_the_wrong_node_answers_at_an_address(net) -> None:
    one, other = await net.node(N1), await net.node(N2)
    one.peers.set_addresses({N1: one.peers.address, N3: other.peers.address, "n4": one.peers.address})
    await net.until(lambda: one.peers.status()[N3].last_error and one.peers.status()["n4"].last_error)
    assert one.peers.status()[N3].last_error == "another node answers at this address"
    assert one.peers.status()["n4"].last_error == "refused by the other side: ITSELF"
    assert N1 not in one.peers.status()
    assert one.events == other.events == []


@pytest.mark.asyncio
@pytest.mark.parametrize(
    "garbage",
    [b"GET / HTTP/1.1\r\n\r\n", pickle.dumps({"term": 10**9}), b"\0" * 24_000_000, random.Random(1).randbytes(2000)],
    ids=["http", "pickle", "24 MB of zeros", "noise"],
)
async def test_a_connection_from_a_non_member_is_closed_unanswered_and_blocks_no_traffic(net, caller, garbage) -> None:
    one, other = await net.node(N1), await net.node(N2)
    net.introduce(one, other)
    await net.all_up(one, other)
    stranger = await caller.connect(other)
    stranger.writer.write(garbage)
    one.peers.send(N2, numbered(100))
    assert await stranger.read_to_end() == b""
    await net.until(lambda: other.peers.refused_connections == 1 and len(other.frames) == 100)
    await stranger.close()
    assert one.events == [("up", N2)]
    assert other.events == [("up", N1)]


@pytest.mark.asyncio
async def test_garbage_from_one_member_closes_only_the_link_to_that_member(net, caller) -> None:
    one, other = await net.node(N1), await net.node(N2)
    net.introduce(one, other)
    await net.all_up(one, other)
    member = await caller.connect(other)
    await member.shake_hands(N3, other)
    member.writer.write(encode([(1, b"fine")]) + b"\0" * 1000)
    assert await member.read_to_end() == b""
    await member.close()
    one.peers.send(N2, numbered(1))
    await net.until(lambda: other.bodies_from(N1) == [b"0"])
    assert N3 not in other.peers.status()


@pytest.mark.asyncio
async def test_a_connection_that_stalls_in_the_handshake_is_closed_at_the_deadline(net, caller) -> None:
    node = await net.node(N1, options=Options(handshake_deadline_s=0.05))
    stranger = await caller.connect(node)
    stranger.writer.write(b"\xd6dkv")
    assert await stranger.read_to_end() == b""
    await stranger.close()
    await net.until(lambda: node.peers.refused_connections == 1)


@pytest.mark.asyncio
async def test_unauthenticated_connections_cannot_lock_members_out(net, caller) -> None:
    node = await net.node(N1, options=Options(pending_max=4, handshake_deadline_s=3600))
    strangers = [await caller.connect(node) for _ in range(4)]
    member = await caller.connect(node)
    await member.shake_hands(N2, node)
    member.writer.write(encode(numbered(1)))
    await net.until(lambda: node.bodies_from(N2) == [b"0"])
    assert await strangers[0].read_to_end() == b""
    assert len(node.peers._listener._unproven) <= 4
    for connection in [*strangers, member]:
        await connection.close()


@pytest.mark.asyncio
async def test_an_incoming_connection_over_the_connection_limit_is_refused(net, caller) -> None:
    node = await net.node(N1, options=Options(inbound_max=1))
    first, second = await caller.connect(node), await caller.connect(node)
    await first.shake_hands(N2, node)
    with pytest.raises(ConnectionError):
        await second.shake_hands(N3, node)
    await net.until(lambda: node.peers.refused_connections == 1)
    assert list(node.peers.status()) == [N2]
    for connection in (first, second):
        await connection.close()


@pytest.mark.asyncio
async def test_a_new_connection_from_the_same_node_identity_replaces_the_old_one(net, caller) -> None:
    node = await net.node(N1)
    old, new = await caller.connect(node), await caller.connect(node)
    await old.shake_hands(N2, node)
    await new.shake_hands(N2, node)
    assert await old.read_to_end() == b""
    new.writer.write(encode(numbered(1)))
    await net.until(lambda: node.bodies_from(N2) == [b"0"])
    assert node.events == [], "the peer did not die"
    await new.close()
    await net.until(lambda: node.events == [("inbound lost", N2)])
    await old.close()


@pytest.mark.asyncio
async def test_a_node_without_a_cluster_learns_the_identity_and_cluster_of_nodes_that_connect_to_it(net) -> None:
    """And tells them, so that they can introduce themselves; a port scanner's call says nothing."""
    listener = bind("127.0.0.1", 0)
    listener.listen()
    address = f"127.0.0.1:{listener.getsockname()[1]}"
    assert await callers(listener, N1) == {}
    one, met = await net.node(N2), []
    one.peers.on_stranger = met.append
    one.peers.set_addresses({"n1.0000000f": address})
    with socket.create_connection(listener.getsockname()) as scanner:
        scanner.sendall(b"GET / HTTP/1.1\r\n\r\n")
        heard = {}
        while not heard:
            heard = await callers(listener, N1)
    assert heard == {N2: "c1"}
    await net.until(lambda: one.peers.status()["n1.0000000f"].last_error)
    assert met[0] == "n1.0000000f"
    listener.close()


@pytest.mark.parametrize(
    ("cluster", "secret", "expected", "says"),
    [
        ("c1", b"secret", N1, None),
        ("c2", b"secret", N1, "WRONG_CLUSTER"),
        ("c1", b"else", N1, "secrets differ"),
        ("c1", None, N1, "secrets differ"),
        ("c1", b"secret", N2, "another node answers"),
    ],
)
@pytest.mark.asyncio
async def test_verifying_a_peer_succeeds_only_with_the_right_cluster_secret_and_node_identity(
    net, cluster, secret, expected, says
) -> None:
    node = await net.node(N1)
    if says is None:
        await prove(node.peers.address, cluster, secret, N3, expected)
    else:
        with pytest.raises(HandshakeRefused, match=says):
            await prove(node.peers.address, cluster, secret, N3, expected)
    assert node.frames == []


@pytest.mark.asyncio
async def test_repeated_dials_from_a_node_of_another_cluster_are_logged_once(net, caplog) -> None:
    one, other = await net.node(N1), await net.node(N2, "c2", options=Options(backoff_max_s=0.02))
    other.peers.on_stranger = lambda node: other._note(other.events, ("stranger", node))
    other.peers.set_addresses({N3: one.peers.address})
    await net.until(lambda: len(other.events) > 10)
    assert other.events[0] == ("stranger", N3)
    told = [record.getMessage() for record in caplog.records if "not accepted" in record.getMessage()]
    assert len(told) == 1
    assert f"{N2} of cluster c2 looks for a member of its own that once had this address" in told[0]
