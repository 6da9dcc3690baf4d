"""``FleetUser`` on real nodes: each detector fires at a faulty store, and stays silent at a correct one."""

import csv
import json
import re
import shlex
import shutil
import sys
from urllib.error import URLError
from urllib.parse import urlencode
from urllib.request import ProxyHandler, build_opener

import pytest
from dkv_harness.load.verdict.blind_spots import WATCHERS_AGE_S_MAX

from dkv.client import Client
from tests.free_ports import free_pair
from tests.paths import ROOT
from tests.system.locust_command import AFTER, LOCUST, run, started
from tests.system.testbed import PATIENCE_S
from tests.waiting import eventually

pytestmark = pytest.mark.slow

HARNESS = (sys.executable, "-m", "dkv_harness")
FLEET = """
from dkv_harness.load.dkv_users import FleetUser

class Quick(FleetUser):
    ttl_s = 60
    changes_per_s = 20
    deploy_keys = 5
    deploy_period_s = 0.3
    death_period_s = 0.3
    overdue_s = 60
"""
LOSSES_ALLOWED = "--dkv-require=registration.failures<1000,lock.failures<1000"
"""For a short TTL, which a busy machine may let expire."""
needs_etcd = pytest.mark.skipif(not shutil.which("etcd"), reason="etcd is not installed")


def locust(folder, *words, settings="", until="", **environ):
    """Run a quick fleet of six. Return the exit code, the output, and the kept result."""
    (folder / "fleet.py").write_text(FLEET + "".join(f"    {line}\n" for line in settings.split("; ")))
    (folder / "until.py").write_text(AFTER % (until or "False"))
    usual = ("-f", "fleet.py,until.py", "--headless", "--only-summary", "-u", "6", "-r", "100", "--dkv-out", "out")
    code, told = run(folder, *LOCUST, *usual, f"--dkv-timeout={PATIENCE_S}", *words, **environ)
    assert (folder / "out" / "result.json").exists(), told
    result = json.loads((folder / "out" / "result.json").read_text())
    (folder / "out").rename(folder / f"out-{len([*folder.glob('out-*')])}")
    return code, told, result


def events(testbed, listed, window_s=0.5):
    return f"--dkv-run-dir={testbed.run_dir.path}", f"--dkv-events={listed}", f"--dkv-event-time={window_s}"


def succeeded(*names):
    return f"all(map(env.dkv.latencies.successes, {names}))"


def broken(result):
    return {code for line in result["missed"] for code in re.findall(r"^guarantee MISSED: .* with (\w+)", line)}


def start_mutant(testbed, name):
    command = shlex.join(
        ["env", f"PYTHONPATH={ROOT}", sys.executable, "-m", "tests.zoo.node", "--mutant", name, "serve"]
    )
    testbed.verb("up", "1", "-d", "--node-command", command)


def links(testbed):
    return re.search(r"DKV_NODES=(\S+)", testbed.verb("app", "fleet"))[1]


def workers():
    port, _ = free_pair()
    return "--processes=2", "--master-bind-host=127.0.0.1", f"--master-bind-port={port}", f"--master-port={port}"


def test_a_fleet_loses_no_registration_or_lock_during_a_failover_of_a_sharded_cluster(testbed, tmp_path):
    testbed.verb("up", "3", "-d", "--production", "--groups", "2")
    required = "--dkv-require=registration.failures=0,lock.failures=0,flag.stall<60s,cpu<200%,memory<2GiB"
    words = (*workers(), *events(testbed, "kill leader; start all", 1), required)
    code, told, result = locust(tmp_path, *words, settings="ttl_s = 3600")
    assert code == 0, told
    assert "a fleet of 6 instances, 20 changes per second" in told
    names = result["names"]
    assert (names["registration"]["succeeded"], names["lock"]["succeeded"]) == (6, 1)
    assert {"flag", "deploy", "write"} <= result["events"][0]["stalls_ms"].keys()
    assert "stall by name" in told
    assert "proved nothing about TTLs" in told
    assert names.keys().isdisjoint({"takeover", "discovery"})


def test_the_fleet_uses_the_cluster_named_by_the_host_flag(one_node, start, tmp_path):
    named = start("n1").ready["rest"]
    words = ("--host", named, "--dkv-rate=10", LOSSES_ALLOWED)
    environ = {"DKV_RUN_DIR": str(one_node.run_dir.path)}
    with Client(named) as there, Client(one_node.addresses) as beside:
        keys_beside = beside.count("load-fleet/")
        code, told, _ = locust(tmp_path, *words, settings="ttl_s = 1", until=succeeded("expiry", "flag"), **environ)
        assert (code, "10 changes per second" in told) == (0, True), told
        assert there.count("load-fleet/") >= 6
        assert beside.count("load-fleet/") == keys_beside


def test_the_web_ui_shows_the_fleet_size_and_the_latency_of_each_request_name(one_node, tmp_path):
    def ask(path, **form):
        try:
            with build_opener(ProxyHandler({})).open(url + path, urlencode(form).encode() or None, PATIENCE_S) as reply:
                return reply.read().decode()
        except URLError:
            return ""

    def wait_until_shown(text):
        eventually(lambda: text in ask("/dkv/section"))

    (tmp_path / "locustfile.py").write_text(FLEET)
    port, _ = free_pair()
    url = f"http://127.0.0.1:{port}"
    words = (f"--dkv-run-dir={one_node.run_dir.path}", "--web-host=127.0.0.1", f"--web-port={port}")
    with started(tmp_path, *LOCUST, *words, f"--dkv-timeout={PATIENCE_S}"):
        eventually(lambda: ask("/"))
        for size in (5, 3):
            ask("/swarm", user_count=size, spawn_rate=size)
            wait_until_shown(f"under a fleet of {size} instances, ")
            wait_until_shown("Longest latency by name")
            if size == 3:
                ask("/swarm", user_count=2, spawn_rate=2)
                wait_until_shown("under a fleet of 2 instances (3 before)")
            assert ask("/stop", now=1) or ask("/stop")  # Older versions of Locust take a GET.
            wait_until_shown("PASSED")
    assert "a fleet of 2 instances (3 before), " in (tmp_path / "told").read_text()


@pytest.mark.parametrize(
    ("mutant", "code"), [("forgetful-watch", "EVENT_MISSED"), ("repeating-watch", "EVENT_REPEATED")]
)
def test_a_watch_that_resumes_wrongly_after_an_event_fails_the_test(testbed, tmp_path, mutant, code):
    start_mutant(testbed, mutant)
    exit_code, told, result = locust(tmp_path, *events(testbed, "app-reset fleet; heal", 1.5), DKV_NODES=links(testbed))
    assert (exit_code, broken(result)) == (1, {code}), told


def test_a_load_test_fails_if_a_watch_delivers_a_change_twice_after_a_restart(testbed, tmp_path):
    start_mutant(testbed, "repeating-watch")
    words = ("-f", str(ROOT / "loadtests"), "WatchUser", "--headless", "-u", "4", "-r", "4", "--dkv-rate=20")
    code, told = run(tmp_path, *LOCUST, *words, *events(testbed, "kill all; start all", 1.5))
    assert (code, "guarantee MISSED: a watch repeated a change" in told) == (1, True), told


@pytest.mark.parametrize(
    ("mutant", "name", "code"),
    [("lock-for-everybody", "lock", "TWO_LEADERS"), ("early-expiry", "expiry", "EXPIRED_EARLY")],
)
def test_two_lock_holders_or_an_early_expiry_fail_the_test_even_if_failures_are_allowed(
    testbed, tmp_path, mutant, name, code
):
    start_mutant(testbed, mutant)
    words = (f"--dkv-run-dir={testbed.run_dir.path}", "--dkv-require=failures<=100%")
    until = f"env.dkv.latencies.failed_with({code!r})"
    exit_code, told, result = locust(tmp_path, *words, settings="ttl_s = 20", until=until)
    assert (exit_code, broken(result)) == (1, {code}), told
    assert result["names"][name]["failed"]


def test_a_link_cut_longer_than_the_ttl_loses_registrations_and_the_lock_but_no_watch_event(one_node, tmp_path):
    words = events(one_node, "app-cut fleet; heal", 3)
    settings = "ttl_s = 1; overdue_s = 1"
    code, told, result = locust(tmp_path, *words, settings=settings, DKV_NODES=links(one_node))
    assert (code, broken(result)) == (1, {"REGISTRATION_LOST", "LOCK_LOST"}), told
    assert re.search(r"^flag +\d+ +EVENT_TIMEOUT", told, re.MULTILINE), told
    assert not any("DKV_NODES" in warning["text"] for warning in result["warnings"])


SLOW_STOP = "def on_stop(self): __import__('time').sleep(1.5), super().on_stop()"
"""The instances then still run when the test's faults are undone, and get the changes that they have waited for."""


@pytest.mark.parametrize("settings", ["", SLOW_STOP], ids=["quick stop", "slow stop"])
def test_changes_that_never_arrive_fail_the_test_and_count_as_a_stall(one_node, tmp_path, settings):
    words = (*events(one_node, "app-cut fleet"), "--dkv-require=flag.stall<1s,failures=0")
    code, told, result = locust(tmp_path, *words, settings=settings, DKV_NODES=links(one_node))
    assert (code, result["terms"]) == (1, {"flag.stall<1s": False, "failures=0": False}), told


def test_keys_are_not_overdue_while_all_nodes_are_paused_but_count_with_their_delay(testbed, tmp_path):
    testbed.up(1)
    words = events(testbed, "at 2s pause all; at 600s resume all")  # TTLs do not run while no node does.
    settings = "ttl_s = 6; contenders = 0; overdue_s = 2; takeover_period_s = 1"
    until = "env.dkv.fleets and any(each.name == 'expiry' and each.age_s > 4 for each in env.dkv.fleets.delays())"
    _, told, result = locust(tmp_path, *words, settings=settings, until=until)
    assert any(re.search("keys? had not expired", warning["text"]) for warning in result["warnings"]), told
    assert max(map(int, result["names"]["expiry"]["waits_us"])) > 3e6
    assert "EXPIRED_LATE" not in told


def test_a_store_whose_watches_see_no_expiry_fails_the_test(testbed, tmp_path):
    start_mutant(testbed, "silent-expiry")
    words = (f"--dkv-run-dir={testbed.run_dir.path}", LOSSES_ALLOWED)
    until = "env.dkv.latencies.failed_with('EXPIRED_LATE')"
    code, told, result = locust(tmp_path, *words, settings="ttl_s = 1; overdue_s = 1", until=until)
    assert (code, broken(result)) == (1, {"EXPIRED_LATE"}), told


@pytest.mark.parametrize("system", ["dkv", pytest.param("etcd", marks=needs_etcd)])
def test_a_fleet_times_takeovers_and_discoveries_if_its_class_asks_for_them(tmp_path, system):
    words = (f"--dkv-system={system}", "--dkv-nodes=1", LOSSES_ALLOWED, *workers())
    settings = "ttl_s = 1; takeover_period_s = 1; discovery_period_s = 0.3"
    code, told, result = locust(tmp_path, *words, settings=settings, until=succeeded("takeover", "discovery", "expiry"))
    assert code == 0, told
    assert "proved nothing about TTLs" not in told
    if system == "etcd":  # It grants 2 s. Counted from the 1 s that was asked for, each would be a second late.
        assert min(map(int, result["names"]["expiry"]["answers_us"])) < 1e6, told


def test_pausing_a_node_without_watchers_causes_a_warning(testbed, tmp_path):
    testbed.up(3)
    testbed.verb("stop", "n3")
    window_s = WATCHERS_AGE_S_MAX + 1  # n3 runs for all of the time in which a count of its watches is valid.
    _, told, result = locust(tmp_path, *events(testbed, "at 2s start n3; pause n3", window_s))
    assert any("pause n3, shows nothing about watches" in warning["text"] for warning in result["warnings"]), told


@needs_etcd
def test_a_fleet_test_runs_on_etcd_and_can_be_compared_with_a_run_on_dkv(one_node, tmp_path):
    _, told, _ = locust(tmp_path, *events(one_node, "heal"), settings="ttl_s = 2")
    words = ("--dkv-system=etcd", "--dkv-events=heal; add; at 4s kill leader", "--dkv-event-time=1", LOSSES_ALLOWED)
    code, told, result = locust(tmp_path, *words, settings="ttl_s = 2")
    assert code == 0, told
    assert all(result["names"][name]["succeeded"] for name in ("flag", "deploy", "write", "registration", "lock"))
    warnings = " ".join(warning["text"] for warning in result["warnings"])
    assert "JSON gateway" in warnings
    assert "2 (add)" in warnings

    code, told = run(tmp_path, *HARNESS, "compare", "out-0", "out-1")
    assert code == 2, told
    for row in ("request flag .* ms p50", "busiest node .* % CPU", "busiest node .* MiB", "event 1, heal: flag .*"):
        assert re.search(rf"^{row}.* not judged$", told, re.MULTILINE), told


@needs_etcd
@pytest.mark.parametrize("user", ["WatchUser", "JsonUser"])
def test_a_user_class_that_works_only_with_dkv_is_refused_on_etcd(tmp_path, user):
    code, told = run(tmp_path, *LOCUST, "-f", str(ROOT / "loadtests"), user, "--headless", "--dkv-system=etcd")
    assert (code, f"{user} works only with dkv" in told) == (1, True), told


def test_the_fleet_is_refused_on_a_system_without_leases(tmp_path):
    code, told = run(tmp_path, *LOCUST, "-f", str(ROOT / "loadtests"), "FleetUser", "--headless", "--dkv-system=redis")
    assert (code, "FleetUser cannot run on redis, whose adapter lacks watch and lease" in told) == (1, True), told


def test_the_measure_command_can_vary_the_fleet_size(tmp_path):
    options = ("--vary", "users=2,4", "--nodes", "1", "--rounds", "1", "--out", "curve")
    words = ("FleetUser", "--dkv-rate=10", "--dkv-events=pause all; resume all", "--dkv-event-time=1", "--processes=0")
    code, told = run(tmp_path, *HARNESS, "measure", *options, "--", *words)
    assert code == 0, told
    assert re.search(r"^stall by name +users .*flag ms +write ms", told, re.MULTILINE), told
    assert "has no effect" not in told
    assert "4 instances, 10 changes per second" in (tmp_path / "curve/users-4/round-1/summary.md").read_text()
    with (tmp_path / "curve" / "curve.csv").open() as file:
        for row in csv.DictReader(file):
            assert float(row["event_1_stall_ms_of_flag"]) > 500
            assert float(row["node_memory_mib"]) > 10


@needs_etcd
def test_measure_runs_the_fleet_on_dkv_and_on_etcd(tmp_path):
    options = ("--vary", "system=dkv,etcd", "--users", "2", "--nodes", "1", "--rounds", "1", "--out", "curve")
    code, told = run(tmp_path, *HARNESS, "measure", *options, "--", "FleetUser", "-t", "3s", "--processes=0")
    assert code == 0, told
    for system in ("dkv", "etcd"):
        assert re.search(rf"^flag +{system} +\d", told, re.MULTILINE), told
        assert f"{system}: 1 node" in (tmp_path / f"curve/system-{system}/round-1/locust.log").read_text()
    assert "JSON gateway" in told


def test_a_fleet_runs_its_own_task_after_each_wait(one_node, tmp_path):
    own = "turns = []; wait_time = lambda self: self.turns.append('wait') or 0.01"
    own += "; tasks = [lambda self: self.turns.append('task')]"
    own += "; on_stop = lambda self: print('turns', *map(self.turns.count, ('wait', 'task')))"
    words = (f"--dkv-run-dir={one_node.run_dir.path}", "-u", "1")
    _, told, _ = locust(tmp_path, *words, settings=own, until="len(env.user_classes[0].turns) > 60")
    waits, tasks = map(int, re.search(r"turns (\d+) (\d+)", told).groups())
    assert tasks >= waits >= 30, told


def test_tags_leave_a_named_fleet_running(one_node, tmp_path):
    (tmp_path / "until.py").write_text(AFTER % succeeded("flag", "kv:get"))
    words = ("-f", f"{ROOT / 'loadtests'},until.py", "FleetUser", "ReadHeavyUser", "--tags", "read", "--headless")
    code, told = run(tmp_path, *LOCUST, *words, "-u", "2", "-r", "2", f"--dkv-run-dir={one_node.run_dir.path}")
    assert (code, "a fleet of 1 instance" in told, "no tasks left" in told, "kv:set" in told) == (0, True, False, False)
