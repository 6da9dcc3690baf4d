"""``measure``: what it refuses, which runs it makes in which order, and what it shows of them."""

import csv
import json
import signal
import subprocess
import sys
from types import SimpleNamespace

import psutil
import pytest
from click.testing import CliRunner
from dkv_harness.cli.main import verbs
from dkv_harness.curve import runs
from dkv_harness.curve.factors import variants_of
from dkv_harness.curve.locust_words import LocustWords
from dkv_harness.errors import HarnessError
from dkv_harness.measures import recording, statistics
from dkv_harness.measures.measurements import HIGHEST_RATE, Cell, EventRow, Figure, Sample
from dkv_harness.measures.recording import Recording

from tests.benchmarks.known_capacity import serving
from tests.system.processes import eventually

PASSED = {"held": True, "missed": [], "warnings": []}


def search(limit_per_s, limited_by):
    figure = Figure(system="dkv", name=HIGHEST_RATE, round=1, value=limit_per_s, unit="/s")
    return Recording("", PASSED | {"limited_by": limited_by}, (), (figure,))


def round_of(latency_us, stalls_ms=()):
    unused = ("p50_ms", "p90_ms", "p99_ms", "p999_ms", "max_ms", "generator_cores", "server_cores", "busiest_cores")
    histogram = statistics.histogram({latency_us: 90, 2 * latency_us: 10}).encode().decode()
    sample = Sample(
        system="dkv", cell=Cell(operation="set", target="", connections=1), round=1, started_s=0, duration_s=1,
        generator="locust", completed=100, failed=0, load_average=0, histogram=histogram, **dict.fromkeys(unused, 0),
    )  # fmt: skip
    events = tuple(EventRow(None, "dkv", 1, {"stall_ms": ms}) for ms in stalls_ms)
    return Recording("", PASSED, (sample,), (), events)


class Runs:
    """Stands for clusters and Locust: gives the prepared outcomes one by one."""

    def __init__(self):
        self.outcomes = []
        self.asked = []

    async def run(self, spec, words, folder, expected_s):
        rate = words[words.index("--dkv-rate") + 1] if "--dkv-rate" in words else None
        self.asked.append((spec.count, folder.name, rate))
        outcome = self.outcomes.pop(0)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome


@pytest.fixture
def prepared(monkeypatch):
    double = Runs()
    monkeypatch.setattr(runs, "run", double.run)
    return double


def measure(out, *words):
    return CliRunner().invoke(verbs, ["measure", "--out", str(out), *words])


def rows_in(out):
    return list(csv.DictReader((out / "curve.csv").read_text().splitlines()))


@pytest.mark.parametrize(
    ("words", "refusal"),
    [
        ("", "exactly one --vary"),
        ("--vary nodes=1 --vary flush=0", "exactly one --vary"),
        ("--vary node=3", "'node' cannot be varied; there are nodes, groups"),
        ("--vary nodes", "a name and 1 to 12 values"),
        ("--vary nodes=1,,3", "a name and 1 to 12 values"),
        ("--vary nodes=1,x", "nodes cannot be 'x'"),
        ("--vary nodes=1,100", "can be expected to hold"),
        ("--vary nodes=1 --nodes 1", "fixes what --vary varies"),
        ("--vary groups=1,65", "1 to 64 groups"),
        ("--vary flush=2", "with its unit"),
        ("--vary flush=1ms,0.001s", "twice"),
        ("--vary read-share=90", "from 0 to 1"),
        ("--vary value-size=1GB", "up to 64MiB"),
        ("--vary production=maybe", "no or yes"),
        ("--vary node-command=/no/dkv", "was not found"),
        ("--vary nodes=1 --level stale", "none, weak, linearizable, strong"),
        ("--vary level=none -- --dkv-level=weak", "--dkv-level is decided by `measure`"),
        ("--vary nodes=1 -- --dkv-out x", "--dkv-out is decided by `measure`"),
        ("--vary nodes=1 -- -H 127.0.0.1:1", "clusters of its own"),
        ("--vary nodes=1 -- --dkv-events explode", "--dkv-events"),
        ("--vary nodes=1 -- --dkv-rate 5s:100", "no ramp"),
        ("--vary nodes=1 -- -t 3s --dkv-events add", "too short for the events"),
        ("--vary nodes=1 -- -t soon", "2s or more"),
        pytest.param("--vary nodes=1 -- --no-such", "unrecognized arguments: --no-such", marks=pytest.mark.slow),
    ],
)
def test_a_wrong_name_or_value_is_refused_before_anything_starts(prepared, tmp_path, words, refusal):
    done = measure(tmp_path / "out", *words.split())
    assert done.exit_code == 64, done.output
    assert refusal in done.output
    assert not prepared.asked
    assert not (tmp_path / "out").exists()


def test_fixed_factors_reach_every_variant():
    _, variants = variants_of("round-trip=0,0.5ms", {"production": "yes", "groups": "3", "read-share": "90%"})
    assert [each.spec.conditions for each in variants] == ["production", "production, round trip 0.5 ms"]
    assert [each.spec.layout.groups for each in variants] == [3, 3]
    assert [each.load_flags for each in variants] == 2 * [{"--dkv-read-share": 0.9}]


def test_a_search_has_no_events_and_a_round_no_requirement_on_the_limit():
    _, variants = variants_of("value-size=100,100KB", {})
    words = LocustWords(["--dkv-events", "kill leader", "--dkv-require", "p99<1s,stall<2s,rate>900"], variants)
    common = "--host= --dkv-keys 100 --dkv-value-size=100 -t 0"
    assert " ".join(words.for_search(variants[0])[2:]) == (
        f"{common} --dkv-find-limit --dkv-require p99<1s --dkv-require rate>900"
    )
    assert " ".join(words.for_round(variants[0], 450)[2:]) == (
        f"{common} --dkv-rate 450 --dkv-events kill leader --dkv-require p99<1s --dkv-require stall<2s"
    )


@pytest.mark.slow
def test_rounds_go_in_turn_at_half_of_the_lowest_limit_and_a_failed_value_stops_no_other(prepared, tmp_path):
    prepared.outcomes = [
        search(4000, "the cluster: Locust was idle"),
        HarnessError("n2 has <ended>"),
        search(1375, "the machine, whose cores were 96% busy: Locust took 72% of a core"),
        *(round_of(100, [999, 70, 20]), round_of(500), round_of(700), round_of(300, [999, 10, 90])),
    ]
    done = measure(tmp_path, "--vary", "nodes=1,2,3", "--rounds", "2")
    assert done.exit_code == 1, done.output
    assert prepared.asked[3:] == [(n, f"round-{r}", "690") for n, r in ((1, 1), (3, 1), (3, 2), (1, 2))]
    first, failed, last = (" ".join(line.split()) for line in done.stdout.splitlines()[2:5])
    assert first == "1 4,000 the cluster 100 0.200 (0.100–0.300) 0.400 (0.200–0.600) 80.0 (70.0–90.0) 0 passed"
    assert failed == "2 – – – – – – – FAILED"
    assert last.startswith("3 1,375 the machine 100 0.600 (0.500–0.700)")
    assert "The limit was the machine, and not the cluster, with nodes 3." in done.stdout
    assert [row["greatest_p99_ms"] for row in rows_in(tmp_path)] == ["0.6", "", "1.4"]
    assert "n2 has &lt;ended&gt;" in (tmp_path / "report.html").read_text()
    assert {path.stem for path in (tmp_path / "plots").iterdir()} == {"limit", "p50", "p99", "stall", "overview"}
    assert (tmp_path / "plots/limit.svg").read_text().count("FAILED") == 1
    assert (tmp_path / "plots/overview.svg").read_text().count("FAILED") == 3
    assert measure(tmp_path, "--vary", "nodes=1").exit_code == 64


@pytest.mark.slow
def test_a_factor_that_the_users_ignore_gets_a_warning(prepared, tmp_path):
    prepared.outcomes = [runs.Unpaced("no KvUser"), round_of(100)]
    done = measure(tmp_path, "--vary", "value-size=1KB", "--rounds", "1")
    assert "WARNING: value-size 1KB, --dkv-value-size has no effect" in done.stdout


def command(out, *words):
    return [sys.executable, "-m", "dkv_harness", "measure", "--out", str(out), "--nodes", "1", "--rounds", "1", *words]


@pytest.mark.slow
def test_a_plain_locustfile_keeps_its_pace_and_finds_the_cluster(tmp_path):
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
    words = ("--production", "--vary", "flush=20ms", "-o", "json", "--", "-f", str(tmp_path / "mine.py"), "-t", "4s")
    done = subprocess.run(command(tmp_path / "out", *words), capture_output=True, text=True, timeout=240, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    (row,) = json.loads(done.stdout)["rows"]
    assert row["limit_per_s"] is None
    assert row["p50_ms"] >= 19


@pytest.mark.slow
def test_a_user_that_loads_another_cluster_fails_its_value(tmp_path):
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
def test_an_interrupt_leaves_no_process_and_keeps_the_limit(tmp_path):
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
