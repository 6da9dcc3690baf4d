"""``up --setup`` runs a user's services, the commands act on them, and none of their processes is left."""

import json
import os
import signal
import sys

import psutil
import pytest
from dkv_harness.cluster.configuration.rundir import RunDir

from tests.system.locust_command import run
from tests.system.services.setups import SHOP, fetch, processes_of, write_setup
from tests.waiting import eventually

pytestmark = pytest.mark.slow

WORKER = '[services.worker]\ncommand = "echo $DKV_NODES > links; sleep 600 & setsid sleep 600 & wait"\n'


@pytest.fixture
def harness(tmp_path):
    def command(*words, code=0):
        returned, told = run(tmp_path, sys.executable, "-m", "dkv_harness", *map(str, words))
        assert returned == code, told
        return told

    yield command
    command("down")


def services(harness):
    return {service["name"]: service for service in json.loads(harness("status", "-o", "json"))["services"]}


def test_two_services_run_on_a_secured_sharded_cluster_and_the_commands_take_their_names(tmp_path, harness):
    setup = write_setup(tmp_path, "nodes = 5\nproduction = true\ngroups = 3", SHOP + WORKER)
    told = harness("up", 3, "-d", "--setup", setup)
    assert "3 nodes" in told
    assert "3 groups" in told
    shop = services(harness)["shop"]
    url = shop["url"]
    assert f"started shop at {url}" in told
    assert (fetch(f"{url}/work"), fetch(url)) == ("tea", "hello")
    assert shop["memory_bytes"] > psutil.Process(shop["pid"]).memory_info().rss + 2**24  # Its workers count.
    assert f"DKV_NODES={(setup.parent / 'links').read_text()}" in harness("app", "worker")
    assert url in harness("top", "--once")
    assert "Booting worker" in harness("logs", "shop")
    assert "Booting worker" not in harness("logs", "all")

    for fault, end in (("app-cut", ["heal"]), ("pause", ["resume", "shop"])):
        harness(fault, "shop")
        with pytest.raises(TimeoutError):
            fetch(f"{url}/work", timeout_s=0.3)
        assert "DID NOT FIRE" not in harness(*end)
    assert fetch(f"{url}/work") == "tea"

    assert "stopped shop" in harness("restart", "shop")
    assert "Handling signal: term" in harness("logs", "shop")
    assert fetch(url) == "hello"

    harness("kill", "shop,worker")
    eventually(lambda: not processes_of(setup))
    assert "run `dkv-harness start shop,worker`" in harness("start", "all", code=1)
    assert "the services are shop, worker" in harness("start", "shp", code=64)
    harness("start", "worker,shop")
    assert {each["state"] for each in services(harness).values()} == {"running"}

    harness("down")
    eventually(lambda: not processes_of(setup))
    harness("clean")
    assert not (tmp_path / ".dkv").exists()


def test_a_failed_start_says_why_the_data_are_imported_once_and_workers_end_with_their_parents(tmp_path, harness):
    setup = write_setup(tmp_path, "nodes = 1", '[services.shop]\ncommand = "echo no such table; exit 7"')
    seed = setup.with_name("seed.jsonl")
    good = seed.read_text()
    seed.write_text("not JSON\n")
    assert "`dkv import` ended" in harness("up", "-d", "--setup", setup, code=1)

    seed.write_text(good)
    told = harness("up", "-d", "--setup", setup, code=1)
    assert "shop ended with exit code 7" in told
    assert "no such table" in told

    write_setup(tmp_path, "", '[services.shop]\ncommand = "echo busy; sleep 600"\nready = "/"\nready-timeout = "0.5s"')
    told = harness("up", "-d", "--setup", setup, code=1)
    assert "shop was not ready within 0.5 s: nothing listens" in told
    assert "  busy" in told
    eventually(lambda: not processes_of(setup))

    write_setup(tmp_path, "", SHOP + WORKER)
    seed.write_text(good.replace("tea", "coffee"))
    assert "imported only into a new cluster" in harness("up", "-d", "--setup", setup)
    url = services(harness)["shop"]["url"]
    assert fetch(f"{url}/work") == "tea"

    (master,) = psutil.Process(services(harness)["shop"]["pid"]).children()
    eventually(lambda: len(master.children()) == 2)
    workers = master.children()
    master.kill()
    eventually(lambda: not {*workers} & {*processes_of(setup)})
    assert services(harness)["shop"]["state"] == "dead"

    harness("start", "shop")
    os.kill(RunDir(tmp_path / ".dkv").supervisor_pid(), signal.SIGKILL)
    eventually(lambda: not processes_of(setup))


def test_nothing_starts_from_a_wrong_file(tmp_path, harness):
    setup = write_setup(tmp_path, "node = 3")
    assert "'node' is an unknown key" in harness("up", "-d", "--setup", setup, code=64)
    assert "'node' is an unknown key" in harness("measure", "--vary", "nodes=3", "--setup", setup, code=64)
    assert [path.name for path in tmp_path.iterdir()] == ["my app"]
