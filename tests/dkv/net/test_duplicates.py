"""Of two processes with one identity, only the one at the member's address is heard."""

import pytest

from dkv.net.options import Options
from tests.waiting import until

pytestmark = pytest.mark.asyncio

FAST = Options(ping_interval_s=0.1, silent_pings_max=5)


@pytest.mark.slow
async def test_a_second_process_with_a_members_identity_is_refused_and_reported(net):
    node = await net.node("a", options=FAST)
    original = await net.node("b")
    clone = await net.node("b")
    net.introduce(node, original)
    await net.all_up(node, original)
    clone.peers.set_addresses({"a": node.peers.address})
    await until(lambda: node.peers.duplicates() == [("b", "127.0.0.1")])
    assert original.events == [("up", "a")]
    assert clone.events == []


async def test_a_copy_of_a_node_is_disconnected_once_the_address_of_the_original_is_known(net):
    node = await net.node("a")
    original = await net.node("b")
    clone = await net.node("b")
    clone.peers.set_addresses({"a": node.peers.address})
    await until(lambda: clone.peers.is_up("a"))
    node.peers.set_addresses({"b": original.peers.address})
    await until(lambda: not clone.peers.is_up("a"))


async def test_a_moved_node_is_accepted_once_its_old_host_is_silent(net):
    node = await net.node("a", options=FAST)
    crashed = await net.node("b")
    moved = await net.node("b")
    node.peers.set_addresses({"b": crashed.peers.address})
    await until(lambda: node.peers.is_up("b"))
    crashed.peers._listener._server.close()
    crashed.peers._listener.inbound["a"]._transport.pause_reading()
    moved.peers.set_addresses({"a": node.peers.address})
    await until(lambda: moved.peers.is_up("a"))
