"""The verbs that break links, against fake nodes with fake fault ports."""

import random
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import permutations
from typing import Any

import psutil
import pytest
from dkv_harness.cluster.access.exchange import exchange
from dkv_harness.cluster.access.observe import is_paused
from dkv_harness.cluster.cluster import Cluster
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.definitions import arguments
from dkv_harness.cluster.definitions.simple_faults import SLOW_CPU, SLOW_LINK
from dkv_harness.cluster.verbs import partitions
from dkv_harness.errors import UsageError
from dkv_harness.survey.survey import State

from dkv.errors import VerbExit
from tests.harness.command import Harness


def cut(document: dict[str, Any]) -> list[str]:
    return [f"{a}>{b}" for a, b in document["links"]["cut"]]


@pytest.mark.parametrize(("text", "seconds"), [("50ms", 0.05), ("1.5s", 1.5), ("0ms", 0.0), ("60s", 60.0)])
def test_parse_duration_converts_text_to_seconds(text: str, seconds: float) -> None:
    assert arguments.parse_duration(text) == pytest.approx(seconds)


@pytest.mark.parametrize("text", ["", "50", "-1s", "fast", "61s", "5m"])
def test_an_invalid_duration_is_a_usage_error(text: str) -> None:
    with pytest.raises(UsageError):
        arguments.parse_duration(text)


@pytest.mark.slow
def test_partition_isolate_slow_and_heal_change_the_reported_link_faults(harness: Harness) -> None:
    harness.up("3")
    assert cut(harness.run("-o", "json", "partition", "n1/n2,n3").last) == ["n1>n2", "n1>n3", "n2>n1", "n3>n1"]
    assert "cut: n1 ↮ n2, n1 ↮ n3" in harness.run("status").out
    assert cut(harness.run("-o", "json", "partition", "n2/n3").last) == ["n2>n3", "n3>n2"]
    assert len(cut(harness.run("-o", "json", "isolate", "n1").last)) == 6
    assert len(cut(harness.run("-o", "json", "partition", "n3").last)) == 4
    slowed = harness.run("-o", "json", "slow", "n1", "n2", "50ms").last
    assert slowed["links"]["shaped"] == [
        {"from": "n1", "to": "n2", "delay_s": 0.05},
        {"from": "n2", "to": "n1", "delay_s": 0.05},
    ]
    assert len(cut(slowed)) == 4
    assert len(harness.run("-o", "json", "slow", "n1", "1s").last["links"]["shaped"]) == 4
    assert len(harness.run("-o", "json", "slow", "n1", "n2", "0ms").last["links"]["shaped"]) == 2
    assert len(cut(harness.run("-o", "json", "heal", "n1", "n3").last)) == 3
    assert cut(harness.run("-o", "json", "cut", "n1", "n3").last) == ["n1>n3", "n2>n3", "n3>n1", "n3>n2"]
    assert harness.run("cut", "n1", "n1").code == harness.run("heal", "n1").code == VerbExit.USAGE
    harness.run("kill", "n2")
    assert cut(harness.status()) == ["n1>n3", "n2>n3", "n3>n1", "n3>n2"]  # n3 knows, for both ends
    assert harness.run("-o", "json", "heal").last["links"] == {"cut": [], "shaped": []}
    assert harness.run("partition", "n1/n1,n2").code == VerbExit.USAGE


@pytest.mark.slow
def test_link_commands_fail_on_a_cluster_without_fault_ports(harness: Harness) -> None:
    harness.up("2", "--no-fault-port")
    for done in (harness.run("isolate", "n1"), harness.run("heal")):
        assert done.code == 1
        assert "started without a fault port" in done.err
    assert harness.status()["links"] == {"cut": [], "shaped": []}


@pytest.mark.parametrize("text", ["", "10", "0%", "101%", "0.1", "-5%"])
def test_an_invalid_share_is_a_usage_error(text: str) -> None:
    with pytest.raises(UsageError):
        arguments.parse_share(text)


@pytest.mark.slow
def test_slow_disk_and_cpu_throttling_faults_last_until_healed_or_the_node_is_signalled(harness: Harness) -> None:
    harness.up("3")
    cluster = Cluster(RunDir(harness.directory), random.Random(1), lambda _: None)
    nodes = {member.name: psutil.Process(member.pid) for member in cluster.survey().members}
    harness.run("slow-disk", "n2", "200ms")
    told = harness.run("-o", "json", "throttle", "n2,n3", "50%").last["links"]
    assert told["cpu_shares"] == {"n2": 0.5, "n3": 0.5}
    assert partitions.current_faults(cluster.run_dir).sentences()[0] == "n2's disk is slower by 200 ms (slow-disk)"
    deadline_s = time.monotonic() + 60
    for stands in (True, False, True):
        while is_paused(nodes["n3"].pid) is not stands:
            assert time.monotonic() < deadline_s, "a throttled node stands and runs in turn"
            time.sleep(0.007)
    assert {member.state for member in cluster.survey().members} == {State.RUNNING}

    cluster.pause("n3")
    assert partitions.current_faults(cluster.run_dir).cpu_shares == {"n2": 0.5}
    partitions.heal(cluster)
    cluster.wait(lambda now: now.member("n3").state is State.PAUSED, 60, "the pause")
    assert (partitions.current_faults(cluster.run_dir).sentences(), is_paused(nodes["n2"].pid)) == ([], False)

    partitions.inject(cluster, SLOW_CPU, "n1", "90%")
    port, points = cluster.run_dir.load().node("n2").fault, {"fsync": {"kill_at": 7}}
    exchange(port, "PUT", "/faults/points", points, timeout_s=60)
    with cluster.operator.restoring():
        cluster.resume("n3")
        partitions.heal(cluster)
        partitions.isolate(cluster, "n2")
        cluster.pause("n1")
    assert exchange(port, "GET", "/faults", timeout_s=60).body["points"] == points
    assert partitions.current_faults(cluster.run_dir).sentences() == ["n1 runs 90% of the time (slow-cpu)"]
    assert [member.state for member in cluster.survey().members] == [State.RUNNING, State.RUNNING, State.PAUSED]

    cluster.resume("n3")
    told = cluster.restart_in_turn("n2,n3")
    assert [" ".join(line.split()[:2]) for line in told] == ["stopped n2", "started n2", "stopped n3", "started n3"]


@pytest.mark.slow
def test_a_link_delay_persists_when_either_node_of_the_link_restarts(harness: Harness) -> None:
    harness.up("3")
    harness.run("slow-link", "n1", "n3", "20ms")
    harness.run("slow-link", "n2", "n3", "1ms")  # A short delay is set at the other end.
    before = harness.run("-o", "json", "one-way", "n2", "n3").last["links"]
    assert (len(before["shaped"]), len(before["cut"])) == (4, 1)
    for command, cut in (("restart n3", before["cut"]), ("roll n1,n2", []), ("restart all", [])):
        assert harness.run(*command.split()).code == 0
        assert harness.status()["links"] == before | {"cut": cut}, command


@pytest.mark.slow
def test_a_node_gets_the_link_changes_made_while_it_was_down(harness: Harness) -> None:
    harness.up("3")
    for command in ("slow-link n3 20ms", "kill n3", "slow-link n1 n3 30ms", "heal n2 n3", "start n3"):
        assert harness.run(*command.split()).code == 0
    delays_s = {(each["from"], each["to"]): each["delay_s"] for each in harness.status()["links"]["shaped"]}
    assert delays_s == {("n1", "n3"): 0.03, ("n3", "n1"): 0.03, ("n3", "n2"): 0.02}


@pytest.mark.slow
@pytest.mark.parametrize(
    "commands", ["kill n2; heal; start n2", "kill all; heal; start all", "down; up -d; restart n2"]
)
def test_a_link_fault_that_has_ended_is_not_applied_again(harness: Harness, commands: str) -> None:
    harness.up("2")
    for command in ("slow-link n2 20ms", *commands.split(";")):
        assert harness.run(*command.split()).code == 0
    assert harness.status()["links"] == {"cut": [], "shaped": []}


@pytest.mark.slow
def test_several_role_selectors_in_one_command_resolve_to_distinct_nodes(harness: Harness) -> None:
    harness.up("5")
    sides = harness.run("-o", "json", "partition", "minority/majority").last["done"][0].split(" | ")
    assert [len(side.split(",")) for side in sides] == [2, 3]
    harness.run("heal")
    assert harness.run("pause", ",".join(["follower"] * 5)).code == VerbExit.REFUSED
    assert harness.run("pause", "follower,follower").out.count("paused n") == 2


@pytest.mark.slow
def test_role_selectors_work_while_some_nodes_are_dead_or_paused(harness: Harness) -> None:
    harness.up("3")
    cluster = Cluster(RunDir(harness.directory), random.Random(1), lambda _: None)
    harness.run("kill", "n3")
    for _ in range(12):
        assert partitions.inject(cluster, SLOW_LINK, "follower", "10ms")[0].startswith("n2: ")
    assert partitions.inject(cluster, SLOW_LINK, "follower,follower", "10ms")[0].startswith("n2,n3: ")
    cluster.pause("n2")
    harness.run("kill", "all")
    assert {member.state for member in cluster.survey().members} == {State.KILLED}


@pytest.mark.slow
def test_all_faults_from_concurrent_commands_take_effect(harness: Harness) -> None:
    def one_way(link: tuple[str, str]) -> None:
        partitions.cut(Cluster(RunDir(harness.directory), random.Random(1), lambda _: None), *link)

    harness.up("3")
    links = set(permutations(("n1", "n2", "n3"), 2))
    with ThreadPoolExecutor(len(links)) as terminals:
        list(terminals.map(one_way, links))
    assert partitions.current_faults(RunDir(harness.directory)).cuts == links
