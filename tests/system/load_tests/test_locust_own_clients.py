"""Users with a ``Client.from_env()`` of their own: which cluster they reach, and what the result says of them."""

import json
import re
from urllib.error import URLError
from urllib.parse import urlencode
from urllib.request import ProxyHandler, build_opener

import pytest

from dkv.client import Client
from tests.free_ports import free_pair
from tests.system.locust_command import AFTER, LOCUST, run, started
from tests.system.testbed import PATIENCE_S
from tests.waiting import eventually

pytestmark = pytest.mark.slow

WRITER = """
import dkv_harness.load.dkv_users
from dkv.client import Client
from locust import User, constant, task

class Writer(User):
    fixed_count, wait_time = 1, constant(0.05)

    @task
    def write(self):
        with self.environment.events.request.measure("own", "write"), Client.from_env(timeout=30) as store:
            store.set("flags/a", "1")
"""
LISTENERS = """
class Silent(User):
    fixed_count = 1

    @task
    def follow(self):
        with Client.from_env().watch("flags/") as changes:
            for _ in changes:
                pass

class Declared(Silent):
    is_listener = True
"""
FAILING = """
import dkv_harness.load.dkv_users
from locust import User, constant, task

class Failing(User):
    wait_time = constant(0.05)

    @task
    def fail(self):
        with self.environment.events.request.measure("own", "pay"):
            raise RuntimeError("declined by https://ann:" + "hunter2@bank")
"""
SHOWING = """
import os
from dkv_harness.load.dkv_users import KvUser
from locust import constant, task

class Showing(KvUser):
    wait_time = constant(0.1)

    @task
    def show(self):
        print("variables:", *sorted(name for name in os.environ if name.startswith("DKV_")), "end", flush=True)
"""
WRITTEN = "env.dkv.latencies.successes() + env.dkv.latencies.failure_count() > 2"


def locust(folder, source, *words, until="False", **environ):
    (folder / "users.py").write_text(source)
    (folder / "until.py").write_text(AFTER % until)
    usual = ("-f", "users.py,until.py", "--headless", "--only-summary", "-r", "10", "--dkv-out", "out")
    code, told = run(folder, *LOCUST, *usual, *words, **environ)
    return code, told, json.loads((folder / "out" / "result.json").read_text())


def test_a_custom_client_is_affected_by_the_events_on_a_temporary_cluster(tmp_path):
    words = ("--dkv-nodes=1", "--dkv-events=pause all; resume all", "--dkv-event-time=1.5", "--dkv-require=stall<1s")
    _, told, result = locust(tmp_path, WRITER, *words)
    assert (result["terms"], result["all"]["failed"]) == ({"stall<1s": False}, 0), told


def test_a_local_worker_gets_the_credentials_of_a_secured_cluster(testbed, tmp_path):
    testbed.verb("up", "1", "-d", "--production")
    port, _ = free_pair()
    workers = ("--processes=1", "--master-bind-host=127.0.0.1", f"--master-bind-port={port}", f"--master-port={port}")
    code, told, _ = locust(tmp_path, WRITER, *workers, f"--dkv-run-dir={testbed.run_dir.path}", until=WRITTEN)
    assert code == 0, told


def test_a_dkv_nodes_variable_that_names_another_cluster_is_used_but_causes_a_warning(one_node, start, tmp_path):
    other = start("n1").ready["rest"]
    links = re.search(r"DKV_NODES=(\S+)", one_node.verb("app", "own"))[1]
    for nodes in (other, links):
        (folder := tmp_path / nodes.rpartition(":")[2]).mkdir()
        words = (f"--dkv-run-dir={one_node.run_dir.path}",)
        _, told, result = locust(folder, WRITER, *words, until=WRITTEN, DKV_NODES=nodes)
        is_warned = any(f"DKV_NODES names {nodes}" in warning["text"] for warning in result["warnings"])
        assert is_warned is (nodes == other), told
    with Client(other) as client:
        assert client.get("flags/a") == "1"


def test_client_environment_variables_are_not_set_for_a_host_typed_into_the_web_ui(testbed, start, tmp_path):
    def fetched(path, **form):
        try:
            with build_opener(ProxyHandler({})).open(url + path, urlencode(form).encode() or None, PATIENCE_S):
                return True
        except URLError:
            return False

    testbed.verb("up", "1", "-d", "--production")
    typed = start("n1").ready["rest"]
    (tmp_path / "locustfile.py").write_text(SHOWING)
    port, _ = free_pair()
    url = f"http://127.0.0.1:{port}"
    words = (f"--dkv-run-dir={testbed.run_dir.path}", "--web-host=127.0.0.1", f"--web-port={port}")
    with started(tmp_path, *LOCUST, *words):
        eventually(lambda: fetched("/"))
        assert fetched("/swarm", user_count=1, spawn_rate=1)
        eventually(lambda: "variables: DKV_NODES DKV_TLS_CA DKV_TOKEN_FILE end" in (tmp_path / "told").read_text())
        assert fetched("/stop", now=1) or fetched("/stop")  # Older versions of Locust take a GET.
        assert fetched("/swarm", user_count=1, spawn_rate=1, host=f"http://{typed}")
        eventually(lambda: "variables: end" in (tmp_path / "told").read_text())


def test_a_user_class_without_requests_causes_a_warning_unless_it_is_a_listener(one_node, tmp_path):
    words = ("-u", "3", f"--dkv-run-dir={one_node.run_dir.path}", "--dkv-events=heal", "--dkv-event-time=1")
    _, told, result = locust(tmp_path, WRITER + LISTENERS, *words)
    assert result["events"][0]["stalls_ms"].keys() == {"write", "Silent"}, told
    assert re.search(r"WARNING: a user of Silent .* set is_listener = True", told)
    assert "a user of Declared" not in told


def test_a_failure_message_is_printed_and_saved_with_its_secret_masked(one_node, tmp_path):
    _, told, result = locust(tmp_path, FAILING, f"--dkv-run-dir={one_node.run_dir.path}", until=WRITTEN)
    text = "declined by https://ann:***@bank"
    assert result["failure_messages"] == [{"name": "pay", "code": "RuntimeError", "text": text}]
    assert f"pay first failed with RuntimeError: {text}" in told
    for name in ("report.html", "summary.md"):
        kept = (tmp_path / "out" / name).read_text()
        assert (text in kept, "hunter2" in kept) == (True, False)
