"""A name server that is slow or down, and an event loop whose threads are all busy."""

import asyncio
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from dkv.client import AsyncClient, Retry, Unreachable
from dkv.client.requests.steps import CONNECT_TIMEOUT_S
from dkv.client.transport import lookups, pool_sync
from tests.dkv.client.conftest import Answer

NAME = "dkv.test"


class NameServer:
    """Stands in for ``getaddrinfo``. It answers only while ``is_awake`` is set."""

    def __init__(self):
        self.is_awake, self.asked, self.address, self.error = threading.Event(), 0, "127.0.0.1", 0
        self.is_awake.set()

    def __call__(self, host, port, **options):
        assert host == NAME
        self.asked += 1
        assert self.is_awake.wait(60)
        if self.error:
            raise socket.gaierror(self.error, "it says no")
        return [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (self.address, port))]


@pytest.fixture
def names(monkeypatch):
    server = NameServer()
    monkeypatch.setattr(socket, "getaddrinfo", server)
    monkeypatch.setattr(lookups, "_lookups", {})
    yield server
    server.is_awake.set()


def named(node):
    return f"{NAME}:{node.address.partition(':')[2]}"


def test_a_dns_lookup_may_take_longer_than_the_connect_timeout(node, connect, names):
    names.is_awake.clear()
    threading.Timer(CONNECT_TIMEOUT_S + 0.2, names.is_awake.set).start()
    assert connect(named(node), timeout=60, retry=Retry(1))("get", "k") == "v"


def test_calls_time_out_and_share_one_lookup_thread_while_the_name_server_hangs(node, connect, names, monkeypatch):
    monkeypatch.setattr(pool_sync, "SENDER_GRACE_S", 60)  # Only the connecting thread knows the reason.
    names.is_awake.clear()
    client = connect(named(node), timeout=0.1)
    for _ in range(2):
        with pytest.raises(Unreachable, match="name server is too slow"):
            client("get", "k")
    assert len(lookups._lookups) == 1
    assert names.asked <= 1


def test_the_cached_address_is_used_while_the_name_server_hangs(node, connect, names):
    assert connect(named(node), timeout=60)("get", "k") == "v"
    names.is_awake.clear()
    assert connect(named(node), timeout=60, retry=Retry(1))("get", "k") == "v"


def test_a_cached_dns_answer_is_kept_until_the_address_changes_or_the_name_no_longer_exists(names, monkeypatch):
    monkeypatch.setattr(lookups, "LAST_ANSWER_AFTER_S", 60)
    seen = []
    for names.address, names.error in [("192.0.2.1", 0), ("192.0.2.2", 0), ("", socket.EAI_AGAIN)]:
        seen.append(lookups.resolve(NAME, 1, 60)[0][4][0])
    assert seen == ["192.0.2.1", "192.0.2.2", "192.0.2.2"]
    names.error = socket.EAI_NONAME
    with pytest.raises(OSError, match=f"{NAME}: it says no"):
        lookups.resolve(NAME, 1, None)


@pytest.mark.asyncio
async def test_calls_and_watches_work_while_the_event_loops_executor_is_fully_busy(node, names):
    node.script.append(Answer(body=b"id: t0\n\n", headers={"Content-Type": "text/event-stream"}))
    loop, is_over = asyncio.get_running_loop(), threading.Event()
    loop.set_default_executor(ThreadPoolExecutor(1))
    job = loop.run_in_executor(None, is_over.wait, 60)
    try:
        async with AsyncClient(named(node), timeout=20) as client:
            assert await client.get("k") == "v"
            async with client.watch() as events:
                assert events.token == "t0"
    finally:
        is_over.set()
    assert await job
