"""Locustfiles that end their test by a number of requests or by themselves, and what their calls return."""

import json

import pytest
from dkv_harness.results import recording

from dkv.client import Client
from tests.free_ports import free_pair
from tests.system.locust_command import LOCUST, run

pytestmark = pytest.mark.slow

HEAD = """
import sys
import gevent
from dkv.client import Client
from dkv_harness.load.dkv_users import KvUser
from locust import HttpUser, User, events, task
"""
OURS = """
class Ours(KvUser):
    @task
    def work(self):
        self.set("a", "1")
        self.get("a")
"""
HTTP = """
class Http(HttpUser):
    @task
    def work(self):
        self.client.get(b"/livez")
"""
OWN_CLIENT = """
class Own(User):
    @task
    def work(self):
        with self.environment.events.request.measure("OWN", "nap"):
            gevent.sleep(0.002)
"""


def locust(testbed, folder, users, *words):
    (folder / "locustfile.py").write_text(HEAD + users)
    words = ("--headless", "--only-summary", "--json-file=all", *words)
    return run(folder, *LOCUST, *words, DKV_RUN_DIR=str(testbed.run_dir.path))


@pytest.mark.parametrize(
    ("users", "words", "beyond"),
    [
        pytest.param(OURS, "", 0, id="ours"),
        pytest.param(OURS + HTTP, "--stop-timeout=60", 0, id="two kinds, with a stop timeout"),
        pytest.param(OURS + HTTP, "--processes=2 --master-bind-port={0} --master-port={0}", 0, id="workers"),
        pytest.param(OWN_CLIENT, "", 4, id="a client of its own"),
    ],
)
def test_a_test_ends_after_its_requests_and_has_a_verdict(one_node, tmp_path, users, words, beyond):
    words = words.format(free_pair()[0]).split()
    code, told = locust(
        one_node, tmp_path, users, "-u5", "-r5", "--dkv-requests=77", "--dkv-require=failures=0", *words
    )
    assert code == 0, told
    assert "verdict: PASSED" in told
    made = sum(row["num_requests"] for row in json.loads((tmp_path / "all.json").read_text()))
    assert 77 <= made <= 77 + beyond


@pytest.mark.parametrize(
    ("kind", "call"), [("KvUser", "self.get('a', name=name)"), ("HttpUser", "self.client.get('/livez', name=name)")]
)
def test_a_task_that_outlasts_the_test_sends_no_request_too_many_but_on_stop_does(one_node, tmp_path, kind, call):
    users = f"""
from gevent.event import Event

stopping = Event()
events.test_stopping.add_listener(lambda **_: stopping.set())

class Ours({kind}):
    def call(self, name):
        {call}

    @task
    def work(self):
        self.call("first")
        stopping.wait()
        self.call("late")

    def on_stop(self):
        self.call("on_stop")
        gevent.spawn(self.call, "on_stop").get()
"""
    code, told = locust(one_node, tmp_path, users, "-u2", "-r2", "--dkv-requests=2", "--stop-timeout=60")
    assert code == 0, told
    made = {row["name"]: row["num_requests"] for row in json.loads((tmp_path / "all.json").read_text())}
    assert made == {"first": 2, "on_stop": 4}


@pytest.mark.parametrize("words", [(), ("--stop-timeout=60",)])
def test_a_test_ends_if_all_its_users_quit_at_once(one_node, tmp_path, words):
    users = """
from gevent.event import Event

waiting, together = [], Event()

class Ours(KvUser):
    @task
    def work(self):
        self.set("a", "1")
        waiting.append(self)
        if len(waiting) == 4:
            together.set()
        together.wait()
        self.environment.runner.quit()

    def on_stop(self):
        self.environment.runner.quit()

events.test_stop.add_listener(lambda **_: print("STOPPED"))
"""
    code, told = locust(one_node, tmp_path, users, "-u4", "-r4", "--dkv-require=failures=0", "--dkv-out=run", *words)
    assert (code, told.count("verdict: PASSED"), told.count("STOPPED")) == (0, 1, 1), told
    assert recording.read(tmp_path / "run").results[0].load.observed.ending == "locustfile"


def test_the_advice_after_sys_exit_is_something_that_a_locustfile_can_write(one_node, tmp_path):
    code, told = locust(one_node, tmp_path, OURS + "        sys.exit(0)\n")
    assert code == 1
    assert "end a test by environment.runner.quit()" in told


def test_a_url_in_bytes_names_the_request_that_is_open_at_the_end(one_node, tmp_path):
    users = HTTP.replace("/livez", "/v1/wait/nothing?revision=0")
    users += "    def on_start(self):\n        gevent.spawn_later(1, self.environment.runner.quit)\n"
    code, told = locust(one_node, tmp_path, users, "--dkv-out=run")
    assert "TypeError" not in told
    assert "verdict: " in told, (code, told)
    assert any(name.startswith("/v1/wait/nothing") for name in recording.read(tmp_path / "run").results[0].names)


@pytest.mark.parametrize("client", ["raw", "Client"])
def test_parallel_calls_get_their_own_values_and_count_as_reads_or_writes_of_their_node(one_node, tmp_path, client):
    values = {"text": "green", "binary": b"\xff\x00", "other": "red"}
    with Client(one_node.addresses) as own:
        for key, value in values.items():
            own.set(key, value)
    users = f"""
class Ours(KvUser):
    @task
    def work(self):
        jobs = {{key: gevent.spawn(self.get, key, name="page") for key in {[*values]}}}
        print("READ", {{key: job.get() for key, job in jobs.items()}})
        self.set("page", "1", name="page")
        self.set("page", "1", cas=1, name="page")
"""
    code, told = locust(one_node, tmp_path, users, "--dkv-requests=20", f"--dkv-client={client}", "--dkv-out=run")
    assert code == 0, told
    assert {line for line in told.splitlines() if line.startswith("READ")} == {f"READ {values}"}
    (result,) = recording.read(tmp_path / "run").results
    assert (result.nodes["n1"].reads.succeeded, result.nodes["n1"].writes.succeeded) == (12, 8)
