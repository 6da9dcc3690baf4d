"""An application's links on real nodes: each fault as its clients see it, and that no connection goes around.

Times have lower bounds only, so that a busy machine fails no test.
"""

import asyncio
import json
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor, wait

import pytest
from dkv_harness.cluster.access.exchange import Unanswered, exchange
from dkv_harness.cluster.verbs import partitions
from dkv_harness.errors import UsageError

from dkv.client import AsyncClient, Client
from tests.paths import ROOT
from tests.system.locust_command import clean
from tests.system.processes import PATIENCE_S
from tests.waiting import eventually

pytestmark = pytest.mark.slow

KINDS = {"plain": {}, "production-groups": {"production": True, "groups": 2}}
plain_only = pytest.mark.parametrize("cluster", ["plain"], indirect=True)


@pytest.fixture(scope="module", params=KINDS)
def cluster(request, dkv_cluster_factory):
    with dkv_cluster_factory(n=3, **KINDS[request.param]) as cluster:
        yield cluster


@pytest.fixture
def web(cluster):
    return cluster.application("web")


def client_of(cluster, addresses, kind=Client):
    return kind(addresses, PATIENCE_S, token=cluster.token, ca=cluster.ca)


@pytest.fixture
def direct(cluster):
    with client_of(cluster, cluster.addresses) as client:
        yield client


def follower(cluster):
    leader = cluster.leader()
    return next(name for name in cluster.members if name != leader)


def get(cluster, address, path, timeout_s=PATIENCE_S):
    return exchange(address, "GET", path, timeout_s=timeout_s, credentials=cluster.cluster.credentials)


def faults(cluster):
    return partitions.current_faults(cluster.cluster.run_dir).sentences()


def test_cutting_an_application_blocks_its_write_while_direct_clients_still_work(cluster, web, direct):
    with client_of(cluster, [web.address(follower(cluster))]) as client, ThreadPoolExecutor() as threads:
        client.set("cut", "before")
        with web.cut() as nodes:
            assert (nodes, faults(cluster)) == (cluster.members, ["web is cut off from all nodes (app-cut)"])
            write = threads.submit(client.set, "cut", "during")
            with pytest.raises(Unanswered):
                get(cluster, web.addresses[0], "/livez", 1)
            assert (direct.get("cut"), write.done()) == ("before", False)
        write.result()
    assert (direct.get("cut"), faults(cluster)) == ("during", [])


def test_nested_delays_add_up_in_each_direction(cluster, web):
    with client_of(cluster, web.addresses) as client, web.slow(delay_s=0.05), web.slow(delay_s=0.1):
        client.set("slow", "first")
        began_s = time.monotonic()
        client.set("slow", "second")
        assert time.monotonic() - began_s >= 0.3


def test_a_connection_reset_fault_fails_only_requests_to_the_selected_node(cluster, web):
    with web.reset("leader") as (leader,):
        with pytest.raises(Unanswered, match=r"(?i)reset"):
            get(cluster, web.address(leader), "/livez")
        assert get(cluster, web.address(follower(cluster)), "/livez").status == 200
    assert get(cluster, web.address(leader), "/livez").status == 200


@pytest.mark.asyncio
async def test_writes_whose_replies_are_lost_are_applied_once(cluster, web, direct):
    keys = [f"lost/{number}" for number in range(8)]
    async with client_of(cluster, [web.address(follower(cluster))], AsyncClient) as client:
        async with web.lose_replies():
            writes = [asyncio.create_task(client.incr(key, by)) for by, key in enumerate(keys, 1)]
            done, _ = await asyncio.wait(writes, timeout=0.5)
            await asyncio.to_thread(eventually, lambda: direct.count("lost/") > 0, True)
            with pytest.raises(Unanswered):
                await asyncio.to_thread(get, cluster, web.addresses[0], "/status", 1)
            assert not done
        assert await asyncio.gather(*writes) == [*range(1, 9)]
    assert [direct.get(key) for key in keys] == [*"12345678"]


def test_the_proxy_does_not_rewrite_stored_values_that_look_like_node_addresses(cluster, web, direct):
    real = cluster.addresses[0]
    text = f'{{"rest":"{real}"}}\r\nLocation: http://{real}/\r\n\r\n'
    values = {"rest": real, text.partition("\r")[0]: text * 10_000}
    with client_of(cluster, web.addresses) as client:
        for key, value in values.items():
            client.set(key, value)
            assert (client.get(key), direct.get(key), next(client.scan(key)).key) == (value, value, key)
    assert get(cluster, web.addresses[0], "/v1/kv/rest?raw").raw == real.encode()
    assert real.encode() not in get(cluster, web.addresses[0], "/nodes").raw


@plain_only
def test_a_backup_through_the_application_proxy_is_intact(cluster, web, direct, tmp_path):
    direct.set("backed up", f'{{"rest":"{cluster.addresses[0]}"}}')
    command = [sys.executable, "-m", "dkv", "backup", tmp_path / "backup"]  # It verifies the checksums.
    environment = clean(DKV_NODES=",".join(web.addresses))
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=PATIENCE_S)
    assert done.returncode == 0, done.stderr


@plain_only
@pytest.mark.skipif(shutil.which("curl") is None, reason="no curl on PATH")
def test_a_redirect_through_the_proxy_points_to_the_leaders_proxy_address(cluster, web):
    url = f"http://{web.address(follower(cluster))}/v1/kv/curl"
    command = ["curl", "-sfL", "--noproxy", "*", "-X", "PUT", "-d", '"v"', "-w", "\n%{url_effective}", url]
    told = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=True).stdout
    assert told.endswith(f"\nhttp://{web.address(cluster.leader())}/v1/kv/curl")


@plain_only
def test_a_watch_reports_a_problem_while_all_nodes_are_frozen(cluster, web):
    client = client_of(cluster, [web.address(follower(cluster))])
    with client, ThreadPoolExecutor() as threads, client.watch("frozen") as events:
        reading = threads.submit(next, events, None)
        with cluster.pause("all"):
            eventually(lambda: "has sent nothing" in str(events.trouble), True)
        client.set("frozen", "thawed")
        assert reading.result(PATIENCE_S).val == "thawed"
        eventually(lambda: events.trouble, None)


@plain_only
def test_a_fault_that_affects_no_traffic_causes_a_warning_and_is_marked_in_the_report(cluster):
    warns = pytest.warns(UserWarning, match="app-cut DID NOT FIRE")
    with warns as caught, cluster.application("idle").cut("follower"), cluster.client(PATIENCE_S) as client:
        client.set("recorded", "v")
    assert [each.filename for each in caught] == [__file__]
    cluster.history.assert_linearizable()
    report = (cluster.cluster.run_dir.path.parent / "report.txt").read_text()
    assert any(" app-cut " in line and "DID NOT FIRE" in line for line in report.splitlines())


@plain_only
def test_healing_ends_a_fault_even_inside_the_faults_context_manager(cluster, web):
    with ThreadPoolExecutor() as threads, web.cut():
        request = threads.submit(get, cluster, web.addresses[0], "/livez")
        with pytest.raises(Unanswered):
            get(cluster, web.addresses[0], "/livez", 1)
        assert not wait([request], timeout=0).done
        cluster.heal()
        assert request.result().status == 200


@plain_only
def test_an_invalid_application_name_node_or_delay_is_refused(cluster, web):
    for call in (lambda: cluster.application("a b"), lambda: web.address("n99"), lambda: web.slow(delay_s=0)):
        with pytest.raises(UsageError):
            call()


def test_no_connection_bypasses_the_proxy_during_a_join_a_leave_and_a_restart(cluster, web):
    first = follower(cluster)
    run_dir = cluster.cluster.run_dir
    credentials = {"DKV_TLS_CA": str(cluster.ca), "DKV_TOKEN_FILE": str(run_dir.root_token)} if cluster.ca else {}
    environment = clean(DKV_NODES=web.address(first), **credentials)
    own = set(web.addresses)
    command = [sys.executable, "-m", "tests.system.dialling_application"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, cwd=ROOT, env=environment, **pipes) as application:

        def work() -> set[str]:
            print(file=application.stdin, flush=True)
            return set(json.loads(application.stdout.readline()))

        work()
        leaver = next(name for name in cluster.members if name != first)
        new = cluster.transfer(cluster.add())
        own.add(web.address(new))
        cluster.leave(leaver)
        with cluster.kill(first), pytest.raises(Unanswered, match=r"(?i)refused"):
            get(cluster, web.address(first), "/livez")
        dialled = work()
    assert application.returncode == 0
    assert dialled <= own
    assert cluster.ca or web.address(cluster.leader()) in dialled, "without forwarding, writes are redirected"
