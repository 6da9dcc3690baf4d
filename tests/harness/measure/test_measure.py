"""``measure``: what it refuses, which runs it makes in which order, and what it shows of them."""

import csv
import json
import math
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import msgspec
import psutil
import pytest
from click.testing import CliRunner
from dkv_harness.bench.runner import in_turn
from dkv_harness.cli.main import verbs
from dkv_harness.errors import HarnessError, UsageError
from dkv_harness.measure import charts, commands, cores, runs
from dkv_harness.measure.factors import variants_of
from dkv_harness.measure.figures import Curve, Row
from dkv_harness.measure.locust_words import LocustWords, Settings
from dkv_harness.measure.series import Estimate
from dkv_harness.results import plots, recording
from dkv_harness.results.causes import Diagnosis, Limiter
from dkv_harness.results.event_result import EventResult, EventWindow
from dkv_harness.results.load_record import LoadRecord, Observed
from dkv_harness.results.record import Limit, Requests, Result, SearchStep

from tests.benchmarks.known_capacity import serving
from tests.harness.compare.load_tests import BUSY_MACHINE, FAILED
from tests.waiting import eventually


def search(limit_per_s, limited_by):
    steps = (SearchStep(limit_per_s, Requests(answers_us={2000: 1})),)
    return Result(duration_s=5, all=Requests(), limit=Limit(limit_per_s, "p99<100ms", limited_by, steps))


def round_of(latency_us, **fields):
    requests = Requests(succeeded=100, rate_per_s=100, answers_us={latency_us: 90, 2 * latency_us: 10})
    return Result(duration_s=1, all=requests, reads=requests, **fields)


class Runs:
    """Stands for clusters and Locust: gives the prepared outcomes one by one."""

    def __init__(self):
        self.outcomes = []
        self.asked = []
        self.flags = []
        self.settings = Settings()

    async def run(self, variant, words, folder, expected_s, on_step):
        spec = variant.spec
        self.flags.append(dict(word.split("=", 1) for word in words if "=" in word))
        self.asked.append((spec.count, folder.name, self.flags[-1].get("--dkv-rate")))
        outcome = self.outcomes.pop(0)
        if isinstance(outcome, Exception):
            raise outcome
        for step in outcome.limit.steps if outcome.limit else ():
            on_step(step)
        return outcome


@pytest.fixture
def prepared(monkeypatch):
    double = Runs()
    ask_locust = runs.settings
    monkeypatch.setattr(runs, "run", double.run)
    monkeypatch.setattr(runs, "settings", lambda words: ask_locust(words) if words else double.settings)
    monkeypatch.setattr(commands, "_cores", lambda: 2)
    return double


@pytest.fixture
def undrawn(prepared, monkeypatch):
    monkeypatch.setattr(plots, "svg", lambda chart: "")
    return prepared


def measure(out, *words):
    return CliRunner().invoke(verbs, ["measure", "--out", str(out), *words])


def rows_in(out):
    return list(csv.DictReader((out / "curve.csv").read_text().splitlines()))


@pytest.mark.parametrize(
    ("words", "refusal"),
    [
        ("", "one or two --vary"),
        ("--vary nodes=1 --vary flush=0 --vary users=1", "one or two --vary"),
        ("--vary nodes=1 --vary nodes=3", "both --vary options name nodes"),
        ("--vary nodes=1 --vary users=1,2,3,4,5,6,7", "1 to 6 values"),
        ("--vary rate=100 --users 8", "closed loop"),
        ("--vary rate=5s:100", "requests per second"),
        ("--vary nodes=1 --tolerance 10%", "two or more values"),
        ("--vary keys=0", "from 1 to 100M"),
        ("--vary keys=1MB", "such as 5000, 100k or 1M"),
        ("--vary users=0", "from 1 to"),
        ("--vary cpu=15", "share of a core"),
        ("--vary node=3", "'node' cannot be varied; there are nodes, groups"),
        ("--vary nodes", "a name and 1 to 12 values"),
        ("--vary nodes=1,,3", "a name and 1 to 12 values"),
        ("--vary nodes=1,x", "nodes cannot be 'x'"),
        ("--vary nodes=1,100", "as many as this machine can hold"),
        ("--vary nodes=1 --nodes 1", "both as --nodes and in --vary"),
        ("--vary groups=1,65", "groups must be 1 to 64"),
        ("--vary flush=2", "with its unit"),
        ("--vary flush=1ms,0.001s", "twice"),
        ("--vary read-share=90", "from 0 to 1"),
        ("--vary value-size=1GB", "up to 64MiB"),
        ("--vary production=maybe", "no or yes"),
        ("--vary node-command=/no/dkv", "was not found"),
        ("--vary system=dkv,nothing", "system cannot be 'nothing'"),
        ("--vary system=dkv,etcd --production", "for dkv, not for etcd"),
        ("--vary node-command=true --system etcd", "node-command is for dkv, not for etcd"),
        ("--vary nodes=1 --level stale", "none, weak, linearizable, strong"),
        pytest.param("--vary nodes=1 -- --dkv-ou x", "--dkv-out is set by `measure`", marks=pytest.mark.slow),
        pytest.param("--vary nodes=1 -- -t soon", "time", marks=pytest.mark.slow),
        pytest.param("--vary nodes=1 -- --no-such", "unrecognized arguments: --no-such", marks=pytest.mark.slow),
    ],
)
def test_a_wrong_name_or_value_is_refused_before_anything_starts(prepared, tmp_path, words, refusal):
    done = measure(tmp_path / "out", *words.split())
    assert done.exit_code == 64, done.output
    assert refusal in done.output
    assert not prepared.asked
    assert not (tmp_path / "out").exists()


def test_factors_with_a_fixed_value_are_applied_to_every_variant():
    variants = variants_of(["round-trip=0,0.5ms"], {"production": "yes", "groups": "3", "read-share": "90%"})
    assert [each.spec.conditions for each in variants] == ["production", "production, round trip 0.5 ms"]
    assert [each.spec.layout.groups for each in variants] == [3, 3]
    assert [each.load_flags for each in variants] == 2 * [{"--dkv-read-share": 0.9}]


@pytest.mark.parametrize(
    ("typed", "refusal"),
    [
        ({"dkv_level": "weak"}, "--dkv-level is set by `measure`"),
        ({"host": "127.0.0.1:1"}, "starts its own clusters"),
        ({"dkv_events": "explode"}, "--dkv-events"),
        ({"dkv_rate": "5s:100"}, "no ramp"),
        ({"run_time": 3, "dkv_events": "add"}, "too short for the events"),
        ({"run_time": 1}, "2s or more"),
    ],
)
def test_a_locust_option_that_measure_cannot_use_is_refused(typed, refusal):
    with pytest.raises(UsageError, match=refusal):
        LocustWords([], Settings(typed), variants_of(["level=none"], {}))


@pytest.mark.parametrize("source", ["typed", "configured"])
def test_events_are_left_out_of_the_search_for_the_maximum_throughput(source):
    variants = variants_of(["value-size=100,100KB"], {})
    given = {"dkv_events": "kill leader", "dkv_require": "p99<1s,stall<2s,rate>900"}
    words = LocustWords([], Settings(**{source: given}), variants)
    of_search = words.for_search(variants[0], Path())
    assert of_search[:4] == [
        "--dkv-keys=100",
        "--dkv-generator=users",
        "--dkv-own-pace",
        "--dkv-unset=dkv_require,dkv_events",
    ]
    assert of_search[6:] == [
        "--dkv-value-size=100",
        "--dkv-find-limit",
        "--dkv-require=p99<1s",
        "--dkv-require=rate>900",
    ]
    of_round = words.for_round(variants[0], Path(), 450, has_limit=True)
    assert of_round[3] == "--dkv-unset=dkv_require"
    assert of_round[7:] == ["--dkv-rate=450", "--dkv-require=p99<1s", "--dkv-require=stall<2s"]


@pytest.mark.parametrize(("varied", "are_users"), [("nodes=3,5", False), ("system=dkv,etcd", True)])
def test_all_rows_of_a_curve_use_one_load_generator(varied, are_users):
    variants = variants_of([varied], {})
    words = LocustWords([], Settings(), variants)
    for variant in variants:
        for run in (words.for_search(variant, Path()), words.for_round(variant, Path(), 450, has_limit=True)):
            assert ("--dkv-generator=users" in run) is are_users


@pytest.mark.slow
def test_locust_settings_are_split_into_command_line_and_configured_values(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("LOCUST_HOST", "http://127.0.0.1:1")
    monkeypatch.setenv("LOCUST_DKV_REQUIRE", "stall<1s")
    Path("locust.conf").write_text("dkv-events = kill leader; start all\ndkv-rate = 7\n")
    Path("mine.py").write_text(
        "from locust import events\n"
        "from dkv_harness.load.dkv_users import MixedUser\n"
        "events.init_command_line_parser.add_listener(lambda parser: parser.add_argument('--run'))\n"
    )
    found = runs.settings(["--locustf", "mine.py", "--dkv-rat", "100", "--run", "7"])
    assert found.typed == {"locustfile": "mine.py", "dkv_rate": "100", "run": "7", "user_classes": []}
    assert found.configured == {
        "dkv_events": "kill leader; start all",
        "host": "http://127.0.0.1:1",
        "dkv_require": "stall<1s",
    }


def three_values(prepared, out):
    prepared.outcomes = [
        search(4000, "the cluster: Locust was idle"),
        HarnessError("n2 has <ended>"),
        search(1375, "the machine, whose cores were 96% busy: Locust took 72% of a core"),
        *(round_of(100, stall_ms=70), round_of(500), round_of(700), round_of(300, stall_ms=90)),
    ]
    done = measure(out, "--vary", "nodes=1,2,3", "--rounds", "2")
    assert done.exit_code == 1, done.output
    return done


def test_the_variants_run_in_turn_at_half_the_maximum_throughput_of_the_slowest_variant(undrawn, tmp_path):
    three_values(undrawn, tmp_path)
    assert undrawn.asked[3:] == [(n, f"round-{r}", "690") for n, r in ((1, 1), (3, 1), (3, 2), (1, 2))]


def test_table_and_csv_have_medians_and_ranges(undrawn, tmp_path):
    first, failed, last = (" ".join(line.split()) for line in three_values(undrawn, tmp_path).stdout.splitlines()[2:5])
    assert (
        first
        == "1 4,000 the cluster 100 0.200 (0.100–0.300) 0.400 (0.200–0.600) 80.0 (70.0–90.0) 0 passed 1.00 1.00 1.00"
    )
    assert failed == "2 – – – – – – – FAILED – – –"
    assert last.startswith("3 1,375 the machine 100 0.600 (0.500–0.700)")
    assert [row["greatest_p99_ms"] for row in rows_in(tmp_path)] == ["0.6", "", "1.4"]
    assert last.endswith("0.344 3.00 3.00")
    assert [row["p50_ms_ratio"] for row in rows_in(tmp_path)] == ["1.0", "", "3.0"]


def test_the_throughput_limit_is_printed_with_its_requirement_and_advice(undrawn, tmp_path):
    text = three_values(undrawn, tmp_path).stdout
    assert "The limit is the highest throughput that met p99<100ms." in text
    assert "The limit was the machine, and not the cluster, with nodes 3." in text
    assert "(--cpu 0.2)" in text


def test_progress_output_shows_each_step_of_the_search_for_the_maximum_throughput(undrawn, tmp_path):
    assert "step     4,000 per second: p50 2.00 ms, p99 2.00 ms, held" in three_values(undrawn, tmp_path).stderr


def test_the_remaining_time_is_estimated_from_the_finished_runs():
    estimate = Estimate(3, guess_s=10)
    assert estimate.left_s == 30
    estimate.took_s.append(40)
    assert estimate.left_s == 80


def test_an_output_directory_that_already_holds_results_is_refused(undrawn, tmp_path):
    three_values(undrawn, tmp_path)
    assert measure(tmp_path, "--vary", "nodes=1").exit_code == 64


@pytest.mark.slow
def test_the_page_and_the_plots_mark_a_variant_that_failed(prepared, tmp_path):
    three_values(prepared, tmp_path)
    assert "n2 has &lt;ended&gt;" in (tmp_path / "report.html").read_text()
    assert {path.stem for path in (tmp_path / "plots").iterdir()} == {"limit", "p50", "p99", "stall", "overview"}
    assert (tmp_path / "plots/limit.svg").read_text().count("FAILED") == 1
    assert (tmp_path / "plots/overview.svg").read_text().count("FAILED") == 3


@pytest.mark.parametrize(
    ("words", "flag", "values"),
    [
        ("--vary rate=100,200", "--dkv-rate", ["100.0", "200.0"]),
        ("--vary users=1,8", "--users", ["1", "8"]),
        ("--vary users=1,8", "--dkv-rate", [None, None]),
        ("--vary users=1,8", "--dkv-think-time", ["0", "0"]),
        ("--vary nodes=1,3 --no-limit", "--dkv-rate", ["500", "500"]),
    ],
)
def test_the_rate_or_user_count_of_each_variant_is_passed_to_locust(undrawn, tmp_path, words, flag, values):
    undrawn.outcomes = [round_of(100), round_of(200)]
    assert measure(tmp_path, "--rounds", "1", *words.split()).exit_code == 0
    assert [flags.get(flag) for flags in undrawn.flags] == values


@pytest.mark.parametrize(
    ("count", "configured", "workers"), [(4, {}, None), (8, {}, "5"), (64, {}, "8"), (8, {"processes": 0}, None)]
)
def test_the_number_of_locust_workers_follows_the_number_of_free_cores(
    undrawn, tmp_path, monkeypatch, count, configured, workers
):
    monkeypatch.setattr(commands, "_cores", lambda: count)
    undrawn.settings = Settings(configured=configured)
    undrawn.outcomes = [round_of(100), round_of(200)]
    measure(tmp_path, "--rounds", "1", "--no-limit", "--vary", "nodes=1,3")
    assert [flags.get("--processes") for flags in undrawn.flags] == [workers, workers]


def test_a_custom_locustfile_with_a_varied_user_count_gets_no_worker_processes():
    variants = variants_of(["users=1,8"], {})
    assert LocustWords([], Settings(), variants).allows_workers
    assert not LocustWords([], Settings({"locustfile": "mine.py"}), variants).allows_workers


@pytest.mark.parametrize(
    ("varied", "typed", "is_given"),
    [("keys=10k,1M", {}, True), ("value-size=1,1MB", {"dkv_keys": 7}, True), ("value-size=1,1MB", {}, False)],
)
def test_a_custom_locustfile_gets_preloaded_keys_only_if_the_key_count_was_given(varied, typed, is_given):
    variants = variants_of([varied], {})
    words = LocustWords([], Settings({"locustfile": "mine.py"} | typed), variants)
    of_round = words.for_round(variants[0], Path(), 100, has_limit=False)
    assert ("--dkv-unset=dkv_keys_given" not in of_round) is is_given


@pytest.mark.parametrize("is_preloaded", [False, True])
def test_the_page_says_if_the_keys_were_not_preloaded(undrawn, tmp_path, is_preloaded):
    undrawn.outcomes = [round_of(100, load=LoadRecord(observed=Observed(is_preloaded=is_preloaded)))]
    measure(tmp_path, "--vary", "nodes=1", "--rate", "100", "--rounds", "1")
    assert ("10,000, not preloaded" in (tmp_path / "report.html").read_text()) is not is_preloaded


def test_a_cpu_limit_on_the_nodes_frees_cores_for_locust_workers():
    assert cores.workers([each.spec for each in variants_of(["nodes=1,3"], {"cpu": "0.15"})], 4) == 3


def plotted(*varied):
    rows = [Row(variant, {"round 1": round_of(100)}) for variant in variants_of(varied, {})]
    return next(chart for chart in charts.charts(Curve(rows)) if chart.stem == "p50")


@pytest.mark.parametrize(
    ("vary", "places", "is_logarithmic"),
    [
        ("flush=20ms,0,5ms", [0, 0.005, 0.02], False),
        ("users=1,8,64", [1, 8, 64], True),
        ("production=yes,no", [0, 1], False),
        ("cpu=0.1,0.2,0", [0, 1, 2], False),
    ],
)
def test_numeric_factor_has_a_numeric_axis(vary, places, is_logarithmic):
    chart = plotted(vary)
    assert ([point.x for point in chart.lines[0].points], chart.log_x) == (places, is_logarithmic)


def test_a_plot_of_two_factors_has_one_line_for_each_value_of_the_second_factor():
    lines = plotted("rate=100,200,400", "flush=0,5ms").lines
    assert [(line.style.label, len(line.points)) for line in lines] == [("flush 0", 3), ("flush 5ms", 3)]
    assert lines[0].style.light != lines[1].style.light


@pytest.mark.parametrize(("causes", "cause"), [("disk network disk", "disk"), ("disk network", "unclear")])
def test_the_bottleneck_of_a_variant_is_the_one_diagnosed_in_most_rounds(causes, cause):
    row = Row(*variants_of(["nodes=1"], {}))
    for number, each in enumerate(causes.split()):
        row.add(f"round {number}", round_of(100, diagnosis=Diagnosis(Limiter(each))))
    assert row.diagnosis.cause == cause


@pytest.mark.slow
@pytest.mark.real_starts
def test_measure_runs_real_locust_workers_in_a_directory_with_a_locust_conf(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(commands, "_cores", lambda: 3)
    Path("locust.conf").write_text("dkv-find-limit = true\nhost = http://127.0.0.1:1\ncsv = result\ndkv-keys = 10\n")
    done = measure("out", "--vary", "flush=200ms", "--nodes", "1", "--rate", "20", "--rounds", "1", "--", "-t", "6s")
    assert done.exit_code == 0, done.output
    assert "--host from Locust's configuration" in done.stderr
    assert "Locust runs 2 worker processes" in done.stderr
    assert Path("out/flush-200ms/round-1/locust/result_stats.csv").exists()
    (row,) = rows_in(Path("out"))
    assert float(row["write_p50_ms"]) >= 199
    (result,) = recording.read(Path("out/flush-200ms/round-1")).results
    assert result.profile.nodes["n1"].fsync_ms >= 199
    assert result.profile.other_programs is not None


def command(out, *words):
    return [sys.executable, "-m", "dkv_harness", "measure", "--out", str(out), "--nodes", "1", "--rounds", "1", *words]


@pytest.mark.slow
def test_a_plain_locustfile_keeps_its_own_wait_time_and_finds_the_cluster(tmp_path):
    (tmp_path / "mine.py").write_text(
        "from locust import User, constant, task\n"
        "from dkv.client import Client\n"
        "class Mine(User):\n"
        "    wait_time = constant(0.05)\n"
        "    client = Client.from_env()\n"
        "    @task\n"
        "    def write(self):\n"
        "        with self.environment.events.request.measure('PUT', 'write'):\n"
        "            self.client.set('colour', 'green')\n"
    )
    words = (
        "--value-size",
        "1KB",
        "--production",
        "--vary",
        "flush=20ms",
        "-o",
        "json",
        "--",
        "-f",
        str(tmp_path / "mine.py"),
        "-t",
        "4s",
    )
    done = subprocess.run(command(tmp_path / "out", *words), capture_output=True, text=True, timeout=240, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    (row,) = json.loads(done.stdout)["rows"]
    assert row["limit_per_s"] is None
    assert row["p50_ms"] >= 19
    assert "--dkv-value-size has no effect" in row["warnings"]


@pytest.mark.slow
def test_a_variant_fails_if_its_locust_user_sends_the_load_to_another_cluster(tmp_path):
    with serving(SimpleNamespace(answered_s=lambda now_s: now_s)) as url:
        (tmp_path / "mine.py").write_text(
            "from dkv_harness.load.dkv_users import KvUser\n"
            "class Mine(KvUser):\n"
            f"    host = {url!r}\n"
            "    tasks = [KvUser.get]\n"
        )
        briefly = ("--dkv-step-time", "0.5", "--dkv-require", "max<1us")
        words = command(tmp_path / "out", "--vary", "flush=0", "--", "-f", str(tmp_path / "mine.py"), *briefly)
        done = subprocess.run(words, capture_output=True, text=True, timeout=240, check=False)
    assert done.returncode == 1, done.stdout + done.stderr
    assert "the load went to another cluster" in done.stdout


@pytest.mark.slow
@pytest.mark.real_starts
def test_an_interrupted_measurement_keeps_the_throughput_limit_found_so_far(tmp_path):
    words = ("--dkv-step-time", "0.5", "--dkv-keys", "10", "--dkv-timeout", "1", "--dkv-rate", "20", "-t", "1h")
    with subprocess.Popen(command(tmp_path, "--vary", "level=none", "--", *words), stdout=subprocess.PIPE) as process:
        try:
            for stage in ("limit/locust.log", "limit/manifest.json", "round-1/locust.log"):
                eventually((tmp_path / "level-none" / stage).exists, True)
            children = psutil.Process(process.pid).children(recursive=True)
        finally:
            process.send_signal(signal.SIGTERM)
        output = process.communicate(timeout=60)[0].decode()
    assert process.returncode == 130
    assert len(children) >= 2
    assert not psutil.wait_procs(children, timeout=10)[1]
    assert "The curve is not complete" in output
    (limit,) = recording.read(tmp_path / "level-none/limit").figures
    (row,) = rows_in(tmp_path)
    assert float(row["limit_per_s"]) == limit.value
    assert row["limited_by"]
    assert (tmp_path / "report.html").exists()


def test_the_results_of_each_event_are_plotted_against_the_number_of_keys(undrawn, tmp_path, monkeypatch):
    drawn = {}
    monkeypatch.setattr(plots, "svg", lambda chart: drawn.update({chart.stem: chart}) or "")
    for keys, recovery_ms in ((10_000, 900), (1_000_000, math.inf)):
        events = (
            EventResult(EventWindow("kill leader"), keys / 1e3, recovery_ms=50),
            EventResult(EventWindow("add"), 20, recovery_ms=recovery_ms),
        )
        undrawn.outcomes.append(round_of(1000, events=events, stored_keys=keys))
    done = measure(tmp_path, "--vary", "keys=10k,1M", "--rate", "100", "--rounds", "1")
    assert [flags["--dkv-keys"] for flags in undrawn.flags] == ["10000", "1000000"]
    assert "2 add 1M 20.0 ∞" in " ".join(done.output.split())
    last = rows_in(tmp_path)[1]
    assert (last["stored_keys"], last["event_1"], last["event_1_stall_ms"]) == ("1000000", "kill leader", "1000.0")
    stalls, *_ = drawn["events"].panels
    assert [(point.x, point.y.median) for point in stalls.lines[0].points] == [(10_000, 10), (1_000_000, 1_000)]
    assert "endless" in drawn["events"].finding


def rounds_of(*latencies_ms, **fields):
    return [round_of(round(1e3 * latency_ms), **fields) for latency_ms in latencies_ms]


def rounds_with(**counts):
    return 3 * [Result(duration_s=1, all=msgspec.structs.replace(round_of(2000).all, **counts))]


def rounds_with_stalls(*stalls_ms):
    return [round_of(2000, events=(EventResult(EventWindow("kill leader"), stall_ms),)) for stall_ms in stalls_ms]


@pytest.mark.parametrize(("fleets", "median_ms"), [({"FleetUser": ""}, 0), ({}, 900)])
def test_a_round_in_which_a_fleet_lost_no_lock_counts_with_a_stall_of_zero(fleets, median_ms):
    flag = {("flag", ""): 10}
    events = [EventResult(EventWindow("kill leader"), stalls_ms=ms) for ms in (flag, flag | {("lock", ""): 900}, flag)]
    rounds = [round_of(2000, events=(event,), load=LoadRecord(observed=Observed(fleets=fleets))) for event in events]
    assert (
        Row(None, {f"round {n}": each for n, each in enumerate(rounds, 1)}).stall_spread(1, "lock").median == median_ms
    )


USUAL = rounds_of(2, 2, 2)


@pytest.mark.parametrize(
    ("first", "second", "code", "conclusion"),
    [
        (USUAL, rounds_of(2, 2.1, 1.9), 0, "PASSED"),
        (USUAL, rounds_of(1, 1, 1), 0, "PASSED"),
        (USUAL, rounds_of(40, 44, 38), 1, "SLOWER: worse than flush 0 beyond the tolerance of 10%: flush 20ms"),
        (rounds_of(2, 4, 8), rounds_of(2.4, 4.8, 9.6), 1, "SLOWER"),
        (USUAL, rounds_of(2, 2, 5), 2, "CANNOT TELL: a row may be slower"),
        (USUAL[:2], rounds_of(40, 40), 2, "CANNOT TELL"),
        (USUAL, rounds_of(40, 44, 38, **BUSY_MACHINE), 2, "flush 20ms was disturbed: other programs took 70%"),
        (rounds_of(4, 4, 4, **BUSY_MACHINE), USUAL, 2, "flush 0 was disturbed"),
        (USUAL, rounds_of(40, 44) + rounds_of(38, **BUSY_MACHINE), 1, "SLOWER"),
        (USUAL, rounds_with(rate_per_s=80), 1, "SLOWER"),
        (USUAL, rounds_with(failed=10), 1, "SLOWER"),
        (rounds_with_stalls(200, 300, 250), rounds_with_stalls(900, 1000, math.inf), 1, "SLOWER"),
        (rounds_with_stalls(200, 950, 250), rounds_with_stalls(900, 1000, 990), 2, "CANNOT TELL"),
        (rounds_with_stalls(200, 300, 250), rounds_with_stalls(400, 450, 420), 0, "PASSED"),
        (USUAL, rounds_of(40, 44) + rounds_of(38, **FAILED), 3, "FAILED"),
        (USUAL, 3 * [HarnessError("n1 did not start")], 3, "FAILED"),
    ],
)
def test_with_a_tolerance_the_exit_code_says_if_a_variant_is_slower_than_the_first_variant(
    undrawn, tmp_path, first, second, code, conclusion
):
    for number, pair in enumerate(zip(first, second, strict=True)):
        undrawn.outcomes += in_turn(pair, number)
    words = f"--vary flush=0,20ms --users 8 --tolerance 10% --rounds {len(first)}"
    done = measure(tmp_path, *words.split())
    assert done.exit_code == code, done.output
    assert conclusion in done.stdout.splitlines()[-1]
    assert f"<b>{done.stdout.splitlines()[-1].partition(':')[0]}</b>" in (tmp_path / "report.html").read_text()


def test_the_json_output_lists_each_comparison_when_a_tolerance_is_given(undrawn, tmp_path):
    undrawn.outcomes = 2 * USUAL
    done = measure(tmp_path, "--vary", "flush=0,20ms", "--tolerance", "10%", "-o", "json")
    assert {name for _, name, _ in undrawn.asked} == {"round-1", "round-2", "round-3"}
    judged = [(each["what"], each["unit"], each["ratio"]) for each in json.loads(done.stdout)["judged"]]
    assert judged == [("all requests", "ms p50", 1), ("all requests", "ms p99", 1), ("reads", "ms p50", 1)]
