"""Load tests with events on real nodes: the manual's web shop, crashes, rates that are too high, and lost workers."""

import os
import signal
import socket
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
from dkv_harness.cli.bench import LOADTESTS
from dkv_harness.cluster import acts
from dkv_harness.cluster.verbs import partitions
from dkv_harness.results import recording

from dkv.client import Client
from tests.free_ports import free_pair
from tests.system.locust_command import LOCUST, SHOP, SHOP_COMMAND, run, started
from tests.system.testbed import PATIENCE_S, Testbed
from tests.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def testbed(one_node: Testbed) -> Testbed:
    """The file's node, without the faults and acts of earlier tests."""
    partitions.heal(one_node.cluster)
    one_node.healthy()
    one_node.run_dir.acts.unlink()
    return one_node


def locust(testbed: Testbed, events: str, flags: str, file: Path = LOADTESTS) -> tuple[str, ...]:
    cluster = ("--dkv-run-dir", str(testbed.run_dir.path))
    return (*LOCUST, "-f", str(file), "--headless", *cluster, "--dkv-events", events, *flags.split())


def test_a_load_test_of_the_example_shop_reports_its_events_and_keeps_an_earlier_fault(
    testbed: Testbed, tmp_path: Path
) -> None:
    def listens() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    testbed.verb("slow-disk", "n1", "1ms")
    port, _ = free_pair()
    flags = (
        f"-H http://127.0.0.1:{port} -u 10 -r 10 --dkv-event-time 2 --dkv-require 1.stall<1s,3.stall<1h --dkv-out out"
    )
    command = locust(
        testbed, "pause leader; resume all; heal", f"{flags} --exit-code-on-error 7", SHOP / "locustfile.py"
    )
    with started(tmp_path, *SHOP_COMMAND, str(port), DKV_NODES=testbed.addresses[0]):
        eventually(listens)
        code, out = run(tmp_path, *command)
    assert (code, "requirement MISSED: 1.stall<1s (was " in out, "understate it" in out) == (7, True, True), out
    assert all(f"\n{start}" in out for start in ("look ", "buy ", "no failures")), out
    assert "was not tested" not in out, out
    paused = recording.read(tmp_path / "out").events[1].cost
    assert paused.window.nodes == ("n1",)
    assert float(out.partition("event 1 of 3 at ")[2].split()[0]) == pytest.approx(paused.window.at_s, abs=0.06)
    assert partitions.current_faults(testbed.run_dir).flush_delays_s == {"n1": 0.001}


@pytest.mark.real_starts
def test_a_node_crash_fails_the_load_test_even_if_locust_was_suspended_at_the_time(
    testbed: Testbed, tmp_path: Path
) -> None:
    def has_done(verb: str) -> bool:
        return any(act.verb == verb for act in acts.read(testbed.run_dir, 0))

    command = locust(testbed, "at 1s pause n1; at 2s resume n1; at 600s heal", "--dkv-rate 5 --dkv-out out")
    with started(tmp_path, *command) as process:
        eventually(lambda: has_done("pause"))
        process.send_signal(signal.SIGSTOP)
        eventually(lambda: has_done("resume"))
        os.kill(testbed.cluster.survey().members[0].pid, signal.SIGKILL)
        eventually(lambda: testbed.cluster.survey().members[0].pid is None)
        testbed.cluster.start("n1")
        process.send_signal(signal.SIGCONT)
        process.terminate()
        assert process.wait(2 * PATIENCE_S) == 1
    kept = recording.read(tmp_path / "out")
    assert kept.manifest["missed"][0].startswith("cluster MISSED: n1 crashed")
    assert {"n1 dies", "start n1, by hand"} <= {row.cost.command for row in kept.events}
    assert "verdict: FAILED" in (tmp_path / "told").read_text()


ONE_USER = """
import gevent
from locust import task
from dkv_harness.load.dkv_users import KvUser

class Slow(KvUser):
    fixed_count = 1

    @task
    def write(self):
        self.set("colour", "green")
        gevent.sleep(0.1)
"""


def test_a_rate_that_cannot_be_sustained_ends_the_test_before_any_event(testbed: Testbed, tmp_path: Path) -> None:
    (file := tmp_path / "one.py").write_text(ONE_USER)
    code, out = run(tmp_path, *locust(testbed, "kill n1", "--dkv-event-time 2 --dkv-require stall<1s", file))
    assert (code, "try --dkv-rate " in out, acts.read(testbed.run_dir, 0)) == (1, True, []), out
    with Client(testbed.addresses, PATIENCE_S) as client:
        assert client.get("colour") == "green"


@pytest.mark.real_starts
def test_a_load_test_fails_and_kills_its_only_worker_if_that_worker_hangs(testbed: Testbed, tmp_path: Path) -> None:
    with started(tmp_path, *locust(testbed, "at 1s heal; at 600s heal", "--dkv-rate 5 --processes 1")) as process:
        eventually(lambda: acts.read(testbed.run_dir, 0))
        (worker,) = (child for child in psutil.Process(process.pid).children() if "--processes" in child.cmdline())
        worker.suspend()
        assert process.wait(2 * PATIENCE_S) == 1
        with suppress(psutil.NoSuchProcess):
            eventually(lambda: worker.status() == psutil.STATUS_ZOMBIE)
    assert "the last worker was lost" in (tmp_path / "told").read_text()
