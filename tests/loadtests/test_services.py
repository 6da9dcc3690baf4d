"""What a load test decides about a user's services: their events, their users' pace, and who is to blame."""

import subprocess
import sys
from argparse import Namespace

import pytest
from dkv_harness.experiment.event_list import check_names, check_repeatable, parse_events
from dkv_harness.load.counters import bottleneck
from dkv_harness.load.counters.bottleneck import LoadedApplication
from dkv_harness.load.counters.window import Window
from dkv_harness.load.options import flags, named_setup
from dkv_harness.results.causes import Diagnosis, Limiter, NodeProfile, Profile, ServiceProfile
from dkv_harness.results.diagnosis.order import diagnose

SERVICES = ("shop", "job-n9")


def options(**given):
    return flags.completed(Namespace(**given))


def test_only_the_commands_for_processes_take_a_service_that_exists():
    events = parse_events("kill shop,leader; start shop; at 9s pause job-n9; restart shop", SERVICES)
    check_names(events, ["n1"])
    for wrong in ("kill shp", "roll shop", "slow-cpu shop 10%", "leave shop"):
        with pytest.raises(ValueError, match="expected"):
            parse_events(wrong, SERVICES)
    with pytest.raises(ValueError, match="expected kill"):
        parse_events("kill shop")


def test_a_repeated_list_must_start_its_service_by_name():
    check_repeatable(parse_events("kill shop,follower; start shop; start all", SERVICES), 2)
    with pytest.raises(ValueError, match="add `start shop`"):
        check_repeatable(parse_events("kill shop; start all", SERVICES), 2)


@pytest.mark.parametrize(
    ("given", "has_fleet", "rate_per_s"),
    [
        ({"dkv_rate": "40"}, False, 40),
        ({"dkv_find_limit": True}, False, 25),
        ({"dkv_events": "kill leader"}, False, None),
        ({"dkv_rate": "40"}, True, None),
    ],
)
def test_only_two_flags_pace_an_applications_users(given, has_fleet, rate_per_s):
    plan = flags.plan_of(options(**given), can_pace=False, has_http_users=True, has_fleet=has_fleet)
    assert (plan.rate_per_s, plan.paces_application, plan.awaits("look")) == (rate_per_s, *[bool(rate_per_s)] * 2)


def test_the_files_name_leaves_the_options_that_workers_get(tmp_path):
    (tmp_path / "etcd.toml").write_text("system = 'etcd'\nnodes = 5")
    given = options(dkv_setup=str(tmp_path / "etcd.toml"))
    assert named_setup.take(given).path == tmp_path / "etcd.toml"
    assert (given.dkv_setup, given.dkv_system, given.dkv_nodes) == ("", "etcd", 5)
    with pytest.raises(ValueError, match="leave out one"):
        named_setup.take(options(dkv_setup="etcd.toml", dkv_run_dir=".dkv"))


@pytest.mark.parametrize(
    ("service", "node_cpu", "machine_busy", "cause"),
    [
        (ServiceProfile(0.97, 0.97), 0.2, 0.4, Limiter.SERVICE_CPU),
        (ServiceProfile(1.3, 0.65), 0.2, 0.98, Limiter.SERVICE_CPU),
        (ServiceProfile(1.3, 0.65), 0.2, 0.4, Limiter.UNCLEAR),
        (ServiceProfile(3.0, 3.0), 0.2, 0.4, Limiter.UNCLEAR),
        (ServiceProfile(0.3, 0.3), 0.5, 0.98, Limiter.UNCLEAR),
        (ServiceProfile(0.9, 0.9), 0.95, 0.5, Limiter.NODE_CPU),
    ],
)
def test_a_service_is_the_cause_if_one_process_or_the_machine_is_full_of_it(service, node_cpu, machine_busy, cause):
    nodes = {"n1": NodeProfile(cpu=node_cpu)}
    profile = Profile(nodes=nodes, services={"shop": service}, machine_busy=machine_busy, other_programs=0)
    diagnosis = diagnose(profile, None, mean_ms=None)
    assert diagnosis.cause is cause
    window = Window(0)
    window.ended_s = 5
    window.nodes = nodes
    limited_by = bottleneck.of_step(window, 0, diagnosis, LoadedApplication(profile.services))
    assert limited_by.startswith("the cluster: n1" if cause is Limiter.NODE_CPU else "the service: ")
    assert ("answered too slowly" in limited_by) == (cause is Limiter.UNCLEAR)


@pytest.mark.parametrize(("commit_ms", "named"), [(60, "the cluster: a commit took 60 ms"), (3, "the service: ")])
def test_an_idle_service_is_not_blamed_for_slow_commits(commit_ms, named, monkeypatch):
    window = Window(0)
    window.ended_s = 5
    window.nodes = {"n1": NodeProfile(cpu=0.1, commit_ms=commit_ms)}
    monkeypatch.setattr(type(window.latencies), "mean_ms", lambda _: 110)
    application = LoadedApplication({"shop": ServiceProfile(0.03, 0.03)})
    assert bottleneck.of_step(window, 0, Diagnosis(), application).startswith(named)


HOSTS = """
from dkv_harness.load.cluster.service_hosts import is_of_service

for attributes, test_host, expected in [
    ({}, None, True),
    ({"host": "http://shop/api"}, None, True),
    ({"host": "http://127.0.0.1:8001"}, None, False),
    ({"needs_dkv": True}, None, False),
    ({}, "http://localhost:9000", False),
    ({"host": "http://localhost:9000"}, "http://shop", True),
]:
    user = type("Shopper", (), {"host": None, **attributes})
    assert is_of_service(user, test_host, {"shop": "http://127.0.0.1:800"}) == expected, (attributes, test_host)
"""


@pytest.mark.slow
def test_a_service_is_loaded_only_by_users_that_have_it_as_their_host():
    subprocess.run([sys.executable, "-c", HOSTS], check=True)  # Importing Locust patches the process.
