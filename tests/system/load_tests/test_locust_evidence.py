"""What a kept run and Locust's page tell about a test that was edited, refused or disturbed."""

import json
import re
import signal
import sys
from contextlib import contextmanager, suppress
from urllib.parse import urlencode
from urllib.request import ProxyHandler, build_opener

import pytest
from dkv_harness.results import recording, wording
from dkv_harness.results.load_record import Ending

from tests.free_ports import free_pair
from tests.system.locust_command import LOCUST, run, started
from tests.system.testbed import PATIENCE_S, Testbed
from tests.waiting import eventually

pytestmark = pytest.mark.slow

OURS = "from dkv_harness.load.dkv_users import MixedUser"
READER = """
import gevent, itertools
import dkv_harness.load.dkv_users
from locust import HttpUser, LoadTestShape, constant, task
from locust.exception import StopUser

class Reader(HttpUser):
    wait_time = constant(0.1)

    @task
    def look(self):
        self.client.get("/livez")
"""
SHAPE = """
class Flat(LoadTestShape):
    use_common_options = True

    def tick(self):
        options = self.runner.environment.parsed_options
        return None if self.get_run_time() >= options.run_time else (options.num_users, 10)
"""
UNRELIABLE = """
numbers = itertools.count()

def on_start(user):
    user.number = next(numbers)
    gevent.sleep(1 if user.number else 3600)

def look_or_stop(user):
    if user.number > 1:
        raise StopUser
    user.look()

Reader.on_start = on_start
Reader.tasks = [look_or_stop]
"""


@pytest.fixture
def testbed(tmp_path):
    testbed = Testbed(tmp_path / "cluster")
    testbed.up(1)
    yield testbed
    testbed.down()


class WebUi:
    def __init__(self, port):
        self._url = f"http://127.0.0.1:{port}"

    def ask(self, path, **form):
        data = urlencode(form).encode() or None
        with suppress(OSError), build_opener(ProxyHandler({})).open(self._url + path, data, PATIENCE_S) as reply:
            return reply.read().decode()
        return ""

    def submit(self, **form):
        self.ask("/swarm", user_count=2, spawn_rate=10, **form)

    def section(self):
        return self.ask("/dkv/section")

    def total(self, field):
        return json.loads(self.ask("/stats/requests"))["stats"][-1][field]

    def wait_for_successes(self, count):
        before = self.total("num_requests") - self.total("num_failures")
        eventually(lambda: self.total("num_requests") - self.total("num_failures") > before + count)


@contextmanager
def web_ui(testbed, locustfile, *words):
    folder = testbed.run_dir.path.parent
    (folder / "locustfile.py").write_text(locustfile)
    port, _ = free_pair()
    command = (*LOCUST, "--web-host", "127.0.0.1", "--web-port", str(port), "--dkv-out", "run", *words)
    with started(folder, *command, DKV_RUN_DIR=str(testbed.run_dir.path)):
        page = WebUi(port)
        eventually(lambda: page.ask("/"))
        yield page
    assert "Traceback" not in (folder / "told").read_text()


def kept(folder):
    eventually((folder / "run" / "summary.md").exists)
    return recording.read(folder / "run")


def test_editing_a_running_test_keeps_the_run_time_that_a_load_shape_reads(testbed, tmp_path):
    with web_ui(testbed, READER + SHAPE) as page:
        page.submit(run_time=3)
        page.submit()
        assert kept(tmp_path).results[0].load.asked.run_time_s == 3


def test_the_web_ui_keeps_the_run_time_after_an_edit_and_the_results_after_a_refused_start(testbed, tmp_path):
    with web_ui(testbed, OURS, "--dkv-keys", "10") as page:
        page.submit(run_time=6, dkv_rate=20, dkv_level="weak")
        page.wait_for_successes(1)
        page.submit(dkv_rate="fast")
        eventually(lambda: "Not applied" in page.section())
        page.submit(dkv_rate=40)
        assert "Not applied" not in page.section()
        saved = kept(tmp_path)
        eventually(lambda: "At the test" in page.section())
        last = page.section()
        statistics = page.ask("/stats/requests/csv")
        assert "kv:" in statistics
        for typo in ("leeder", "folower"):
            page.submit(dkv_events=f"kill {typo}")
            eventually(lambda typo=typo: re.search(f"did not start.*{typo}", page.section()))
            assert page.section().endswith(last)
            assert page.ask("/stats/requests/csv") == statistics
            assert re.search(r'"requests_statistics": \[{[^}]*"name": "kv:', page.ask("/stats/report"))
    assert saved.results[0].load.observed.ending is Ending.RUN_TIME
    expected = {"--users": "2", "--run-time": "6s", "--dkv-rate": "20 then 40", "--dkv-level": "weak"}
    assert expected.items() <= saved.manifest["settings"].items()
    assert "--dkv-rate 20 then 40" in (tmp_path / "run" / "report.html").read_text()


def test_outages_caused_by_manual_kill_and_down_commands_are_attributed_to_those_commands(testbed, tmp_path):
    def command(*words):
        code, out = run(tmp_path, sys.executable, "-m", "dkv_harness", *words, DKV_RUN_DIR=str(testbed.run_dir.path))
        assert code == 0, out

    with web_ui(testbed, READER, "--dkv-event-time", "1", "--dkv-require", "failures=0") as page:
        page.submit()
        page.wait_for_successes(40)
        testbed.cluster.kill("n1", signal.SIGKILL)
        eventually(lambda: page.total("num_failures") > 60)
        assert int(re.search(r"(\d+) failures so far", page.section())[1]) > 60
        testbed.cluster.start("n1")
        page.wait_for_successes(10)
        command("down")
        command("up", "-d")
        page.wait_for_successes(10)
        page.ask("/stop", now=1)
        saved = kept(tmp_path)
    rows = {row.cost.command: row.cost for row in saved.events}
    assert [*rows][1:] == ["kill n1, by hand", "start n1, by hand", "down, by hand", "up, by hand"]
    assert rows["kill n1, by hand"].recovery_ms == float("inf")
    assert rows["kill n1, by hand"].window.lengthened_s >= 1
    assert sum(sum(row.failures.values()) for row in rows.values()) == saved.results[0].all.failed
    assert saved.manifest["held"] is False
    assert (tmp_path / "run" / "logs" / "n1.log").read_text()[:200] in testbed.run_dir.log("n1").read_text()
    assert "stopping" in (tmp_path / "run" / "logs" / "n1.log").read_text()


def test_the_saved_run_warns_of_missing_users_and_of_a_link_cut_that_affected_no_traffic(testbed, tmp_path):
    testbed.verb("app", "web")
    (tmp_path / "locustfile.py").write_text(READER + UNRELIABLE)
    words = ("--headless", "-u", "4", "-r", "100", "--dkv-events", "app-cut web; heal", "--dkv-event-time", "1")
    code, out = run(tmp_path, *LOCUST, *words, "--dkv-out", "run", DKV_RUN_DIR=str(testbed.run_dir.path))
    assert code == 0, out
    saved = kept(tmp_path)
    warnings = "\n".join(saved.manifest["warnings"])
    for expected in ("app-cut DID NOT FIRE", "2 of 4 users stopped early", "1 of 4 users still in on_start"):
        assert expected in warnings
    assert "Aggregated" not in out
    assert wording.place(saved.samples[0].cell) == "Reader by Locust, 4 in flight, 1 nodes"
    assert not (tmp_path / "run" / "logs").exists()
