"""A load test makes the load that was asked for, or names the difference."""

import re
import sys
from contextlib import suppress
from urllib.parse import urlencode
from urllib.request import urlopen

import pytest
from dkv_harness.measure.runs import for_workers
from dkv_harness.results import recording
from dkv_harness.results.load_record import Ending

from dkv.client import Client
from tests.free_ports import free_pair
from tests.system.locust_command import AFTER, LOCUST, run, started
from tests.system.testbed import PATIENCE_S, Testbed
from tests.waiting import eventually

pytestmark = pytest.mark.slow

OWN_USER = """
from dkv_harness.load.dkv_users import KvUser
from locust import constant

class Mine(KvUser):
    wait_time = constant(0.01)
    tasks = [KvUser.get]
"""
PUBLISHED_PORTS = """
from dkv_harness.load.clients import connection
from dkv_harness.load.dkv_users import WriteHeavyUser

dial = connection._dial

def dial_published(node, *more):
    if not node.startswith("localhost:"):
        raise ConnectionRefusedError("only the nodes reach their advertised addresses")
    return dial(node, *more)

connection._dial = dial_published
"""
SLOW_PRELOAD = """
import gevent
from dkv_harness.load.cluster.under_load import UnderLoad
from dkv_harness.load.dkv_users import MixedUser

fill = UnderLoad.fill
UnderLoad.fill = lambda *arguments: (gevent.sleep(3), fill(*arguments))
"""
OTHER_MACHINE = """
import time
from types import SimpleNamespace
from dkv_harness.load.dkv_users import MixedUser
from dkv_harness.load.roles import worker_clock
from dkv_harness.runtime import shared_clock

shared_clock.time = SimpleNamespace(time=lambda: time.time() - 600, monotonic=lambda: time.monotonic() + 5000)
worker_clock.monotonic = shared_clock.time.monotonic
worker_clock.first_origin_s = lambda _, master_s, received_s: master_s - received_s - 30
"""
"""Both of the worker's clocks differ from the master's, and the master's first message seems 30 s late."""


@pytest.fixture
def testbed(tmp_path):
    testbed = Testbed(tmp_path / "cluster")
    yield testbed
    testbed.down()


def load(testbed, name, locustfile, *words):
    """Return the result of a headless test that has passed."""
    folder = testbed.run_dir.path.parent
    (folder / "locustfile.py").write_text(locustfile)
    words = ("--headless", "--only-summary", "--dkv-timeout", str(PATIENCE_S), "--dkv-out", name, *words)
    code, out = run(folder, *LOCUST, *words, DKV_RUN_DIR=str(testbed.run_dir.path))
    assert code == 0, out
    return recording.read(folder / name).results[0]


def warnings_of(result):
    return "\n".join(warning.text for warning in result.warnings)


def test_fewer_users_and_keys_than_requested_are_reported_as_warnings(testbed):
    testbed.up(1)
    words = ("-u", "237", "-r", "0.001", "-t", "3s", "--dkv-keys", "2k", "--host", *testbed.addresses)
    result = load(testbed, "run", OWN_USER, *words, "--dkv-require", "failures=0")
    assert "only 1 of 237 users ran at once: -r starts 0.001 per second" in warnings_of(result)
    assert "the store held 0 keys at the start" in warnings_of(result)
    summary = (testbed.run_dir.path.parent / "run" / "summary.md").read_text()
    assert re.search("^> PASSED.* 1 of 237 users, 0 of 2,000 keys", summary, re.MULTILINE), summary


def test_a_load_test_with_a_custom_user_preloads_keys_and_ends_after_the_last_event(testbed):
    testbed.up(1)
    words = ("-t", "1h", "--dkv-keys", "2k", "--dkv-rate", "20", "--dkv-events", "heal", "--dkv-event-time", "1")
    result = load(testbed, "run", OWN_USER, *words, *for_workers(1))
    with Client(testbed.addresses) as client:
        assert client.count("load:") == 2_000
    assert result.load.observed.ending is Ending.EVENTS
    assert "not the 3,600 s of -t: the test ends with its events" in warnings_of(result)
    assert "the wait_time of Mine does not set the load" in warnings_of(result)
    assert "keys" not in warnings_of(result)


def test_the_run_time_of_a_web_ui_test_begins_after_the_preload(testbed, tmp_path):
    def post_start():
        form = {"user_count": 1, "spawn_rate": 1, "run_time": 2, "dkv_keys": "1k", "dkv_out": "run"}
        with suppress(OSError), urlopen(f"http://127.0.0.1:{port}/swarm", urlencode(form).encode(), PATIENCE_S):
            return True
        return False

    testbed.up(1)
    port, _ = free_pair()
    (tmp_path / "locustfile.py").write_text(SLOW_PRELOAD)
    page = (*LOCUST, "--web-host", "127.0.0.1", "--web-port", str(port))
    with started(tmp_path, *page, DKV_RUN_DIR=str(testbed.run_dir.path)):
        eventually(post_start)
        eventually((tmp_path / "run" / "summary.md").exists)
    observed = recording.read(tmp_path / "run").results[0].load.observed
    assert (observed.ending, observed.keys) == (Ending.RUN_TIME, 1_000)
    assert observed.elapsed_s >= 2


def test_a_worker_synchronises_its_clock_with_the_master(testbed, tmp_path):
    testbed.up(1)
    port, _ = free_pair()
    (tmp_path / "worker").mkdir()
    (tmp_path / "worker" / "locustfile.py").write_text(OTHER_MACHINE)
    worker = (*LOCUST, "--worker", "--master-host", "127.0.0.1", "--master-port", str(port))
    master = ("--master", "--master-bind-host", "127.0.0.1", "--master-bind-port", str(port), "--dkv-keys", "10")
    events = ("--dkv-events", "pause all; resume all", "--dkv-event-time", "2", "--dkv-rate", "20")
    with started(tmp_path / "worker", *worker):
        result = load(testbed, "run", "from dkv_harness.load.dkv_users import MixedUser", *master, *events)
    assert result.events[0].stall_ms > 1_000


def test_redirects_to_unreachable_addresses_fail_no_request(testbed):
    testbed.up(3)
    leader = testbed.healthy().rest
    followers = [address for address in testbed.addresses if address != leader]
    locustfile = PUBLISHED_PORTS + AFTER % "env.stats.total.num_requests > 100"
    for name, listed in (("mapped", [*followers, leader]), ("forwarded", followers)):
        host = ",".join(listed).replace("127.0.0.1", "localhost")
        result = load(testbed, name, locustfile, "-u", "3", "-r", "3", "--host", host)
        assert (result.all.failed, result.writes.succeeded > 0) == (0, True)
        assert {*result.nodes} <= {*host.split(",")}


def test_a_removed_node_is_not_reported_as_faulty_and_is_never_picked_by_a_selector(testbed):
    testbed.up(3)
    leader = testbed.healthy()
    removed = next(member.name for member in testbed.survey().members if member.name != leader.name)
    eventually(lambda: testbed.run_dir.was_ready(removed))
    testbed.kill([removed])
    with Client([leader.rest], PATIENCE_S) as client:
        client.remove(removed)
    result = load(testbed, "run", OWN_USER + AFTER % "env.stats.total.num_requests")
    assert result.load.observed.active_faults == ()
    assert f"{removed} killed" not in (testbed.run_dir.path.parent / "run" / "report.html").read_text()
    _, out = run(testbed.run_dir.path, sys.executable, "-m", "dkv_harness", "start", "any", DKV_RUN_DIR=".")
    assert "'any' selects no node" in out
