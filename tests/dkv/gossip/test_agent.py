"""The agent among its own kind: sockets, files, restarts, faults. No other program is needed."""

import asyncio
import json
import random
import socket
from contextlib import suppress
from pathlib import Path

import msgspec
import pytest

from dkv.errors import StartupError
from dkv.faults.clock import FaultyClock
from dkv.faults.links import LinkFaults
from dkv.gossip.agent.reception import LARGE_BYTES
from dkv.gossip.agent.sockets import bind
from dkv.gossip.agent.streams import STREAMS_MAX
from dkv.gossip.rpc.session import RECORDS_BYTES_MAX
from dkv.gossip.wire.encryption import Keyring
from dkv.gossip.wire.internal_queries import Status
from dkv.gossip.wire.messages import MessageType
from dkv.gossip.wire.particulars import Address
from dkv.gossip.wire.push_pull import NodeState, PushPull, State
from dkv.gossip.wire.streams import encode_stream
from dkv.runtime.clock import MonotonicClock
from tests.dkv.gossip.agents import LOOPBACK, QUICK, Ours, world
from tests.waiting import until

ALIVE, LEFT, FAILED = Status.ALIVE, Status.LEFT, Status.FAILED


def test_udp_and_tcp_share_a_port_that_the_kernel_chose() -> None:
    sockets = bind(LOOPBACK)
    assert sockets.udp.getsockname() == sockets.tcp.getsockname() == tuple(sockets.address)
    with pytest.raises(StartupError, match=f"cannot listen on 127.0.0.1:{sockets.address.port} for gossip"):
        bind(sockets.address)
    sockets.close()


@pytest.mark.asyncio
async def test_a_failed_start_of_the_gossip_agent_leaves_the_port_free_for_the_next_start(tmp_path: Path) -> None:
    async with asyncio.TaskGroup() as group:
        sockets = bind(LOOPBACK)
        with pytest.raises(StartupError, match="for gossip"):
            await Ours("n1", tmp_path / "a", group, address=sockets.address).agent.start()
        sockets.close()
        (tmp_path / "b").mkdir()
        (tmp_path / "b" / "keyring.json").write_text('["too short"]')
        with pytest.raises(StartupError, match=r"keyring\.json"):
            await Ours("n1", tmp_path / "b", group, address=sockets.address).agent.start()
        with pytest.raises(StartupError, match="tags"):
            await Ours("n1", tmp_path / "c", group, address=sockets.address, tags={"a": "x" * 600}).agent.start()
        again = Ours("n1", tmp_path / "d", group, address=sockets.address)
        await again.agent.start()
        await again.agent.stop()
        await again.agent.stop()


@pytest.mark.asyncio
@pytest.mark.slow
async def test_members_find_each_other_change_their_tags_and_leave(tmp_path: Path) -> None:
    async with world(tmp_path) as made:
        one = await made.ours("n1", profile=QUICK)
        two = await made.ours("n2", profile=QUICK, join=(one.agent.address,))
        three = await made.ours("n3", profile=QUICK, join=(Address("localhost", two.agent.address.port),))
        for each in (one, two, three):
            await until(lambda each=each: each.sees(n1=ALIVE, n2=ALIVE, n3=ALIVE))
        assert one.tags("n3") == {"role": "dkv", "id": "n3.0123abcd"}
        changes = one.changes
        three.agent.set_tags({"role": "dkv", "more": "1"})
        three.agent.set_tags({"role": "dkv", "cluster": "c"})
        await until(lambda: one.tags("n3") == {"role": "dkv", "cluster": "c"})
        assert one.changes > changes
        since = {member.name: member.since for member in one.agent.members()}
        await three.agent.leave(30.0)
        await until(lambda: one.sees(n1=ALIVE, n2=ALIVE, n3=LEFT))
        assert FAILED not in one.statuses["n3"]
        now = {member.name: member.since for member in one.agent.members()}
        assert now["n3"] > since["n3"]
        assert now["n2"] == since["n2"]
        assert not three.departed
        figures = one.agent.figures()
        assert figures.members == {"alive": 2, "leaving": 0, "left": 1, "failed": 0}
        assert figures.packets_sent > 0 < figures.bytes_received


@pytest.mark.asyncio
@pytest.mark.slow
async def test_a_restarted_member_rejoins_by_itself_unless_it_had_left(tmp_path: Path) -> None:
    async with world(tmp_path) as made:
        one = await made.ours("n1", profile=QUICK)
        two = await made.ours("n2", profile=QUICK, join=(one.agent.address,))
        await until(lambda: one.sees(n1=ALIVE, n2=ALIVE) and two.sees(n1=ALIVE, n2=ALIVE))
        await one.agent.stop()
        await two.agent.stop()
        one = await made.ours("n1", profile=QUICK, address=one.agent.address)
        two = await made.ours("n2", profile=QUICK, address=two.agent.address)
        await until(lambda: one.sees(n1=ALIVE, n2=ALIVE) and two.sees(n1=ALIVE, n2=ALIVE))
        await two.agent.leave(30.0)
        await two.agent.stop()
        assert (tmp_path / "n2" / "serf.snapshot").read_text().endswith("leave\n")
        await until(lambda: one.sees(n1=ALIVE, n2=LEFT))
        await one.agent.stop()  # else it would call a member that comes again
        two = await made.ours("n2", profile=QUICK, address=two.agent.address)
        await until(lambda: "n1" not in (tmp_path / "n2" / "serf.snapshot").read_text())
        assert two.sees(n2=ALIVE)
        assert two.agent.figures().send_failures == 0


@pytest.mark.asyncio
@pytest.mark.slow
async def test_two_members_that_restart_during_a_partition_find_each_other_again(tmp_path: Path) -> None:
    """Serf's snapshot forgets who failed: each side would call only its own, and gossip stay two clusters for ever."""
    async with world(tmp_path) as made:
        faults = LinkFaults(random.Random(1))
        one = await made.ours("n1", profile=QUICK, faults=faults)
        two = await made.ours("n2", profile=QUICK, join=(one.agent.address,))
        await until(lambda: one.sees(n1=ALIVE, n2=ALIVE) and two.sees(n1=ALIVE, n2=ALIVE))
        faults.set({"n2": {"send": {"cut": True}, "receive": {"cut": True}}})
        await until(lambda: one.sees(n1=ALIVE, n2=FAILED) and two.sees(n1=FAILED, n2=ALIVE))
        await one.agent.stop()
        await two.agent.stop()
        one = await made.ours("n1", profile=QUICK, address=one.agent.address)
        two = await made.ours("n2", profile=QUICK, address=two.agent.address)
        await until(lambda: one.sees(n1=ALIVE, n2=ALIVE) and two.sees(n1=ALIVE, n2=ALIVE))


@pytest.mark.asyncio
async def test_a_seed_node_that_starts_late_is_still_joined(tmp_path: Path) -> None:
    async with world(tmp_path) as made:
        late = bind(LOOPBACK)
        early = await made.ours("n1", profile=QUICK, join=(late.address,))
        late.close()
        assert early.sees(n1=ALIVE)
        await made.ours("n2", profile=QUICK, address=late.address)
        await until(lambda: early.sees(n1=ALIVE, n2=ALIVE))


@pytest.mark.asyncio
@pytest.mark.slow
async def test_members_lose_each_other_on_a_cut_link_and_reunite_when_it_heals(tmp_path: Path) -> None:
    async with world(tmp_path) as made:
        faults = LinkFaults(random.Random(1))
        one = await made.ours("n1", profile=QUICK, faults=faults)
        two = await made.ours("n2", profile=QUICK, join=(one.agent.address,))
        await until(lambda: one.sees(n1=ALIVE, n2=ALIVE) and two.sees(n1=ALIVE, n2=ALIVE))
        faults.set({"n2": {"send": {"cut": True}, "receive": {"cut": True}}})
        await until(lambda: one.sees(n1=ALIVE, n2=FAILED) and two.sees(n1=FAILED, n2=ALIVE))
        faults.set({"n2": {"send": {"delay_s": 0.01}, "receive": {"jitter_s": 0.01, "loss": 0.1, "duplicate": 0.5}}})
        await until(lambda: one.sees(n1=ALIVE, n2=ALIVE) and two.sees(n1=ALIVE, n2=ALIVE))
        await one.agent.stop()
        faults.close()


@pytest.mark.asyncio
@pytest.mark.slow
async def test_gossip_continues_and_members_stay_alive_after_clock_jumps(tmp_path: Path) -> None:
    async with world(tmp_path) as made:
        clock = FaultyClock(MonotonicClock())
        one = await made.ours("n1", profile=QUICK, clock=clock)
        two = await made.ours("n2", profile=QUICK, join=(one.agent.address,))
        await until(lambda: one.sees(n1=ALIVE, n2=ALIVE) and two.sees(n1=ALIVE, n2=ALIVE))
        for jump_s, rate in ((3600.0, 1.0), (0.0, 100.0), (0.0, 0.01), (-2.0, 1.0)):
            clock.drift(jump_s, rate)
            sent = one.agent.figures().packets_sent
            await until(lambda sent=sent: one.agent.figures().packets_sent > sent + 2)
        await until(lambda: one.sees(n1=ALIVE, n2=ALIVE) and two.sees(n1=ALIVE, n2=ALIVE))


@pytest.mark.asyncio
async def test_agents_with_a_wrong_key_or_label_are_refused_and_counted(tmp_path: Path) -> None:
    keys = Keyring(bytes(16)), Keyring(bytes(range(32)))
    async with world(tmp_path) as made:
        one = await made.ours("n1", profile=QUICK, keyring=keys[0])
        there = (one.agent.address,)
        strangers = [
            await made.ours("plain", profile=QUICK, join=there),
            await made.ours("key", profile=QUICK, keyring=keys[1], join=there),
            await made.ours("label", profile=QUICK, keyring=keys[0], label=b"other", join=there),
        ]
        await until(lambda: {"encryption", "label"} <= set(one.agent.figures().refused))
        assert one.sees(n1=ALIVE)
        assert all(stranger.view() == {stranger.name: ALIVE} for stranger in strangers)


@pytest.mark.asyncio
async def test_a_keyring_on_disk_takes_priority_over_the_configured_one(tmp_path: Path) -> None:
    new = Keyring(bytes(range(16)))
    async with world(tmp_path) as made:
        one = await made.ours("n1", profile=QUICK, keyring=new)
        (tmp_path / "n2").mkdir()
        (tmp_path / "n2" / "keyring.json").write_text(json.dumps(["AAECAwQFBgcICQoLDA0ODw=="]))
        two = await made.ours("n2", profile=QUICK, keyring=Keyring(bytes(16)), join=(one.agent.address,))
        await until(lambda: one.sees(n1=ALIVE, n2=ALIVE) and two.sees(n1=ALIVE, n2=ALIVE))


@pytest.mark.asyncio
async def test_a_second_member_with_the_same_name_loses_the_conflict_and_is_ignored(tmp_path: Path) -> None:
    async with world(tmp_path) as made:
        one = await made.ours("n1", profile=QUICK)
        two = await made.ours("n2", profile=QUICK, join=(one.agent.address,))
        three = await made.ours("n3", profile=QUICK, join=(one.agent.address,))
        for each in (one, two, three):
            await until(lambda each=each: each.sees(n1=ALIVE, n2=ALIVE, n3=ALIVE))
        twin = await made.ours("n2", directory=tmp_path / "twin", profile=QUICK, join=(one.agent.address,))
        await until(lambda: twin.name_lost)
        assert not two.name_lost
        await twin.agent.leave(30.0)  # nobody listens to it any more
        addresses = {member.name: member.address for member in one.agent.members()}
        assert addresses["n2"] == two.agent.address
        await until(lambda: one.sees(n1=ALIVE, n2=ALIVE, n3=ALIVE))


@pytest.mark.asyncio
@pytest.mark.parametrize("passes", range(5))
@pytest.mark.parametrize("port", ["gossip", "rpc"])
async def test_a_connection_that_arrives_during_the_stop_is_closed(tmp_path: Path, port: str, passes: int) -> None:
    async with world(tmp_path) as made:
        one = await made.ours("n1", profile=QUICK)
        with socket.create_connection(one.rpc if port == "rpc" else one.agent.address) as caller:
            caller.setblocking(False)
            for _ in range(passes):  # The loop takes a few passes from the accept to the agent's callback.
                await asyncio.sleep(0)
            await one.agent.stop()
            with suppress(ConnectionResetError):
                assert await asyncio.wait_for(asyncio.get_running_loop().sock_recv(caller, 1), 5) == b""


@pytest.mark.asyncio
async def test_many_silent_connections_do_not_prevent_a_member_from_joining(tmp_path: Path) -> None:
    async with world(tmp_path) as made:
        one = await made.ours("n1", profile=QUICK)
        silent = [await asyncio.open_connection(*one.agent.address) for _ in range(2 * STREAMS_MAX)]
        two = await made.ours("n2", profile=QUICK, join=(one.agent.address,))
        await until(lambda: one.sees(n1=ALIVE, n2=ALIVE) and two.sees(n1=ALIVE, n2=ALIVE))
        assert one.agent.figures().refused["busy"] > STREAMS_MAX
        for _, writer in silent:
            writer.transport.abort()


@pytest.mark.asyncio
@pytest.mark.slow
async def test_a_full_state_exchange_with_thousands_of_members_is_accepted(tmp_path: Path) -> None:
    """Larger than what is read on the event loop, and than a connection's first share of memory."""
    many = [
        NodeState(incarnation=1, node=f"far-{i}", address=Address("127.0.0.1", 1 + i), state=State.LEFT)
        for i in range(2000)
    ]
    data = encode_stream(PushPull(join=False, nodes=tuple(many), user_state=b""), dialling=True)
    assert len(data) > LARGE_BYTES
    async with world(tmp_path) as made:
        one = await made.ours("n1", profile=QUICK)
        two = await made.ours("n2", profile=QUICK, join=(one.agent.address,))
        await until(lambda: one.sees(n1=ALIVE, n2=ALIVE) and two.sees(n1=ALIVE, n2=ALIVE))
        for _ in range(3):
            reader, writer = await asyncio.open_connection(*one.agent.address)
            writer.write(data)
            answer = await reader.readexactly(1)
            assert answer[0] == MessageType.PUSH_PULL
            writer.transport.abort()
        assert one.agent.figures().refused == {}
        assert one.statuses["n2"] == two.statuses["n1"] == [ALIVE]


@pytest.mark.asyncio
@pytest.mark.slow
async def test_an_rpc_client_that_does_not_read_the_log_stream_does_not_block_the_agent(tmp_path: Path) -> None:
    async with world(tmp_path) as made:
        one = await made.ours("n1", profile=QUICK)
        reader, writer = await asyncio.open_connection(*one.rpc)
        for request in (
            {"Command": "handshake", "Seq": 0},
            {"Version": 1},
            {"Command": "stream", "Seq": 1},
            {"Type": "user"},
        ):
            writer.write(msgspec.msgpack.encode(request))
        await reader.readexactly(1)
        reader._transport.pause_reading()
        kernel = one.agent._kernel
        assert kernel is not None
        for number in range(4000):
            kernel.serf.user_event(f"event-{number}", bytes(450), coalesce=False)
            if number % 100 == 0:
                one.agent._driver.pump()
        (connection,) = one.agent._rpc._connections
        assert len(connection.session._output) <= RECORDS_BYTES_MAX + 1024
        assert connection._writer.transport.get_write_buffer_size() <= RECORDS_BYTES_MAX + 1024
        await until(lambda: one.agent.figures().rpc_sessions == 1)
        writer.transport.abort()
        await until(lambda: one.agent.figures().rpc_sessions == 0)
