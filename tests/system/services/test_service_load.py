"""Locust loads the services of a set-up file, at a rate and through events."""

import json
import re
from collections import Counter
from pathlib import Path

import pytest
from dkv_harness.measure.runs import for_workers

from tests.system.locust_command import LOCUST, run
from tests.system.services.setups import SHOP, processes_of, write_setup
from tests.waiting import eventually

pytestmark = pytest.mark.slow

JSON_USER = Path(__file__).parents[3] / "loadtests" / "kv_json.py"
SHOPPERS = """
import dkv_harness.load.dkv_users
from locust import FastHttpUser, HttpUser, TaskSet, constant, events, task

class Slow(HttpUser):
    wait_time = constant(60)

    def on_start(self):
        self.client.get("/login")

    @task
    def work(self):
        self.client.get("/work", name="slow")

class Fast(FastHttpUser):
    host = "http://shop"

    @task
    class Visit(TaskSet):
        wait_time = constant(60)

        @task
        def work(self):
            self.client.get("/work", name="fast")

@events.test_start.add_listener
def tell(environment, **_):
    if environment.parsed_options.worker:
        print("a worker knows of", environment.dkv.cluster.setup.path)
"""


def locust(folder, users, *flags):
    (folder / "locustfile.py").write_text(users)
    code, told = run(folder, *LOCUST, "--headless", "--only-summary", "--dkv-out", "out", *map(str, flags))
    result = folder / "out" / "result.json"
    return code, told, json.loads(result.read_text()) if result.exists() else None


def test_a_rate_paces_both_kinds_of_http_user_in_workers_and_the_service_counts_the_same(tmp_path):
    setup = write_setup(tmp_path, "nodes = 3\nproduction = true")
    flags = ["--dkv-setup", setup, "--dkv-nodes", 1, "--dkv-rate", 10, "-t", "4s", *for_workers(2)]
    code, told, result = locust(tmp_path, SHOPPERS, *flags)
    assert "watching 1 node (production)" in told
    assert "a worker knows of None" in told
    assert code == 0 or "requests that the rate asks for were sent" in told, told  # The machine may be too busy.
    counted = Counter(setup.with_name("requests").read_text().split())
    succeeded = {name: requests["succeeded"] for name, requests in result["names"].items()}
    assert (counted["/work"], counted["/login"]) == (succeeded["slow"] + succeeded["fast"], succeeded["/login"])
    assert min(succeeded["slow"], succeeded["fast"]) > 5  # At its own pace, a user would send one.
    assert counted["/work"] <= 10 * result["duration_s"] + 5
    assert result["load"]["observed"]["paced_classes"] == ["Fast", "Slow"]
    assert 1 < result["dkv_requests"] < 3
    assert re.search(r"services: shop used \d+% of a core; one request caused", told)
    eventually(lambda: not processes_of(setup))


def test_events_name_the_service_while_dkvs_users_keep_the_nodes(tmp_path):
    setup = write_setup(tmp_path, "nodes = 1\ntls = true\ntokens = true")
    users = SHOPPERS.replace("constant(60)", "constant(0.1)") + "from dkv_harness.load.dkv_users import MixedUser\n"
    flags = ["-f", f"locustfile.py,{JSON_USER}", "--dkv-setup", setup, "-u", 7, "-r", 7, "--dkv-rate", 5]
    flags += ["--dkv-event-time", 1, "--dkv-events", "pause shop; resume shop; kill shop; start shop"]
    _, told, result = locust(tmp_path, users, *flags)
    assert [event["command"] for event in result["events"]][2:] == ["kill shop", "start shop"], told
    failed = {name for name, requests in result["names"].items() if requests["failed"]}
    assert failed == {"slow", "fast"}, told
    assert result["names"]["POST kv:get"]["succeeded"]  # JsonUser's.
    assert {*setup.with_name("requests").read_text().split()} == {"/healthz", "/login", "/work"}
    assert result["load"]["observed"]["paced_classes"] == ["MixedUser"]
    assert result["dkv_requests"] is None
    assert "crashed" not in told


def test_a_service_that_crashes_fails_the_test_although_its_failures_are_allowed(tmp_path):
    setup = write_setup(tmp_path, "nodes = 1", SHOP)
    users = SHOPPERS.replace("/login", "/crash")
    code, told, _ = locust(tmp_path, users, "Slow", "--dkv-setup", setup, "-t", "3s", "--dkv-require", "failures<=100%")
    assert (code, "service MISSED: shop crashed: it ended with exit code 137 by itself" in told) == (1, True), told
    assert "the log of shop ends with:" in told
