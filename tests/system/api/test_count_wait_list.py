"""Counters, counts, folders and waits by both clients and the command, at nodes that each lack some groups."""

import asyncio
import random
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, closing

import pytest
from dkv_harness.checker import counts

from dkv.client import AsyncClient, Client, Set, WaitTimeout
from dkv.slots import SLOTS, slot_of
from tests.system.chaos_command import chaos
from tests.system.commands import answer, dkv
from tests.system.kept_data import settle
from tests.system.processes import PATIENCE_S, Process, cluster, leading
from tests.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def addresses(tmp_path_factory):
    home, flags = tmp_path_factory.mktemp("nodes"), ("--groups", "3", "--replicas", "1")
    with closing(Process(home, "n1", *flags)) as first, Client(first.wait_ready().ready["rest"], PATIENCE_S) as client:
        settle(client)
        with closing(Process(home, "n2", *flags, "--join", first.ready["gossip"])) as second:
            eventually(second.wait_ready().voters, ["n1", "n2"])
            eventually(lambda: len(client.status(first.ready["rest"])["groups"]), 2)
            client.set_shards(balance=False)
            yield [first.ready["rest"], second.ready["rest"]]


@pytest.fixture
def client(addresses):
    with Client(addresses, timeout=PATIENCE_S) as client:
        yield client


def test_each_key_and_folder_is_counted_exactly_once_while_slots_move(client):
    client.batch([Set("tree/3.leaf", "v"), *(Set(f"tree/{number % 7}/{number}", "v") for number in range(700))])
    folders, rng = [f"tree/{number}/" for number in range(7)], random.Random(1)
    with ThreadPoolExecutor(1) as pool:
        moves = pool.submit(lambda: [client.move_slots(rng.sample(range(SLOTS), 8), to) for to in (1, 2, 3)])
        for _ in range(2000):
            assert (client.count("tree/"), client.count("tree/3/")) == (701, 100)
            options = {"delimiter": "/", "page_size": rng.randint(1, 9), "snapshot": rng.random() < 0.3}
            assert list(client.keys("tree/", **options)) == sorted([*folders, "tree/3.leaf"])
            if moves.done():
                break
        moves.result()
    scan = client.scan("tree/", delimiter="/", page_size=3)
    assert ([item.key for item in scan], scan.folders) == (["tree/3.leaf"], folders)


def test_waits_and_watches_on_a_key_keep_working_when_the_key_moves_to_another_group(client):
    with ThreadPoolExecutor(4) as pool, client.watch(key="moved") as events:
        revision = 0
        for group in (2, 3, 1):
            waits = [pool.submit(client.wait, "moved", revision=revision, timeout=PATIENCE_S) for _ in range(4)]
            client.move_slots([slot_of("moved")], group)
            client.set("moved too", "x")
            revision = client.set("moved", str(group))
            assert {wait.result().revision for wait in waits} == {revision} == {next(events).revision}


def test_a_wait_on_a_key_survives_the_death_of_the_leader(start):
    nodes = cluster(start, 3)
    with Client([node.ready["rest"] for node in nodes], PATIENCE_S) as client, ThreadPoolExecutor(6) as pool:
        client.set("k", "v")
        waits = [pool.submit(client.wait, "k", "gone", timeout=2 * PATIENCE_S) for _ in range(6)]
        with pytest.raises(WaitTimeout):
            client.wait("k", "gone", timeout=0)
        leading(nodes).end(signal.SIGKILL)
        client.delete("k")
        assert [wait.result() for wait in waits] == [None] * 6


@pytest.mark.asyncio
async def test_the_asyncio_client_supports_incr_wait_folder_listing_and_count(addresses):
    async with AsyncClient(addresses, timeout=PATIENCE_S) as client:
        assert sorted(await asyncio.gather(*(client.incr("shared") for _ in range(200)))) == list(range(1, 201))
        async with AsyncExitStack() as stack:
            keys = [
                await stack.enter_async_context(client.ephemeral(f"up/{n % 2}/{n}", "a", ttl=600)) for n in range(9)
            ]
            changed = asyncio.create_task(client.wait("up/0/0", revision=keys[0].revision))
            assert await keys[0].set("b") == (await changed).revision
            assert [key async for key in client.keys("up/", delimiter="/")] == ["up/0/", "up/1/"]
        assert await client.count("up/") == 0


def test_the_incr_ls_count_and_wait_commands_work_on_a_real_cluster(addresses, monkeypatch):
    monkeypatch.setenv("DKV_NODES", ",".join(addresses))
    patient = ("--timeout", PATIENCE_S)
    assert dkv("incr", "cli/a/n", "--by", -3, "--ttl", 900, *patient).stdout == "-3\n"
    assert "OUT_OF_RANGE" in dkv("incr", "cli/a/n", "--min", 0, *patient, code=1).stderr
    dkv("set", "cli/a/n", "9", "--keep-ttl", *patient)
    assert answer("get", "cli/a/n", "--meta", *patient)["ttl"] > 0
    assert dkv("txn", "--if", "cli/a/n > '10'", "--then", "set cli/b 1", *patient).stderr == ""
    assert dkv("ls", "cli/", *patient).stdout == "cli/a/\ncli/b\n"
    assert dkv("count", "cli/", *patient).stdout == "2\n"
    assert answer("wait", "cli/b")["val"] == "1"
    assert answer("wait", "cli/none", "--gone")["val"] is None


def test_the_count_workload_of_chaos_passes_on_a_healthy_node(tmp_path):
    options = ("--nodes", "1", "--groups", "2", "--time", "6", "--rate", "20", "--seed", "1", "--backups", "0")
    code, told = chaos(tmp_path / "run", *options, "--faults", "none", "--workload", "count")
    assert code == 0, told
    assert counts.NAME in (tmp_path / "run" / "verdict.json").read_text()
