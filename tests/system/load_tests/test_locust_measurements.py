"""A load test measures what was asked for: with many keys, for long, under old faults, and while the clock steps."""

import re
import shlex
import sys

import pytest
from dkv_harness.load.cluster import store_contents
from dkv_harness.measure.locust_words import USERS_FILE
from dkv_harness.measure.runs import for_workers
from dkv_harness.results import recording

from dkv.client import Client
from tests.system.locust_command import LOCUST, run
from tests.system.testbed import Testbed

pytestmark = pytest.mark.slow

SCRIPT = """
import subprocess, sys
from pathlib import Path
import gevent
from locust import events

def harness(*words):
    subprocess.run([sys.executable, "-m", "dkv_harness", *words], check=True)

def wait(condition):
    while not condition():
        gevent.sleep(0.05)

@events.test_start.add_listener
def begin(environment, **_):
    if not environment.parsed_options.worker:
        gevent.spawn(script, environment.dkv)
"""
LATE_OUTAGE = """
from dkv_harness.load.counters import folding
from dkv_harness.load.events import event_run
from dkv_harness.load.options import flags

flags.EVENT_REQUESTS_MAX, folding.SETTLE_S, event_run.FOLD_PERIOD_S = 20, 3, 0.2

def script(run):
    wait(lambda: run.ledger.folded.table.until_s > 0)
    harness("pause", "all")
    gevent.sleep(1.5)
    harness("resume", "all")
    resumed_s = event_run.CLOCK.now_s()
    wait(lambda: run.ledger.folded.table.until_s > resumed_s)
    run.environment.runner.quit()
"""
STEPPING_CLOCK = """
import os, time
wall = time.time
time.time = lambda: wall() + (%d if os.path.exists(%r) else 0)
"""
STEP_THEN_COMMAND = """
def script(run):
    wait(lambda: any(act.verb == "pause" for act in run._events.seen().acts))
    Path("stepped").touch()
    harness("resume", "all")
"""


@pytest.fixture
def testbed(tmp_path):
    testbed = Testbed(tmp_path / "cluster")
    yield testbed
    testbed.down()


def load(testbed, name, *words, script="", **environ):
    """Return Locust's exit code, its output, and the run that it has kept."""
    folder = testbed.run_dir.path.parent
    (folder / "script.py").write_text(script and SCRIPT + script)
    words = ("-f", f"{USERS_FILE},script.py", "--headless", "--only-summary", "--dkv-out", name, *words)
    code, out = run(folder, *LOCUST, *words, DKV_RUN_DIR=str(testbed.run_dir.path), **environ)
    assert (folder / name / recording.RESULT).exists(), out
    return code, out, recording.read(folder / name)


def test_the_requested_keys_are_preloaded_only_if_they_fit_the_stores_memory_limit(testbed):
    command = shlex.join([sys.executable, "-m", "dkv", "serve", "--state-bytes-max", "48MiB"])
    testbed.verb("up", "1", "-d", "--node-command", command)
    reading = ("-t", "1s", "--dkv-rate", "20", "--dkv-read-share", "1")
    _, out, kept = load(testbed, "fits", *reading, "--dkv-keys", "120000")
    assert kept.results[0].stored_keys == 120_000, out
    with Client(testbed.addresses) as client:
        assert client.count("load") == 120_000
        memory = client.status()["memory"]
        used = memory["used_bytes"] / memory["limit_bytes"]
        assert store_contents.quota_share_after(client, 120_000, 100, {}) == pytest.approx(used, rel=0.05)

    _, out, _ = load(testbed, "too-many", *reading, "--dkv-keys", "160000")
    assert "WARNING: the store held 120,000 keys at the start" in out
    assert "preloading" not in out


def test_a_late_outage_fails_the_stall_requirement_even_after_old_requests_were_aggregated(testbed):
    testbed.up(1)
    words = ("--dkv-rate", "50", "--dkv-keys", "10", "--dkv-event-time", "1", "--dkv-require", "stall<1s")
    code, out, kept = load(testbed, "run", *words, script=LATE_OUTAGE)
    assert (code, "requirement MISSED: stall<1s (was " in out) == (1, True), out
    assert kept.results[0].stall_ms > 1_400
    assert any(kept.results[0].stretches_us["kv:get"])


def test_faults_active_before_a_load_test_are_listed_in_its_output_and_in_comparisons(testbed, tmp_path):
    testbed.verb("up", "3", "-d", "--round-trip", "1ms", "--flush", "1ms")
    words = ("-t", "2s", "--dkv-rate", "20", "--dkv-keys", "10")
    _, _, clean = load(testbed, "clean", *words)
    assert clean.manifest["active_faults"] == []

    for command in ("loss all 1%", "slow-disk n1 5ms", "stop n3"):
        testbed.verb(*command.split())
    _, out, faulty = load(testbed, "faulty", *words)
    faults = faulty.results[0].profile.faults
    assert [fault.slows for fault in faults] == ["network", "disk", None], faults
    for fault in faults:
        start, _, summary = out.partition("preloading")
        assert (start.count(fault.sentence), summary.count(fault.sentence)) == (1, 1), out
    _, compared = run(tmp_path, sys.executable, "-m", "dkv_harness", "compare", "clean", "faulty")
    assert f"Different faults at the start: none → {faults[0].sentence}" in compared


@pytest.mark.parametrize(("step_s", "workers"), [(3_600, 1), (-3_600, 0)])
def test_a_wall_clock_jump_does_not_change_the_results(testbed, tmp_path, step_s, workers):
    testbed.up(1)
    (tmp_path / "sitecustomize.py").write_text(STEPPING_CLOCK % (step_s, str(tmp_path / "stepped")))
    words = ("--dkv-events", "at 2s pause all; at 7s heal", "--dkv-event-time", "1", "--dkv-require", "stall<1m")
    words += ("--dkv-rate", "20", "--dkv-keys", "10", "--dkv-timeout", "30", *for_workers(workers))
    code, out, kept = load(testbed, "run", *words, script=STEP_THEN_COMMAND, PYTHONPATH=str(tmp_path))
    assert code == 0, out
    assert kept.results[0].all.rate_per_s == pytest.approx(20, rel=0.5)
    times_s = {row.cost.command: row.cost.window.at_s for row in kept.events}
    assert times_s["pause all"] < times_s["resume all, by hand"] < 60
    assert "slept" not in out


def test_measure_takes_one_median_from_each_round_of_repeated_events(tmp_path):
    options = ("--vary", "nodes=1", "--rate", "50", "--no-limit", "--rounds", "1", "--out", "curve")
    words = ("--dkv-events=pause all; resume all", "--dkv-repeat=3", "--dkv-event-time=0.5", "--dkv-keys=100")
    code, out = run(tmp_path, sys.executable, "-m", "dkv_harness", "measure", *options, "--", *words, "--processes=0")
    assert code == 0, out
    kept = recording.read(tmp_path / "curve/nodes-1/round-1")
    pause, _ = kept.results[0].events
    assert pause.stall_ms == sorted(each.stall_ms for each in pause.repetitions)[1] > 400
    assert re.search(r"^ *nodes .* elections$", out, re.M), out
    assert (tmp_path / "curve/nodes-1/round-1/plots/stalls.svg").exists()
