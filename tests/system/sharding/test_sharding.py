"""Real nodes with several groups: the whole API at any node, and a cluster's life while clients go on."""

import asyncio
import random
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from dkv_harness.checker.pipelines import Sender, judge
from dkv_harness.cluster.access.exchange import ANONYMOUS
from dkv_harness.history.records import Validity
from dkv_harness.systems.clients.dkv_pipeline import DkvPipeliner
from dkv_harness.workloads.pipelines import draw_steps

from dkv.client import AsyncClient, Client, Get, Retry, Set
from dkv.errors import DkvError, TooLarge, Unauthorized
from dkv.kv.commands import VALUE_BYTES_MAX, VALUE_BYTES_MOST
from dkv.slots import slot_of
from tests.system.processes import PATIENCE_S, cluster, leading
from tests.waiting import eventually

pytestmark = pytest.mark.slow

KEYS = [f"k{number:03}" for number in range(300)]


def client_of(nodes, **more):
    return Client([node.ready["rest"] for node in nodes], timeout=PATIENCE_S, **more)


def table(node):
    return node.ask("GET", "/v1/shards").json


def settled(nodes):
    def is_so():
        tables = [table(node) for node in nodes]
        return all(each["settled"] and each["version"] == tables[0]["version"] > 0 for each in tables)

    eventually(is_so, True)
    return table(nodes[0])


def order(nodes, method, path, body):
    eventually(lambda: leading(nodes).ask(method, f"/v1/shards{path}", body).json.get("error"), None)


def hosts(node):
    return {name for group in table(node)["groups"][1:] for name in group["replicas"] + group["removing"]}


@contextmanager
def counting(nodes):
    """Meanwhile three clients raise counters in several groups together. No error, torn read or lost step passes."""
    keys, stop = [f"counter{number}" for number in range(6)], threading.Event()

    def count():
        steps = 0
        with client_of(nodes) as client:
            while not stop.wait(0.02):
                seen = client.batch([Get(key) for key in keys])
                (value,) = {each.val for each in seen}
                txn = client.txn().compare(keys[0], revision=seen[0].revision)
                steps += bool(txn.then(*(Set(key, str(int(value or 0) + 1)) for key in keys)).otherwise().commit())
        return steps

    with ThreadPoolExecutor() as pool:
        counters = [pool.submit(count) for _ in range(3)]
        try:
            yield
        finally:
            stop.set()
    total = sum(each.result() for each in counters)
    with client_of(nodes) as client:
        assert {client.get(key) for key in keys} == {str(total)}


def test_a_running_cluster_is_sharded_and_every_node_serves_the_whole_api(start):
    nodes = cluster(start, 3)
    once = {"cmd": "set", "key": "once", "val": "1", "id": "before", "ttl": 1000}
    with client_of(nodes) as client:
        revisions = [each.revision for each in client.batch([Set(key, key) for key in KEYS])]
        first = nodes[0].settled("POST", "/?forward=1", once).json
        with client.lock("mine", ttl=PATIENCE_S), counting(nodes):
            order(nodes, "PATCH", "", {"groups": 4, "replicas": 1})
            assert [group["slots"] for group in settled(nodes)["groups"]] == [64] * 4
        order(nodes, "POST", "/moves", {"slots": [slot_of("once")], "group": 3})
        assert nodes[1].settled("POST", "/?forward=1", once).json == first

        for node in nodes:
            rows = node.settled("POST", "/", [Get(key) for key in KEYS]).json
            assert [(row["val"], row["revision"]) for row in rows] == list(zip(KEYS, revisions, strict=True))
            page = node.settled("GET", "/v1/kv?prefix=k&limit=100").json
            assert [item["key"] for item in page["items"]] == KEYS[:100]
            for level in ("linearizable", "weak", "strong"):
                assert 700 < node.settled("GET", f"/v1/kv/once?meta&forward=1&level={level}").json["ttl"] <= 1000
        assert all(client.set(key, b"\xff", cas=revisions[0]) > revisions[0] for key in KEYS[:20])
        with pytest.raises(TooLarge):
            client.set("once", "x" * (VALUE_BYTES_MAX + 1))

        held = nodes[0].settled("GET", "/v1/kv?prefix=k&limit=10&snapshot").json
        assert client.delete_prefix("k") == len(KEYS)
        assert list(client.keys("k")) == []
        rest = nodes[2].settled("GET", f"/v1/kv?token={held['next']}").json
        assert [item["key"] for item in held["items"] + rest["items"]] == KEYS

    def redirects():
        """Home's leader and the group's take a write, and the third node names the group's."""
        shards = settled(nodes)
        leaders = [group["leader"]["id"] for group in shards["groups"]]
        key, name = next(
            (key, name) for key in KEYS if (name := leaders[shards["slots"][slot_of(key)] - 1]) != leaders[0]
        )
        replies = [node.ask("PUT", f"/v1/kv/{key}", "x") for node in nodes]
        return sorted((each.status, each.json.get("leader", {"id": name})["id"] == name) for each in replies)

    eventually(redirects, [(200, True), (200, True), (307, True)])


def test_clients_keep_working_while_sharded_nodes_join_die_and_leave(start, tmp_path):
    settings = tmp_path / "dkv.toml"
    settings.write_text(
        "groups = 3\nreplicas = 3\n[autopilot]\nreplace_failed_after_s = 3\n"
        "[raft_options]\ncheckpoint_entries = 40\nkeep_entries = 5\n"
    )

    def begin(name, *flags, **more):
        return start(name, "--config", str(settings), *flags, **more)

    nodes = cluster(begin, 3)
    settled(nodes)
    with client_of(nodes) as client, counting(nodes):
        client.batch([Set(key, key) for key in KEYS])
        nodes.append(begin("n4", "--join", nodes[0].ready["gossip"]))
        eventually(lambda: hosts(nodes[3]), {"n1", "n2", "n3", "n4"})
        settled(nodes)
        eventually(lambda: sum(len(node.ask("GET", "/status").json["groups"]) for node in nodes), 4 + 2 * 3)

        nodes[0].end(signal.SIGKILL)
        eventually(lambda: hosts(nodes[3]), {"n2", "n3", "n4"})
        nodes[0] = begin("n1")
        eventually(lambda: "n1" in hosts(nodes[3]), True)
        client.leave("n2")
        assert nodes.pop(1).wait() == 0
        assert settled(nodes)["can_lose"] == 1

    for node in nodes:
        node.end(signal.SIGKILL)
    nodes = [node.wait_ready() for node in [start(node.name, wait=False) for node in nodes]]
    with client_of(nodes) as client:
        assert list(client.keys("k")) == KEYS
    eventually(lambda: len({str(node.ask("GET", "/hashkv").json["groups"]) for node in nodes}), 1)


def test_maximum_size_values_work_in_transactions_and_survive_slot_moves(start):
    node = start("n1", "--groups", "2", "--value-bytes-max", str(VALUE_BYTES_MOST))
    settled([node])
    keys, value = [f"{{large}}{number}".ljust(4096, "k") for number in range(2)], "v" * VALUE_BYTES_MOST
    with client_of([node]) as client:
        for key in keys:
            client.batch([Set(key, value), *(Set(small, "") for small in KEYS[:8])])
        for group in (1, 2):
            order([node], "POST", "/moves", {"slots": [slot_of("large")], "group": group})
        assert [client.get(key) == value for key in keys] == [True, True]


def test_a_token_is_revoked_in_all_groups_at_once(start, tmp_path):
    root = tmp_path / "root"
    root.write_text("r" * 32)
    flags = ("--groups", "3", "--token-file", str(root), "--anonymous", "allow")
    nodes = cluster(lambda name, *more, **options: start(name, *flags, *more, **options), 3)
    settled(nodes)
    with client_of(nodes, token="r" * 32) as admin, client_of(nodes, token=admin.create_token("app", write="k")) as app:
        for key in KEYS[:12]:
            app.set(key, "x")
        admin.revoke_token("app")
        for key in KEYS[:12]:
            with pytest.raises(Unauthorized):
                app.set(key, "y")


def test_pipelines_and_batches_work_in_a_cluster_with_one_group_per_node(start):
    nodes = cluster(start, 3, "--groups", "per-node", "--replicas", "1")
    eventually(lambda: len(table(nodes[0])["groups"]), 3)
    shards = settled(nodes)
    assert shards["per_node"]
    assert sorted(group["leader"]["id"] for group in shards["groups"] if group["slots"]) == ["n1", "n2", "n3"]

    async def shared():
        async with AsyncClient([node.ready["rest"] for node in nodes], timeout=PATIENCE_S) as client:
            async with asyncio.timeout(PATIENCE_S):  # A call waits only briefly for the table, and then does without.
                while not client._session.nodes.routes.leaders.keys() >= set(map(slot_of, KEYS)):
                    await client.get(KEYS[0])
            for key in KEYS[:30]:  # Each node says in a reply that calls may share a connection.
                await client.set(key, key)
            await asyncio.gather(*(client.set(key, key) for key in KEYS))
            assert await asyncio.gather(*map(client.get, KEYS)) == KEYS
            pool = (await client._resources()).pool
            assert {group for node in pool._nodes.values() for group, _ in node.shared} == {1, 2, 3}
            home = leading(nodes).ready["rest"]  # It relays the keys of the other groups.
            steps = draw_steps(random.Random(1), "s", 0, 100)
            await DkvPipeliner(client, lambda: {"home": home}, ANONYMOUS).pipeline(steps, random.Random(1))
            assert judge([Sender("s", steps)]).validity is Validity.VALID

    asyncio.run(shared())
    lost = next(node for node in nodes if node is not leading(nodes))
    (group,) = [each["id"] for each in shards["groups"] if each["leader"]["rest"] == lost.ready["rest"]]
    with client_of(nodes) as client:
        assert {each.val for each in client.batch([Set(key, "all") for key in KEYS], atomic=False)} == {"all"}
    lost.end(signal.SIGKILL)
    left = [node for node in nodes if node is not lost]
    with client_of(left, retry=Retry(max_attempts=1)) as client:
        answers = client.batch([Set(key, "some") for key in KEYS], atomic=False)
        is_lost = [shards["slots"][slot_of(key)] == group for key in KEYS]
        assert [isinstance(each, DkvError) for each in answers] == is_lost
    with client_of(left) as client:
        assert {client.get(key) for key, gone in zip(KEYS, is_lost, strict=True) if not gone} == {"some"}
