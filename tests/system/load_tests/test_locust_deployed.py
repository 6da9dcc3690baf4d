"""Load tests of a store as it is deployed: at a distance, over TLS, behind a proxy, and with production's settings."""

import re
import ssl
from pathlib import Path
from types import SimpleNamespace

import pytest
from dkv_harness.cli.bench import LOADTESTS
from dkv_harness.results import recording

from tests.benchmarks.known_capacity import serving
from tests.free_ports import free_pair
from tests.pki import Pki
from tests.system.locust_command import AFTER, LOCUST, run
from tests.system.testbed import PATIENCE_S, Testbed

pytestmark = pytest.mark.slow

CONNECTED = """
from dkv_harness.load.events.course import Course
import psutil

measure = Course._measure_from_now

def count_and_measure(course):
    print("connections:", len(psutil.Process().net_connections("tcp")))
    measure(course)

Course._measure_from_now = count_and_measure
"""
FEW_FILES = """
import resource

resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
"""


def load(folder: Path, flags: str, locustfile: str = "", **environ: str) -> tuple[int, str]:
    (folder / "more.py").write_text(locustfile)
    usual = ("-f", f"{LOADTESTS},more.py", "--headless", "--only-summary", "--dkv-timeout", str(PATIENCE_S))
    return run(folder, *LOCUST, *usual, *flags.split(), **environ)


def answering_after(seconds: float) -> SimpleNamespace:
    return SimpleNamespace(answered_s=lambda now_s: now_s + seconds)


def answers_by_address(out: str) -> dict[str, int]:
    return {address: int(count) for address, count in re.findall(r"(127\S+) +(\d+) +[\d.]+%", out)}


def test_users_open_their_connections_before_the_measurement_starts(tmp_path: Path) -> None:
    pki = Pki(tmp_path / "pki")
    flags = pki.flags("n1")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(flags[flags.index("--tls-cert") + 1], flags[flags.index("--tls-key") + 1])
    with serving(answering_after(1.3), tls) as url:
        _, out = load(
            tmp_path, f"-H {url} -t 2s --dkv-rate 30 --dkv-require failures=0", CONNECTED, DKV_TLS_CA=str(pki.ca)
        )
    assert int(re.findall(r"connections: (\d+)", out)[0]) >= 30 * 1.3, out
    assert "requirement held: failures=0" in out


def test_the_python_client_opens_its_connections_before_the_measurement_starts(
    testbed: Testbed, tmp_path: Path
) -> None:
    testbed.up(2)
    testbed.verb("slow-link", "all", "20ms")  # The client dials only for gets that overlap.
    flags = f"--dkv-run-dir {testbed.run_dir.path} --dkv-keys 9 --dkv-client Client --dkv-rate 1000"
    _, out = load(tmp_path, flags, CONNECTED + AFTER % "env.dkv._course.measured_s")
    assert int(re.findall(r"connections: (\d+)", out)[0]) >= 20, out  # The probe of the latency opens ten at most.


SLOW_TO_CONNECT = """
import gevent
from dkv_harness.load.clients.pool import Pool

Pool.open_ahead = lambda *_: gevent.sleep(2)
"""
STOPPED_IN_WARM_UP = """
import os, signal
import gevent
from dkv_harness.load.pacing.warm_up import WarmUp

def stop(*_):
    os.kill(os.getpid(), signal.SIGTERM)
    gevent.sleep(60)

WarmUp.start_users = stop
"""


def test_the_run_time_counts_from_when_the_users_are_connected(tmp_path: Path) -> None:
    with serving(answering_after(0)) as url:
        _, out = load(tmp_path, f"-H {url} -t 5s --dkv-rate 5", SLOW_TO_CONNECT)
    assert float(re.findall(r"([\d.]+) s, open loop", out)[0]) >= 5, out


def test_a_load_test_with_a_requirement_fails_if_it_is_stopped_during_warm_up(tmp_path: Path) -> None:
    with serving(answering_after(0)) as url:
        code, out = load(tmp_path, f"-H {url} --dkv-rate 20 --dkv-require failures=0", STOPPED_IN_WARM_UP)
    assert (code, "MISSED its planned end" in out) == (1, True), out


@pytest.mark.parametrize("processes", ["", "--processes 1"])
def test_a_request_that_hangs_at_the_end_of_a_test_is_reported_as_a_timeout(processes: str, tmp_path: Path) -> None:
    with serving(answering_after(PATIENCE_S)) as url:
        code, out = load(
            tmp_path, f"-H {url} --dkv-timeout 2 {processes}", AFTER % "env.dkv.collect() or env.dkv.ledger.open"
        )
    assert (code, "  TIMEOUT" in out) == (1, True), out


def test_running_out_of_file_descriptors_is_reported_with_advice_to_raise_the_limit(tmp_path: Path) -> None:
    with serving(answering_after(0)) as url:
        code, out = load(tmp_path, f"-H {url} -u 70 -r 70", FEW_FILES + AFTER % "env.stats.num_failures")
    (missed,) = re.findall(r".*MISSED.*", out)
    assert (code, "too few open files" in missed, "ulimit -n" in missed) == (1, True, True), out


def test_a_worker_spreads_writes_over_all_nodes_of_a_cluster_with_production_settings(
    testbed: Testbed, tmp_path: Path
) -> None:
    testbed.verb("up", "3", "-d", "--production", "--flush", "1ms")
    testbed.healthy()
    flags = f"--dkv-run-dir {testbed.run_dir.path} --dkv-read-share 0 --dkv-keys 9 --processes 1 --dkv-out out"
    _, out = load(
        tmp_path, flags, AFTER % "len(env.dkv.timeline.shares.total()) == 3 and 'cluster' in env.dkv._keeper._manifest"
    )
    assert "dkv: 3 nodes (production, flush 1 ms), " in out
    assert [count > 0 for count in answers_by_address(out).values()] == [True] * 3, out
    manifest = recording.read(tmp_path / "out").manifest
    assert manifest["conditions"] == "production, flush 1 ms"
    assert manifest["cluster"] == {"tls": "yes", "groups": 1}


def test_the_json_user_sends_the_token_only_to_the_clusters_addresses(testbed: Testbed, tmp_path: Path) -> None:
    testbed.verb("up", "2", "-d", "--tls", "--tokens")
    testbed.healthy()
    follower = next(address for address in testbed.addresses if address != testbed.survey().leader.rest)
    (tmp_path / "more.py").write_text(AFTER % "env.stats.get('kv:set', 'POST').num_requests")
    example = Path(__file__).parents[3] / "loadtests" / "kv_json.py"
    command = (*LOCUST, "-f", f"{example},more.py", "--headless", "--dkv-run-dir", str(testbed.run_dir.path))
    for host in ((), ("-H", f"https://{follower}")):
        code, out = run(tmp_path, *command, *host)
        assert code == 0, out
    code, out = run(tmp_path, *command, "-H", f"https://{follower.replace('127.0.0.1', 'localhost')}")
    assert (code, "code=401" in out) == (1, True), out


PROXY = """
import socket
from contextlib import suppress
import gevent
from gevent.server import StreamServer

passed = []

def carry(source, sink):
    with suppress(OSError):
        while data := source.recv(65536):
            passed.append(data.startswith(b"POST"))
            sink.sendall(data)

def serve(caller, _):
    with socket.create_connection(("127.0.0.1", %s)) as node:
        gevent.spawn(carry, node, caller)
        carry(caller, node)

StreamServer(("127.0.0.1", %d), serve).start()
"""


def test_each_write_is_first_sent_to_the_given_proxy_even_if_it_is_redirected(testbed: Testbed, tmp_path: Path) -> None:
    testbed.up(2)
    follower = next(address for address in testbed.addresses if address != testbed.survey().leader.rest)
    port, _ = free_pair()
    proxy = PROXY % (follower.partition(":")[2], port)
    _, out = load(tmp_path, f"-H 127.0.0.1:{port} --dkv-read-share 0", proxy + AFTER % "sum(passed) > 20")
    assert f"targeting 2 nodes behind --host: 127.0.0.1:{port}\n" in out
    assert f"requests around 127.0.0.1:{port}: start the nodes with DKV_ON_FOLLOWER=forward" in out
