"""A fleet's connections to real nodes: planned stops let watchers go gradually, and probes keep their connections."""

import asyncio
import re
import signal
import socket
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, closing, suppress
from itertools import count
from urllib.request import urlopen

import pytest

from dkv.api.admission.dispersal import RESTARTED_GAP_S
from dkv.client import AsyncClient, Client, DkvError
from dkv.client.kernel import probes
from dkv.client.requests.protocol import Request
from dkv.client.requests.steps import Send
from dkv.client.transport.pool_sync import Pool
from tests.system.processes import PATIENCE_S, cluster, leading
from tests.system.watching import rest
from tests.waiting import eventually

pytestmark = pytest.mark.slow
WATCHERS = 70


def last_changes(nodes, node, end_node):
    """Watch at ``node`` while a flag changes and ``end_node`` runs. Return the last change that each watcher got."""
    host, port = node.ready["rest"].split(":")
    has_begun, is_over = threading.Event(), threading.Event()

    def write(client):
        for number in count():
            with suppress(DkvError):
                client.set("flag", f"<{number}>")
                has_begun.set()
            if is_over.wait(0.02):
                return

    with ExitStack() as stack:
        socks = [stack.enter_context(socket.create_connection((host, int(port)), PATIENCE_S)) for _ in range(WATCHERS)]
        for sock in socks:
            sock.sendall(b"GET /v1/watch?key=flag HTTP/1.1\r\nHost: localhost\r\n\r\n")
            assert sock.recv(12) == b"HTTP/1.1 200"
        client = stack.enter_context(Client(rest(*nodes), PATIENCE_S))
        stack.enter_context(ThreadPoolExecutor()).submit(write, client)
        stack.callback(is_over.set)
        assert has_begun.wait(PATIENCE_S)
        end_node()
        streams = [b"".join(iter(lambda sock=sock: sock.recv(65536), b"")) for sock in socks]
    assert all(b"event: end" in stream for stream in streams)
    changes = [[int(number) for number in re.findall(rb"<(\d+)>", stream)] for stream in streams]
    assert all(each == list(range(len(each))) for each in changes), "a change was missed or repeated"
    return Counter(len(each) for each in changes)


@pytest.mark.parametrize("how", ["stop", "leave"])
@pytest.mark.parametrize("role", ["follower", "leader"])
def test_a_node_that_stops_on_purpose_serves_its_remaining_watchers_while_it_ends_the_others(start, how, role):
    nodes = cluster(start, 3)
    leader = leading(nodes)
    node = leader if role == "leader" else next(each for each in nodes if each is not leader)
    end = {"stop": lambda: node.child.send_signal(signal.SIGTERM), "leave": lambda: node.ask("POST", "/leave")}
    assert max(last_changes(nodes, node, end[how]).values()) < WATCHERS * 0.75
    assert node.wait() == 0


def test_a_leave_that_is_refused_ends_no_watch(start):
    nodes = cluster(start, 3)
    leader = leading(nodes)
    node, other = (each for each in nodes if each is not leader)
    other.child.kill()
    other.wait()
    with urlopen(f"http://{node.ready['rest']}/v1/watch?key=flag", timeout=PATIENCE_S) as stream:
        assert node.ask("POST", "/leave").status == 409
        with Client(rest(leader), PATIENCE_S) as client:
            client.set("flag", "<after>")
        assert any(b"<after>" in line for line in stream)


def test_a_removed_node_ends_all_its_watches_at_once(start):
    nodes = cluster(start, 3)
    leader = leading(nodes)
    node = next(each for each in nodes if each is not leader)
    assert len(last_changes(nodes, node, lambda: leader.ask("DELETE", f"/nodes/{node.name}"))) <= 2


@pytest.mark.plain
@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_a_program_that_waits_for_a_lock_keeps_its_connections(start, monkeypatch, kind):
    nodes = cluster(start, 3)
    dials, reports = [], []
    connect, schedule = socket.socket.connect, probes.Probes._schedule
    monkeypatch.setattr(probes, "WAITER_INTERVAL_S", 0.05)
    monkeypatch.setattr(probes.Probes, "_schedule", lambda *given: reports.append(1) or schedule(*given))
    monkeypatch.setattr(socket.socket, "connect", lambda *given: dials.append(1) or connect(*given), raising=False)

    async def wait_async():
        async with AsyncClient(rest(*nodes)) as waiter, waiter.lock("leader", ttl=60):
            pass

    def wait():
        with Client(rest(*nodes)) as waiter, waiter.lock("leader", ttl=60):
            pass

    with ThreadPoolExecutor() as pool, Client(rest(*nodes), PATIENCE_S) as holder:
        with holder.lock("leader", ttl=600):
            waiting = pool.submit(wait) if kind is Client else pool.submit(asyncio.run, wait_async())
            eventually(lambda: len(reports) >= 5, True)
            settled = len(dials)
            eventually(lambda: len(reports) >= 20, True)
            assert settled > 0
            assert len(dials) - settled <= 2
        waiting.result(PATIENCE_S)


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_the_watches_of_a_stopping_node_move_to_the_node_that_has_joined_last(start, kind):
    nodes = cluster(start, 3)
    time.sleep(2 * RESTARTED_GAP_S)
    nodes.append(start("n4", "--join", nodes[0].ready["gossip"]))
    eventually(lambda: len(nodes[1].voters()), 4)

    def watchers():
        with urlopen(f"http://{nodes[3].ready['rest']}/metrics", timeout=PATIENCE_S) as reply:
            text = reply.read().decode()
        return float(re.search(r"^dkv_http_watchers (\S+)", text, re.MULTILINE)[1])

    def stop_and_check():
        assert watchers() == 3, "a client takes the nodes in turn"
        assert nodes[1].end() == 0
        nodes[0].put("k", "v")

    async def watch_async():
        async with AsyncClient(rest(*nodes), PATIENCE_S) as client, AsyncExitStack() as stack:
            watches = [await stack.enter_async_context(client.watch("k")) for _ in range(12)]
            stop_and_check()
            return [(await anext(each)).val for each in watches], watchers()

    def watch():
        with Client(rest(*nodes), PATIENCE_S) as client, ExitStack() as stack:
            watches = [stack.enter_context(client.watch("k")) for _ in range(12)]
            stop_and_check()
            return [next(each).val for each in watches], watchers()

    assert (watch() if kind is Client else asyncio.run(watch_async())) == (["v"] * 12, 6)


def test_calls_take_over_the_connection_of_a_probe(start):
    node = start("n1")
    node.put("k", "v")
    address = node.ready["rest"]
    with closing(Pool(threading.RLock())) as pool:
        assert pool.exchange(probes.probe_of(address, "/nodes", {}, PATIENCE_S)).status == 200
        assert pool.exchange(Send(address, Request("GET", "/v1/kv/k"), PATIENCE_S)).status == 200
        assert len(pool._idle[address] + pool._idle_probes[address]) == 1
