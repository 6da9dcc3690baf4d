"""Each fault has an effect that a client can measure, on real nodes with the production settings.

No measurement asks a fault port. Times have lower bounds only, so that a busy machine fails no test.
"""

import json
import os
import time
from contextlib import ExitStack, contextmanager

import psutil
import pytest
from dkv_harness.cluster.access.exchange import Unanswered, exchange
from dkv_harness.cluster.definitions.definition import Interface
from dkv_harness.cluster.operator import Command
from dkv_harness.cluster.verbs import commands
from dkv_harness.errors import UsageError
from dkv_harness.faults.disk import mounts

from dkv.client import Client, DkvError
from tests.system.processes import PATIENCE_S
from tests.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster(dkv_cluster_factory):
    with dkv_cluster_factory(n=3, production=True) as cluster:
        yield cluster


def ask(cluster, node, method, path, body=None, timeout_s=PATIENCE_S):
    return exchange(cluster.address(node), method, path, body, timeout_s, credentials=cluster.cluster.credentials)


def status(cluster, node):
    return ask(cluster, node, "GET", "/status").body


def write_s(cluster, size_bytes=2, timeout_s=PATIENCE_S):
    with Client([cluster.address(cluster.leader())], timeout_s, token=cluster.token, ca=cluster.ca) as client:
        began_s = time.monotonic()
        client.set("unrecorded", os.urandom(size_bytes // 2).hex())
        return time.monotonic() - began_s


def follower(cluster):
    leader = cluster.leader()
    return next(name for name in cluster.members if name != leader)


def command(cluster, line):
    commands.carry_out(cluster.cluster, Command(line), *line.split())


def wait_caught_up(cluster, node):
    commit_index = status(cluster, cluster.leader())["commit_index"]
    eventually(lambda: status(cluster, node).get("applied_index", 0) >= commit_index, True)


def assert_misses_a_write(cluster, node):
    write_s(cluster)
    commit_index = status(cluster, cluster.leader())["commit_index"]
    time.sleep(0.3)  # Three heartbeats.
    assert status(cluster, node)["applied_index"] < commit_index


# ---- the measurements, each of which takes a function that makes the fault of some nodes


def falls_behind(cluster, fault):
    node = follower(cluster)
    with fault(node):
        assert_misses_a_write(cluster, node)
    wait_caught_up(cluster, node)


def receives_nothing(cluster, fault):
    falls_behind(cluster, lambda node: fault("all", node))


def stops_answering(cluster, fault):
    node = follower(cluster)
    with fault(node), pytest.raises(Unanswered):
        ask(cluster, node, "GET", "/status", timeout_s=0.3)
    wait_caught_up(cluster, node)


def gets_a_new_process(cluster, fault):
    node = follower(cluster)
    pid = status(cluster, node)["pid"]
    with fault(node):
        assert status(cluster, node)["pid"] != pid


def slows_a_write(cluster, fault):
    with fault("all"):
        assert write_s(cluster, 50_000) > 0.19


def fails_a_write(cluster, fault):
    with fault("all"), pytest.raises(DkvError):
        write_s(cluster, timeout_s=1.0)
    write_s(cluster)


def stops_and_runs_in_turn(cluster, fault):
    node = follower(cluster)
    process = psutil.Process(status(cluster, node)["pid"])
    with fault(node):
        for _ in range(2):
            eventually(process.status, psutil.STATUS_STOPPED)
            assert status(cluster, node)["pid"] == process.pid


def ages(cluster, fault):
    node = follower(cluster)
    before_s = status(cluster, node)["uptime_s"]
    with fault(node):
        assert status(cluster, node)["uptime_s"] >= before_s + 30


def shows_an_earlier_time(cluster, fault):
    node = follower(cluster)
    before_ms = status(cluster, node)["wall_ms"]
    with fault(node):
        assert status(cluster, node)["wall_ms"] < before_ms - 3_000_000
    assert status(cluster, node)["wall_ms"] >= before_ms


def rejoins_without_its_data(cluster, fault):
    node = follower(cluster)
    identity = status(cluster, node)["identity"]
    with fault(node):
        pass
    assert status(cluster, node)["identity"] != identity


def grows_the_log(cluster, fault):
    node = cluster.leader()
    before = status(cluster, node)["commit_index"]
    with fault():
        eventually(lambda: status(cluster, node)["commit_index"] > before + 10, True)


EFFECTS = {
    "kill": (stops_answering, "", {}),
    "stop": (stops_answering, "", {}),
    "pause": (stops_answering, "", {}),
    "restart": (gets_a_new_process, "", {}),
    "partition": (falls_behind, "", {}),
    "isolate": (falls_behind, "", {}),
    "one-way": (receives_nothing, "", {}),
    "loss": (falls_behind, "100%", {"share": 1.0}),
    "slow-link": (slows_a_write, "100ms", {"delay_s": 0.1}),
    "bandwidth": (slows_a_write, "100kB/s", {"rate_bytes_s": 1e5}),
    "slow-disk": (slows_a_write, "200ms", {"delay_s": 0.2}),
    "disk-full": (fails_a_write, "", {}),
    "slow-cpu": (stops_and_runs_in_turn, "30%", {"share": 0.3}),
    "clock-jump": (ages, "30s", {"jump_s": 30}),
    "wall-jump": (shows_an_earlier_time, "-1h", {"jump_s": -3600}),
    "corrupt": (rejoins_without_its_data, "", {"kind": "lose-file", "file": "journal"}),
    "flood": (grows_the_log, "batches 1", {}),
}
"""For each fault its measurement, and its value as an event and as a block."""


def offered(interface):
    return [name for name in EFFECTS if interface not in commands.BY_NAME[name].absent]


def probes(cluster):
    """The file is flushed only at the next poll of the nodes, and its last line may be incomplete."""
    lines = (cluster.cluster.run_dir.path.parent / "faults.jsonl").read_text().split("\n")[:-1]
    return [record for record in map(json.loads, lines) if record["phase"] == "probe"]


def test_every_fault_command_has_a_test_that_measures_its_effect():
    faults = (*commands.PROCESSES, *commands.FAULTS)
    cures = {fault.ended_by[0] for fault in faults if fault.ended_by}
    with_own_tests = {"roll", "power-loss"}
    assert {fault.name for fault in faults} == {*EFFECTS, *cures, *with_own_tests}


@pytest.mark.parametrize("name", offered(Interface.FIXTURE))
def test_each_fault_has_a_measurable_effect_when_used_as_a_context_manager(cluster, name):
    measure, _, keywords = EFFECTS[name]
    earlier = len(probes(cluster))
    measure(cluster, lambda *nodes: getattr(cluster, name.replace("-", "_"))(*nodes, **keywords))
    eventually(lambda: len(probes(cluster)), earlier + 1)
    assert probes(cluster)[-1]["fired"]


@pytest.mark.parametrize("name", offered(Interface.EVENT))
def test_each_fault_has_a_measurable_effect_when_used_as_a_command(cluster, name):
    measure, value, _ = EFFECTS[name]

    @contextmanager
    def fault(*nodes):
        command(cluster, " ".join([name, *nodes, value]))
        try:
            yield
        finally:
            for cure in commands.BY_NAME[name].ended_by[:1]:
                command(cluster, cure if cure == "heal" else f"{cure} {nodes[0]}")

    measure(cluster, fault)


def test_a_power_loss_discards_a_write_that_is_not_flushed(dkv_cluster):
    if reason := mounts.obstacle():
        pytest.skip(reason)
    cluster = dkv_cluster(n=1, production=True, fuse=True)
    journal = cluster.cluster.run_dir.data("n1") / "journal"
    with ExitStack() as later:
        with cluster.slow_disk("n1", delay_s=60):
            with pytest.raises(Unanswered):
                ask(cluster, "n1", "POST", "/", {"cmd": "set", "key": "unflushed", "val": "1"}, timeout_s=0.5)
            eventually(lambda: b"unflushed" in journal.read_bytes(), True)
            later.enter_context(cluster.power_loss("n1"))
        assert b"unflushed" not in journal.read_bytes()


def test_link_faults_act_on_forwarded_writes(cluster):
    node = follower(cluster)
    body = {"cmd": "set", "key": "forwarded", "val": os.urandom(50_000).hex()}
    for fault in (cluster.bandwidth(node, rate_bytes_s=10_000), cluster.loss(node, share=1.0)):
        with fault, pytest.raises(Unanswered):
            ask(cluster, node, "POST", "/", body, timeout_s=0.5)
    eventually(lambda: ask(cluster, node, "POST", "/", body).status, 200)


def test_slowing_all_links_works_while_a_node_is_dead(cluster):
    with cluster.kill("follower"), cluster.slow("all", delay_s=0.1):
        assert write_s(cluster) > 0.19


def test_a_slow_disk_fault_stays_active_after_a_kill_and_a_rolling_restart(cluster):
    pids = {status(cluster, node)["pid"] for node in cluster.members}
    with cluster.slow_disk("all", delay_s=0.05):
        with cluster.kill("leader") as (old,):
            assert cluster.leader() != old
        assert cluster.roll() == cluster.members
        assert pids.isdisjoint(status(cluster, node)["pid"] for node in cluster.members)
        assert min(write_s(cluster) for _ in range(3)) > 0.05


def test_an_isolated_leader_stays_isolated_while_it_is_replaced(cluster):
    with cluster.isolate("leader") as (old,):
        cluster.transfer(cluster.add())
        assert_misses_a_write(cluster, old)
        cluster.remove(old)
    with pytest.raises(UsageError, match=f"no node is called '{old}'"):
        cluster.address(old)


def test_an_isolation_survives_a_join_and_an_isolated_leader_can_be_removed(cluster):
    node = follower(cluster)
    command(cluster, f"isolate {node}")
    command(cluster, "add")
    command(cluster, f"transfer {cluster.members[-1]}")
    assert_misses_a_write(cluster, node)
    command(cluster, "heal")
    wait_caught_up(cluster, node)
    with cluster.isolate("leader") as (old,):  # The removal must not go to the leader that is cut off.
        cluster.remove(old)
    assert old not in status(cluster, cluster.leader())["voters"]
