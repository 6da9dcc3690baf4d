"""The faults of an application's links as commands and as Locust events."""

import json
import socket
import sys

import psutil
import pytest
from dkv_harness.cluster.access import applications
from dkv_harness.cluster.access.exchange import Unanswered, exchange
from dkv_harness.cluster.verbs import commands, partitions
from dkv_harness.errors import UsageError
from dkv_harness.systems.supervised.adapted_cluster import AdaptedCluster

from tests.free_ports import free_pair
from tests.system.locust_command import LOCUST, SHOP, SHOP_COMMAND, run, started
from tests.system.testbed import PATIENCE_S, Testbed
from tests.waiting import eventually

pytestmark = pytest.mark.slow

HARNESS = (sys.executable, "-m", "dkv_harness")


@pytest.fixture
def testbed(one_node: Testbed) -> Testbed:
    partitions.heal(one_node.cluster)
    return one_node


def address_of(testbed: Testbed, name: str) -> str:
    return applications.addresses(testbed.run_dir, name)["n1"]


def faults(testbed: Testbed) -> list[str]:
    return partitions.current_faults(testbed.run_dir).sentences()


def proxies(testbed: Testbed) -> list[psutil.Process]:
    children = psutil.Process(testbed.run_dir.supervisor_pid()).children()
    return [child for child in children if child.pid != testbed.survey().members[0].pid]


@pytest.mark.real_starts
def test_the_application_proxy_starts_only_once_an_application_is_registered(tmp_path) -> None:
    testbed = Testbed(tmp_path / "run")
    testbed.verb("up", "1", "-d", "--no-fault-port")
    try:
        code, told = run(tmp_path, *HARNESS, "--dir", "run", "app-cut", "web")
        assert (code, "no application is called web" in told, proxies(testbed)) == (1, True, [])
        assert testbed.verb("app", "web") == f"export DKV_NODES={address_of(testbed, 'web')}\n"
        (proxy,) = proxies(testbed)
        testbed.verb("app-cut", "web")
        assert "ended: web is cut off" in testbed.verb("heal")
    finally:
        testbed.down()
    eventually(lambda: not proxy.is_running())


def test_healing_warns_about_application_faults_that_affected_no_traffic(testbed: Testbed) -> None:
    address = address_of(testbed, "web")
    address_of(testbed, "idle")
    testbed.verb("app-reset", "web", "leader")
    testbed.verb("app-lose-replies", "idle")
    with pytest.raises(Unanswered):
        exchange(address, "GET", "/status", timeout_s=PATIENCE_S)
    shown = json.loads(testbed.verb("status", "-o", "json"))["faults"]
    assert [(each["name"], each["nodes"]) for each in shown] == [("app-reset", ["n1"]), ("app-lose-replies", [])]
    assert "idle loses the replies of all nodes" in testbed.verb("top", "--once")
    (warning,) = [line for line in testbed.verb("heal").splitlines() if "DID NOT FIRE" in line]
    assert warning.startswith("WARNING: app-lose-replies ")
    assert exchange(address, "GET", "/status", timeout_s=PATIENCE_S).status == 200


@pytest.mark.parametrize("is_started_again", [False, True])
def test_status_and_heal_report_an_application_fault_that_was_lost_because_the_proxy_died(
    testbed: Testbed, is_started_again: bool
) -> None:
    port = int(address_of(testbed, "web").rpartition(":")[2])
    testbed.verb("app-cut", "web")
    before = faults(testbed)
    (proxy,) = [child for child in proxies(testbed) if port in {each.laddr.port for each in child.net_connections()}]
    proxy.kill()
    eventually(lambda: faults(testbed) != before)
    if is_started_again:
        assert exchange(address_of(testbed, "web"), "GET", "/status", timeout_s=PATIENCE_S).status == 200
    assert "LOST when the applications' proxy ended: web is cut off" in testbed.verb("status")
    assert "WARNING: app-cut WAS LOST" in testbed.verb("heal")
    assert faults(testbed) == []


def test_a_new_application_delay_replaces_the_old_one_and_a_load_test_restores_the_faults(testbed: Testbed) -> None:
    address_of(testbed, "web")
    for delay in ("50ms", "20ms"):
        testbed.verb("app-slow", "web", delay)
    before = faults(testbed)
    assert before == ["web's links to all nodes are slower by 20 ms each way (app-slow)"]
    with testbed.cluster.operator.restoring():
        testbed.verb("app-slow", "web", "n1", "0ms")
        assert faults(testbed) == []
        testbed.verb("app-cut", "web")
    assert faults(testbed) == before


def test_the_example_shop_misses_its_stall_requirement_when_its_link_is_cut(testbed: Testbed, tmp_path) -> None:
    def listens() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    port, _ = free_pair()
    address_of(testbed, "idle")
    flags = f"--headless -H http://127.0.0.1:{port} -u 10 -r 10 --dkv-event-time 2 --dkv-out out".split()
    flags += ["--dkv-run-dir", str(testbed.run_dir.path), "--dkv-require", "stall<1s"]
    flags += ["--dkv-events", "app-cut shop; heal; app-reset idle"]
    with started(tmp_path, *SHOP_COMMAND, str(port), DKV_NODES=address_of(testbed, "shop")):
        eventually(listens)
        code, told = run(tmp_path, *LOCUST, "-f", str(SHOP / "locustfile.py"), *flags)
    assert (code, "requirement MISSED: stall<1s" in told) == (1, True), told
    assert "event 3: WARNING: app-reset DID NOT FIRE (idle's " in told
    assert told.count("DID NOT FIRE") == 1
    assert faults(testbed) == []


def test_application_faults_are_refused_for_systems_other_than_dkv(dkv_cluster, tmp_path) -> None:
    cluster = dkv_cluster(n=1, system="pysyncobj")
    with pytest.raises(UsageError, match="only to dkv"):
        cluster.application("web")
    run_dir = cluster.cluster.run_dir
    assert "`app` is for dkv" in run(tmp_path, *HARNESS, "--dir", str(run_dir.path), "app", "web")[1]
    adapted = AdaptedCluster(run_dir, run_dir.load(), cluster.cluster.rng, print)
    assert "only for dkv" in adapted.lacks(commands.BY_NAME["app-cut"])
