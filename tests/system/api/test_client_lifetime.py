"""A Python client keeps its cluster when its one address dies, and leaves nothing behind when it shuts down."""

import asyncio
import os
import signal
from contextlib import AsyncExitStack, ExitStack

import pytest

from dkv.client import AsyncClient, Client, DkvError
from dkv.client.locking import locks
from tests.system.processes import PATIENCE_S, Process, cluster, leading
from tests.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    directory = tmp_path_factory.mktemp("lifetime")
    with ExitStack() as running:

        def start(name, *flags, wait=True):
            process = Process(directory, name, *flags)
            running.callback(process.close)
            return process.wait_ready() if wait else process

        yield cluster(start, 3)


def address_of(node, host="127.0.0.1"):
    return f"{host}:{node.ready['rest'].rpartition(':')[2]}"


def ports_known_to(client):
    return sorted(address.rpartition(":")[2] for address in client._session.nodes.known)


def ports_of(nodes):
    return sorted(node.ready["rest"].rpartition(":")[2] for node in nodes)


BLOCKS = {
    "lock": lambda client, name: client.lock(name, ttl=600),
    "ephemeral key": lambda client, name: client.ephemeral(name, "v", ttl=600),
}
BEGINNINGS = {**BLOCKS, "watch": lambda client, name: client.watch(name)}


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_a_client_with_one_address_learns_the_members_with_its_second_call(nodes, host):
    with Client(address_of(leading(nodes), host), PATIENCE_S) as client:
        client.get("a")
        client.get("a")
        eventually(lambda: ports_known_to(client), ports_of(nodes))


@pytest.mark.parametrize("beginning", BEGINNINGS)
def test_a_client_with_one_address_discovers_all_members_when_it_starts_a_long_request(nodes, beginning):
    with Client(address_of(leading(nodes)), PATIENCE_S) as client, BEGINNINGS[beginning](client, "sync"):
        eventually(lambda: ports_known_to(client), ports_of(nodes))


@pytest.mark.asyncio
@pytest.mark.parametrize("beginning", BEGINNINGS)
async def test_an_async_client_with_one_hostname_discovers_all_members_when_it_starts_a_long_request(nodes, beginning):
    client = AsyncClient(address_of(leading(nodes), "localhost"), PATIENCE_S)
    async with client, BEGINNINGS[beginning](client, "async"):
        await asyncio.to_thread(eventually, lambda: ports_known_to(client), ports_of(nodes))


@pytest.mark.asyncio
@pytest.mark.parametrize("block", BLOCKS)
async def test_no_key_or_lock_remains_after_thousands_of_context_managers_exit_at_once(nodes, block, monkeypatch):
    """A starved program may go without a reply for the usual timeout of a release, and then rightly gives up."""
    monkeypatch.setattr(locks, "RELEASE_TIMEOUT_S", PATIENCE_S)
    monkeypatch.setattr("dkv.client.locking.ephemeral.REMOVAL_TIMEOUT_S", PATIENCE_S)
    leader = leading(nodes)
    async with AsyncClient(address_of(leader), PATIENCE_S) as client:
        stacks = [AsyncExitStack() for _ in range(2000)]

        async def enter(first):
            for number in range(first, len(stacks), 100):
                await stacks[number].enter_async_context(BLOCKS[block](client, f"burst/{number}"))

        await asyncio.gather(*map(enter, range(100)))
        await asyncio.gather(*(stack.aclose() for stack in stacks))
        assert await client.count("burst/") == 0
    assert leader.ask("GET", "/v1/locks?prefix=burst/").json == {"locks": []}


def test_a_new_client_keeps_working_after_the_node_at_its_only_address_dies(start):
    nodes = cluster(start, 3)
    leader = leading(nodes)
    with Client(address_of(leader), PATIENCE_S) as client:
        client.set("a", "1")
        client.set("a", "2")
        eventually(lambda: ports_known_to(client), ports_of(nodes))
        leader.end(signal.SIGKILL)
        client.set("a", "3")
        assert client.get("a") == "3"


def test_a_lock_granted_after_the_client_has_given_up_expires_quickly(start, monkeypatch):
    node = start("n1")
    with Client(address_of(node), PATIENCE_S) as client:
        with client.lock("earlier"):  # It leaves a connection open, which the frozen node will read.
            pass
        with monkeypatch.context() as patch:
            patch.setattr(locks, "WAITING_TTL_S", 1.0)
            patch.setattr(locks, "ANSWER_TIMEOUT_S", 0.3)
            patch.setattr(locks, "RELEASE_TIMEOUT_S", 0.1)
            node.child.send_signal(signal.SIGSTOP)
            os.waitpid(node.child.pid, os.WUNTRACED)
            with pytest.raises(DkvError):
                client.lock("tried", ttl=600).acquire(blocking=False)
            node.child.send_signal(signal.SIGCONT)
        client.set("after", "the late request")
        eventually(lambda: client.lock_state("tried").holder, None)
