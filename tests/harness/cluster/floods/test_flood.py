"""A flood goes on through refusals and faults, tells what it got done, and ends with ``heal`` or its starter."""

import asyncio
import os
import random
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
import psutil
import pytest
from dkv_harness.chaos.flooding import Flooding
from dkv_harness.cluster import acts
from dkv_harness.cluster.cluster import Cluster
from dkv_harness.cluster.configuration.roster import Node, Roster
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.cluster.floods import flood_load
from dkv_harness.cluster.floods.flood import KINDS
from dkv_harness.cluster.floods.flood_load import FloodLoad, Job, Tick
from dkv_harness.cluster.operator import Operator
from dkv_harness.cluster.verbs.partitions import faults_in
from dkv_harness.experiment.event_driver import EventDriver
from dkv_harness.experiment.event_list import parse_events
from dkv_harness.history.records import Validity
from dkv_harness.results.event_costs import costs
from dkv_harness.systems.supervised.dkv import DkvSystem

from tests.dkv.client.conftest import Answer, ScriptedNode
from tests.waiting import eventually

BUSY = {"error": "", "code": "BUSY", "outcome": "not_applied"}


def processes(path: Path) -> list[psutil.Process]:
    commands = {
        each: " ".join(each.info["cmdline"] or ()) for each in psutil.process_iter(["cmdline", "environ"], ad_value={})
    }
    floods = [each for each, command in commands.items() if flood_load.__name__ in command]
    return [each for each in floods if (each.info["environ"] or {}).get("FLOODS_OF") == str(path)]


@pytest.fixture(autouse=True)
def marked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """By this variable ``processes`` tells this test's floods from those of another worker."""
    monkeypatch.setenv("FLOODS_OF", str(tmp_path))


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[list[ScriptedNode]]:
    """The two members of the run directory ``tmp_path``."""
    both = [ScriptedNode(), ScriptedNode()]
    members = tuple(Node(f"n{number}", node.address, node.address) for number, node in enumerate(both, 1))
    RunDir(tmp_path).save(Roster(("dkv",), members, 3, 0))
    yield both
    for node in both:
        node.stop()


@pytest.mark.asyncio
@pytest.mark.slow
async def test_a_request_flood_switches_nodes_after_a_missing_answer_but_not_after_a_busy_reply(
    nodes: list[ScriptedNode], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(flood_load, "ANSWER_S", 1.0)
    monkeypatch.setattr(flood_load, "LARGE_BYTES", 4)
    first, second = nodes
    first.script = [Answer(503, BUSY), Answer(200, [{}, BUSY]), Answer(cut_to=0), Answer()]
    second.script = [Answer(silent=True)]
    ended, file = asyncio.Event(), tmp_path / "ticks"
    with file.open("wb") as out:
        running = asyncio.create_task(FloodLoad(Job("values", 1, str(tmp_path), first.address, "")).run(out, ended))
        await asyncio.to_thread(first.wait_for_requests, 5)
        ended.set()
        await running
    ticks = msgspec.json.Decoder(Tick).decode_lines(file.read_bytes())
    codes = [code for tick in ticks for code, count in tick.failures.items() for _ in range(count)]
    assert codes == ["BUSY", "BUSY", "UNANSWERED", "UNANSWERED"]
    assert (len(second.seen), sum(tick.unknown for tick in ticks)) == (1, 2)
    assert any(tick.succeeded for tick in ticks)


@pytest.mark.slow
def test_a_flood_ends_when_the_process_that_started_it_is_killed(nodes: list[ScriptedNode], tmp_path: Path) -> None:
    script = f"""
import pathlib, sys
from dkv_harness.cluster.operator import Operator, RunDir
(operator := Operator(RunDir(pathlib.Path(sys.argv[1])))).flood("scans", 1, "{nodes[0].address}")
input()
"""
    nodes[0].script = [Answer()]
    with subprocess.Popen([sys.executable, "-c", script, tmp_path], stdin=subprocess.PIPE) as starter:
        eventually(lambda: len(nodes[0].seen) > 1)
        assert [each.nice() for each in processes(tmp_path)] == [19]
        starter.kill()
    eventually(lambda: not processes(tmp_path))
    assert not list(tmp_path.glob("flood-*"))


@pytest.mark.slow
def test_a_flood_is_listed_among_the_active_faults(nodes: list[ScriptedNode], tmp_path: Path) -> None:
    run_dir = RunDir(tmp_path)
    left_behind = run_dir.flood("64-batches-0")
    left_behind.write_text("{}\n")
    os.utime(left_behind, (0, 0))
    nodes[0].script = [Answer()]
    operator = Operator(run_dir)
    operator.flood("scans", 2, nodes[0].address)
    try:
        eventually(lambda: faults_in(run_dir, [], {}).sentences() == ["flood of 2 scans"])
    finally:
        operator.end_floods()
    assert faults_in(run_dir, [], {}).sentences() == []


def test_the_next_burst_of_requests_starts_only_when_the_previous_burst_is_fully_answered(tmp_path: Path) -> None:
    load = FloodLoad(Job("bursts", 3, str(tmp_path), "127.0.0.1:1", ""))
    sent = []
    load._send = lambda *request: sent.append(request)
    load._begin(3)
    for count in (3, 3, 6):
        load._next()
        assert len(sent) == count


def flood_in_each_way(cluster: Cluster) -> None:
    floods, path = cluster.operator.floods, cluster.run_dir.path
    for kind in KINDS:
        cluster.flood(kind, "1")
    eventually(lambda: all(flood.tally().succeeded for flood in floods))
    assert Flooding(cluster, "").check().validity is Validity.VALID
    max(processes(path), key=psutil.Process.create_time).kill()
    Operator(cluster.run_dir).heal()  # As by hand, from another process.
    eventually(lambda: not processes(path) and floods[-1].trouble())
    assert [flood.trouble() for flood in floods] == ["", "", "", "", "the flood's process ended by signal 9"]
    assert Flooding(cluster, "").check().validity is Validity.UNKNOWN
    assert [act.verb for act in acts.read(cluster.run_dir, 0)] == [*["flood"] * 5, "heal"]


@pytest.mark.slow
@pytest.mark.asyncio
async def test_every_kind_of_request_flood_works_with_tls_and_tokens(tmp_path: Path) -> None:
    system = DkvSystem(RunDir(tmp_path), ClusterSpec(nodes=1, tls=True, tokens=True))
    cluster = Cluster(system.run_dir, random.Random(), lambda _: None)
    await system.start()
    try:
        await asyncio.to_thread(flood_in_each_way, cluster)
        assert {key.rpartition("/")[0] for key in await system.contents("n1")} == {f"flood/{kind}" for kind in KINDS}
        events = parse_events("kill n1; flood values 2")
        driver = EventDriver(events, cluster, lambda _: None, began_s=time.time() - 1, window_s=0.3, healed_s=0.3)
        await driver.run()
        assert not processes(tmp_path)
    finally:
        cluster.operator.end_floods()
        await system.stop()
    assert [len(window.floods) for window in driver.windows] == [0, 0, 1]
    assert costs([], driver.windows)[2].error.startswith("the flood of 2 values completed 0 requests in ")
