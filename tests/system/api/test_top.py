"""``dkv top`` and ``dkv du`` on three real nodes with TLS, tokens and three groups."""

import asyncio
import http.client
import json
import random
import signal
import ssl
import threading
import time
from contextlib import ExitStack, aclosing, closing, contextmanager
from itertools import count
from urllib.request import urlopen

import pytest
from dkv_harness.live.monitor import dashboards

from dkv.api.routes.top import SAMPLES_MAX
from dkv.client import Client, Set
from dkv.slots import slot_of
from tests.system.commands import answer, dkv
from tests.system.processes import PATIENCE_S
from tests.system.testbed import Testbed
from tests.waiting import eventually

pytestmark = pytest.mark.slow

SHARES = {"web": 6, "billing": 3, "cron": 1}
"""The requests of each program in a round of ten."""


class SecuredCluster:
    """The cluster, with a token for each program."""

    def __init__(self, testbed):
        self.testbed = testbed
        self.addresses = testbed.addresses
        self.secrets = testbed.run_dir.path / "cluster.secrets"
        self.ca = str(self.secrets / "ca.pem")
        self.root = self.client((self.secrets / "root.token").read_text().strip(), "test")
        self.tokens = {name: self.root.create_token(name, write=["shop/"]) for name in SHARES}
        (self.secrets / "web.token").write_text(self.tokens["web"])

    def client(self, token, name):
        return Client(self.addresses, PATIENCE_S, token=token, ca=self.ca, name=name)

    def flags(self, token="root", addresses=None):
        nodes = ",".join(addresses or self.addresses)
        return "-n", nodes, "--tls-ca", self.ca, "--token-file", self.secrets / f"{token}.token", "--timeout", "30s"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    testbed = Testbed(tmp_path_factory.mktemp("top") / "run")
    try:
        testbed.verb("up", "3", "-d", "--tls", "--tokens", "--groups", "3", "--force")
        cluster = SecuredCluster(testbed)
        with cluster.root:
            eventually(lambda: cluster.root.shards()["settled"])
            cluster.root.set_shards(balance=False, timeout=PATIENCE_S)  # The load would move slots.
            yield cluster
    finally:
        testbed.down()


@contextmanager
def three_programs(cluster):
    """Send rounds of requests, and yield the times at which each program has got its answers.

    A fifth of the requests are for one key, and the others for any of 100,000. ``billing`` writes through a follower.
    """
    rng = random.Random(0)
    table = cluster.root.shards()
    follower = next(each for each in cluster.addresses if each != table["groups"][0]["leader"]["rest"])
    answered = {name: [] for name in SHARES}
    ended = threading.Event()

    def any_key():
        return f"shop/{rng.randrange(100_000)}"

    def write_by_follower():
        key = next(key for key in (any_key() for _ in count()) if table["slots"][slot_of(key)] == 1)
        headers = {"Authorization": f"Bearer {cluster.tokens['billing']}", "User-Agent": "billing"}
        connection.request("PUT", f"/v1/kv/{key}?forward=1", json.dumps("v"), headers)
        connection.getresponse().read()

    def run():
        steps = [("web", lambda: web.get("shop/hot"))] * 2 + [("web", lambda: web.get(any_key()))] * 4
        steps += [("billing", write_by_follower)] * 3 + [("cron", lambda: cron.incr(f"{any_key()}/runs"))]
        while not ended.is_set():
            for name, step in steps:
                step()
                answered[name].append(time.monotonic())

    with ExitStack() as stack:
        web, cron = (stack.enter_context(cluster.client(cluster.tokens[name], name)) for name in ("web", "cron"))
        context = ssl.create_default_context(cafile=cluster.ca)
        connection = stack.enter_context(closing(http.client.HTTPSConnection(follower, context=context)))
        stack.enter_context(web.watch("shop/none/"))
        thread = threading.Thread(target=run)
        thread.start()
        stack.callback(thread.join)
        stack.callback(ended.set)
        yield answered


def test_top_ranks_three_programs_within_10_percent_and_names_the_hot_key(cluster):
    times_s = count(1, 3)

    def large_sample():
        """Return a sample with the times between which it was taken. A slow machine needs a longer one."""
        began_at = time.monotonic()
        sample = answer("top", "--time", next(times_s), *cluster.flags(addresses=cluster.addresses[:1]))
        is_large = not sample["missing"] and sample["total"]["requests_per_s"] * sample["time_s"] >= 500
        return is_large and (sample, began_at, time.monotonic())

    with three_programs(cluster) as answered:
        sample, began_at, ended_at = eventually(large_sample)
    clients = sample["clients"][:3]
    assert [(each["name"], each["token"], each["address"]) for each in clients] == [
        (name, name, "127.0.0.1") for name in SHARES
    ]
    slack_s = ended_at - began_at - sample["time_s"]
    total_per_s = sample["total"]["requests_per_s"]
    for client in clients:
        times = answered[client["name"]]
        certain = sum(began_at + slack_s <= each <= ended_at - slack_s for each in times)
        possible = sum(began_at <= each <= ended_at for each in times)
        assert 0.9 * certain <= client["requests_per_s"] * sample["time_s"] <= 1.1 * possible
        assert client["requests_per_s"] == pytest.approx(SHARES[client["name"]] / 10 * total_per_s, rel=0.1)
    assert [each["watches"] for each in clients] == [1, 0, 0]
    assert clients[1]["connections"] == 1
    assert [each["name"] for each in sample["commands"]] == ["get", "set", "incr"]
    assert sample["keys"][0]["name"] == "shop/hot"
    assert sample["keys"][0]["requests_per_s"] == pytest.approx(total_per_s / 5, rel=0.1)
    assert [each["name"] for each in sample["folders"]] == ["shop/"]


def test_top_needs_an_admin_and_du_and_locks_the_right_to_read(cluster):
    assert "is for admins" in dkv("top", *cluster.flags("web"), code=1).stderr
    for command in ("du", "locks"):
        dkv(command, "shop/", *cluster.flags("web"))
        assert "may not read all keys" in dkv(command, *cluster.flags("web"), code=1).stderr


def test_a_sample_ends_when_its_client_leaves_and_a_backup_is_a_command(start):
    address = start("n1").ready["rest"]
    for _ in range(SAMPLES_MAX):
        with closing(http.client.HTTPConnection(address, timeout=PATIENCE_S)) as leaving:
            leaving.request("GET", "/v1/top?time=60")
            leaving.sock.settimeout(0.05)
            with pytest.raises(TimeoutError):
                leaving.getresponse()
    dkv("top", "--time", "0.1", "--nodes", address)
    with urlopen(f"http://{address}/v1/backup", timeout=PATIENCE_S) as backup:
        backup.read()
    with urlopen(f"http://{address}/metrics", timeout=PATIENCE_S) as metrics:
        assert b'command="backup",kind="admin"' in metrics.read()


def test_du_adds_up_all_groups(cluster):
    cluster.root.batch([Set(f"du/{number % 3}:{number}", "v" * (number % 3) * 100) for number in range(900)])
    folders = answer("du", "du/", *cluster.flags())["folders"]
    assert [(each["name"], each["keys"]) for each in folders] == [("du/2:", 300), ("du/1:", 300), ("du/0:", 300)]


def test_the_live_page_gets_the_clients_reads_and_writes_and_the_stores_size(cluster):
    async def watch():
        async with aclosing(dashboards(cluster.testbed.run_dir, lists_clients=True)) as shown:
            async for dashboard in shown:
                names = {client.name for client in dashboard.clients.clients} if dashboard.clients else set()
                kinds = {kind for kind, pace in dashboard.traffic.kinds.items() if pace.per_s}
                if names >= SHARES.keys() and kinds >= {"read", "write"} and dashboard.store.keys:
                    return dashboard
        raise AssertionError("the dashboards have ended")

    with three_programs(cluster):
        dashboard = asyncio.run(asyncio.wait_for(watch(), PATIENCE_S))
    assert dashboard.clients.keys == []
    assert 0 < dashboard.store.memory_bytes < dashboard.store.limit_bytes


def test_a_paused_node_is_named_and_the_others_are_shown(cluster):
    def headline_and_note():
        lines = dkv("top", "--time", "0.1", *cluster.flags(addresses=cluster.addresses[:1])).stdout.splitlines()
        return "at 2 of 3 nodes" in lines[0] and lines[1].startswith("n3 is missing: ")

    cluster.testbed.signal("n3", signal.SIGSTOP)
    try:
        eventually(headline_and_note)
    finally:
        cluster.testbed.signal("n3", signal.SIGCONT)
