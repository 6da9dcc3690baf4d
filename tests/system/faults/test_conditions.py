"""A cluster's conditions on real nodes. A busy machine only adds time, so the tests check that no delay is missing."""

import json
import shlex
import subprocess
import sys
import timeit

import pytest
from dkv_harness.cluster.access.exchange import exchange
from dkv_harness.faults.injectors import network_kernel, relay, slow_flushes
from dkv_harness.results import recording

from tests.system.testbed import Testbed

pytestmark = pytest.mark.slow


@pytest.fixture
def testbed(tmp_path):
    testbed = Testbed(tmp_path / "cluster")
    yield testbed
    testbed.down()


def quickest_ms(testbed, address, **command):
    def ask():
        reply = exchange(address, "POST", "/", command, timeout_s=30, credentials=testbed.cluster.credentials)
        assert reply.status == 200, reply.body

    return 1000 * min(timeit.repeat(ask, number=1, repeat=3))


def test_configured_delays_outlast_faults_and_apply_to_nodes_that_join_or_restart(testbed):
    def forwarded_set_ms():
        leader = testbed.healthy()
        follower = [address for address in testbed.addresses if address != leader.rest][-1]
        return quickest_ms(testbed, follower, cmd="set", key="colour", val="green")

    testbed.verb("up", "2", "-d", "--production", "--round-trip", "40ms", "--flush", "20ms")
    testbed.verb("add")
    testbed.verb("slow-link", "all", "20ms")
    testbed.verb("slow-disk", "all", "30ms")
    assert forwarded_set_ms() >= 2 * (40 + 40) + 20 + 30 - 5
    testbed.verb("heal")
    assert forwarded_set_ms() >= 2 * 40 + 20 - 5
    testbed.down()
    testbed.verb("up", "-d", "--flush", "0")
    assert forwarded_set_ms() >= 2 * 40 - 5
    status = json.loads(testbed.verb("status", "-o", "json"))
    assert status["conditions"] == "production, round trip 40 ms"
    assert status["conditions"] in status["headline"]
    assert status["links"] == {"cut": [], "shaped": []}


def test_the_fixture_applies_production_and_flush_options_and_saves_them_in_the_manifest(dkv_cluster):
    cluster = dkv_cluster(n=1, production=True, flush_s=0.02)
    with cluster.client() as client:
        assert min(timeit.repeat(lambda: client.set("colour", "green"), number=1, repeat=3)) >= 0.019
    manifest = json.loads((cluster.cluster.run_dir.path.parent / "manifest.json").read_text())
    assert (manifest["production"], manifest["flush_s"]) == (True, 0.02)


@pytest.mark.parametrize("call", ["fsync", "fdatasync"])
def test_slow_flushes_delay_the_fsync_of_any_program_and_preserve_its_errors(call):
    if obstacle := slow_flushes.obstacle():
        pytest.skip(obstacle)
    program = (
        "import os, tempfile, timeit; file = tempfile.TemporaryFile();"
        f"print(timeit.timeit(lambda: os.{call}(file), number=1)); os.{call}(999)"
    )
    command = [*slow_flushes.entry(0.2), sys.executable, "-c", program]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert float(done.stdout) >= 0.199
    assert "Bad file descriptor" in done.stderr


@pytest.mark.root
@pytest.mark.real_starts
def test_the_benchmark_applies_network_and_disk_delays_to_all_systems_or_explains_why_not(tmp_path):
    command = [sys.executable, "-m", "dkv_harness", "bench", "--round-trip", "20ms", "--flush", "10ms"]
    command += ["--against", "etcd-grpc", "--only", "set@leader 1c", "--rounds", "1", "--seconds", "1"]
    done = subprocess.run([*command, "--out", str(tmp_path)], capture_output=True, text=True, timeout=240, check=False)
    if obstacle := slow_flushes.obstacle() or network_kernel.obstacle() or relay.obstacle():
        assert done.returncode == 3
        assert obstacle in done.stderr
        return
    assert done.returncode == 0, done.stdout + done.stderr
    assert min(sample.p50_ms for sample in recording.read(tmp_path).samples) >= 29
    assert "conditions: round trip 20 ms, flush 10 ms" in (tmp_path / "summary.md").read_text()


def test_the_production_option_does_not_override_a_setting_in_the_node_command(testbed):
    command = shlex.join([sys.executable, "-m", "dkv", "serve", "--state-bytes-max", "64MiB"])
    testbed.verb("up", "1", "-d", "--production", "--node-command", command)
    config = testbed.healthy().status.config
    assert (config["state_bytes_max"], config["on_follower"]) == (64 << 20, "forward")
