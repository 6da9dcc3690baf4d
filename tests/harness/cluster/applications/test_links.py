"""An application's link to a scripted node, seen from both ends."""

import asyncio
import os
import socket
from contextlib import AsyncExitStack, closing

import pytest
import pytest_asyncio
from dkv_harness.cluster.applications import side
from dkv_harness.cluster.applications.faults import Fault
from dkv_harness.cluster.applications.links import Destination, Links
from dkv_harness.cluster.applications.messages import Change
from dkv_harness.cluster.applications.proxy import Proxy
from dkv_harness.cluster.configuration.rundir import RunDir

from tests.pki import Pki
from tests.system.processes import PATIENCE_S
from tests.waiting import until

pytestmark = [pytest.mark.asyncio, pytest.mark.timeout(PATIENCE_S)]

REQUEST = b"GET / HTTP/1.1\r\n\r\n"
REPLY = b"HTTP/1.1 204 No Content\r\n\r\n"
TLS_HELLO = b"\x16\x03\x01"
QUIET_S = 0.05


class NodeEnd(asyncio.StreamReaderProtocol):
    """The node's end of a connection. Its streams are put into the queue ``active`` when the first bytes arrive."""

    def __init__(self, on_accept, active):
        self._reader = asyncio.StreamReader()  # The base class holds it only weakly.
        super().__init__(self._reader, self._accept)
        self._on_accept = on_accept
        self._active = active

    def _accept(self, reader, writer):
        self._streams = reader, writer
        self._on_accept(writer)

    def data_received(self, data):
        super().data_received(data)
        if self._streams:
            self._active.put_nowait(self._streams)
            self._streams = None


class Bench:
    """A node's port, and an application's link to it. The test plays both the node and the application."""

    def __init__(self, stack, links):
        self.stack = stack
        self.links = links
        self.open = []
        self.accepted = asyncio.Queue()
        """The streams of the connections that have sent something. The link's idle connection never does."""

    async def listen(self, port=0):
        def accept(writer):
            self.stack.callback(writer.close)
            self.open.append(writer)

        self.server = await asyncio.get_running_loop().create_server(
            lambda: NodeEnd(accept, self.accepted), "127.0.0.1", port
        )
        self.stack.callback(self.server.close)
        self.port = self.server.sockets[0].getsockname()[1]

    def tell(self, *, is_running):
        self.links.follow_nodes([Destination("n1", f"127.0.0.1:{self.port}", is_running, is_member=True)])

    def inject(self, *kinds, delay_s=0.0):
        faults = [Fault(kind, f"app-{kind}", "web", delay_s=delay_s) for kind in kinds]
        self.links.follow_faults(faults)
        return faults

    async def dial(self):
        reader, writer = await asyncio.open_connection(*self.links.addresses["n1"].split(":"))
        self.stack.callback(writer.close)
        return reader, writer

    def listens(self):
        """Whether the application's port accepts a connection. The link gets no turn meanwhile."""
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", int(self.links.addresses["n1"].partition(":")[2]))) == 0

    async def connected(self):
        """Return the application's streams and the node's, after one request has arrived."""
        reader, writer = await self.dial()
        writer.write(REQUEST)
        at_node, from_node = await self.accepted.get()
        assert await at_node.readexactly(len(REQUEST)) == REQUEST
        return reader, writer, at_node, from_node


@pytest_asyncio.fixture
async def bench(tmp_path):
    async with AsyncExitStack() as stack:
        stack.push_async_callback(asyncio.sleep, 0.01)  # Transports close in later passes of the loop.
        made = Bench(stack, stack.enter_context(closing(Links("web", RunDir(tmp_path)))))
        await made.listen()
        made.tell(is_running=True)
        yield made


async def assert_silent(reader):
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(reader.read(1), QUIET_S)


async def test_data_sent_during_a_link_cut_is_delivered_after_the_cut_ends(bench):
    reader, writer, at_node, from_node = await bench.connected()
    with bench.links.cut():
        writer.write(REQUEST)
        from_node.write(REPLY)
        await assert_silent(reader)
        await assert_silent(at_node)
    assert await reader.readexactly(len(REPLY)) == REPLY
    assert await at_node.readexactly(len(REQUEST)) == REQUEST


@pytest.mark.parametrize("kind", ["cut", "slow"])
async def test_closing_a_connection_reaches_the_application_only_after_the_fault_ends(bench, kind):
    reader, _, _, from_node = await bench.connected()
    bench.inject(kind, delay_s=10 * PATIENCE_S)
    from_node.write(REPLY)
    from_node.close()
    await assert_silent(reader)
    bench.inject()
    assert await reader.read() == REPLY


async def test_a_request_sent_and_abandoned_during_a_link_cut_still_reaches_the_node_afterwards(bench):
    (cut,) = bench.inject("cut")
    _, writer = await bench.dial()
    writer.write(REQUEST)
    writer.close()
    await until(lambda: cut.has_fired)
    assert bench.accepted.empty()
    bench.inject()
    at_node, _ = await bench.accepted.get()
    assert await at_node.read() == REQUEST


async def test_a_reply_that_the_tap_cuts_arrives_in_half_and_ends_its_connection(bench):
    reader, _, at_node, from_node = await bench.connected()
    bench.links.tap.listener = lambda _: True
    from_node.write(REPLY + REPLY)
    assert await reader.read() == REPLY[: len(REPLY) // 2]
    assert await at_node.read() == b""


@pytest.mark.parametrize(("kind", "afterwards"), [("cut", 2 * REPLY), ("lose-replies", None)])
async def test_a_fault_that_the_tap_injects_begins_with_that_reply(bench, kind, afterwards):
    def fail_the_second(reply):
        seen.append(reply)
        if len(seen) == 2:
            bench.inject(kind)
        return False

    seen = []
    reader, _, _, from_node = await bench.connected()
    bench.links.tap.listener = fail_the_second
    from_node.write(3 * REPLY)
    assert await reader.readexactly(len(REPLY)) == REPLY
    await assert_silent(reader)
    bench.inject()
    if afterwards is None:
        with pytest.raises(ConnectionResetError):
            await reader.read()
    else:
        assert await reader.readexactly(len(afterwards)) == afterwards


async def test_an_application_still_gets_the_reply_after_half_closing_its_connection(bench):
    reader, writer, at_node, from_node = await bench.connected()
    writer.write_eof()
    assert await at_node.read() == b""
    from_node.write(REPLY)
    from_node.close()
    assert await reader.read() == REPLY


async def test_a_connection_that_lost_a_reply_stays_silent_and_is_reset_when_the_faults_end(bench):
    reader, writer, at_node, from_node = await bench.connected()
    (loss,) = bench.inject("lose-replies")
    from_node.write(REPLY)
    await until(lambda: loss.has_fired)
    writer.write(REQUEST)
    assert await at_node.readexactly(len(REQUEST)) == REQUEST
    from_node.write(b"HTTP/1.1 307 X\r\nContent-Length: 0\r\n\r\n")
    from_node.close()
    await assert_silent(reader)
    bench.inject("cut")
    await assert_silent(reader)
    bench.inject()
    with pytest.raises(ConnectionResetError):
        await reader.read(1)


async def test_the_reset_fault_resets_both_existing_and_new_connections(bench):
    old, _, _, _ = await bench.connected()
    bench.inject("reset")
    new, writer = await bench.dial()
    writer.write(REQUEST)
    for reader in (old, new):
        with pytest.raises(ConnectionResetError):
            await reader.read(1)
    assert bench.accepted.empty()
    bench.inject()
    await bench.connected()


async def test_a_fault_on_one_link_does_not_affect_other_links(bench):
    faults = [Fault("1", "app-cut", "other"), Fault("2", "app-cut", "web", ("n2",))]
    bench.links.follow_faults(faults)
    await bench.connected()
    assert not any(fault.has_fired for fault in faults)


async def test_the_proxy_refuses_connections_while_the_node_is_down_unless_the_link_is_cut(bench):
    bench.server.close()
    bench.tell(is_running=False)
    assert not bench.listens()
    with bench.links.cut():
        assert bench.listens()
    bench.tell(is_running=True)
    await asyncio.sleep(QUIET_S)
    assert not bench.listens()
    await bench.listen(bench.port)
    await until(bench.listens)


async def test_the_proxy_port_closes_when_a_running_node_closes_its_port_and_connections(bench):
    await until(lambda: bench.open)
    bench.server.close()
    for writer in bench.open:
        writer.close()
    await until(lambda: not bench.listens())  # These probes send nothing, so the link does not dial for them.
    await bench.listen(bench.port)
    await until(bench.listens)


async def test_the_proxy_port_stays_open_when_the_node_closes_idle_connections(bench):
    await until(lambda: bench.open)
    bench.open.pop().close()
    await until(lambda: not bench.listens() or bench.open)
    assert bench.listens()


async def test_tls_attempts_that_hung_up_during_a_cut_do_not_reach_the_node(bench, tmp_path):
    run_dir = RunDir(tmp_path)
    Pki(run_dir.secrets).issue("n1")
    await until(lambda: bench.open)
    (cut,) = bench.inject("cut")
    abandoned, writer = await bench.dial()
    writer.write(TLS_HELLO)
    writer.write_eof()
    _, waiting = await bench.dial()
    waiting.write(TLS_HELLO)
    await until(lambda: cut.has_fired)
    bench.inject()
    with pytest.raises(ConnectionResetError):
        await abandoned.read()
    await bench.accepted.get()
    assert len(bench.open) == 2, "only the link's idle connection and the attempt that still waits"


async def test_a_plain_request_that_was_half_closed_during_a_cut_gets_its_reply(bench):
    (cut,) = bench.inject("cut")
    reader, writer = await bench.dial()
    writer.write(REQUEST)
    writer.write_eof()
    await until(lambda: cut.has_fired)
    bench.inject()
    at_node, from_node = await bench.accepted.get()
    assert await at_node.read() == REQUEST
    from_node.write(REPLY)
    assert await reader.readexactly(len(REPLY)) == REPLY


@pytest.mark.slow
async def test_a_link_cut_blocks_the_sender_without_losing_data(bench, monkeypatch):
    monkeypatch.setattr(side, "HELD_BYTES_MAX", 1000)
    reader, _, _, from_node = await bench.connected()
    stream = b"HTTP/1.1 200 OK\r\n\r\n" + os.urandom(1 << 20) * 48  # The kernel's buffers hold less.
    with bench.links.cut():
        from_node.write(stream)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(from_node.drain(), 4 * QUIET_S)
    from_node.close()
    assert await reader.read() == stream


async def test_a_redirect_to_an_unknown_address_is_replaced_by_a_502_reply(bench, tmp_path):
    proxy = Proxy(RunDir(tmp_path))
    proxy.follow_nodes([Destination("n1", f"127.0.0.1:{bench.port}", is_running=True, is_member=True)])
    proxy.change(Change("web"))
    bench.links = bench.stack.enter_context(closing(proxy._applications["web"]))
    reader, _, _, from_node = await bench.connected()
    from_node.write(b"HTTP/1.1 307 X\r\nLocation: http://127.0.0.1:9/\r\nContent-Length: 0\r\n\r\n")
    answer = await reader.read()
    assert answer.startswith(b"HTTP/1.1 502 ")
    assert b"Location" not in answer
    for expected in ([True], []):
        proxy.change(Change(begin=[Fault("1", "app-cut", "web")]))
        assert ["127.0.0.1:9" in error for error in proxy.change(Change(end=["1"])).errors] == expected
