"""The light generator against real nodes, beside Locust's users."""

import json
import re
import signal
from urllib.request import ProxyHandler, build_opener

import pytest
from dkv_harness.cluster.access import traffic
from dkv_harness.measure.locust_words import USERS_FILE
from dkv_harness.results import recording
from dkv_harness.results.load_record import LoadGenerator

from dkv.runtime import linux
from tests.free_ports import free_pair
from tests.system.locust_command import LOCUST, run, started
from tests.system.testbed import PATIENCE_S
from tests.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not linux.has_timers(), reason="The light generator needs Linux.")]

FLAG_OF = {LoadGenerator.LIGHT: "--dkv-generator=auto", LoadGenerator.USERS: "--dkv-generator=users"}
MIX = {"kv:get": 0.619, "kv:set": 0.319, "kv:delete": 0.061}
CODES_OF_FAULTS = {"UNREACHABLE", "UNKNOWN_OUTCOME", "TIMEOUT", "NO_LEADER", "NOT_LEADER", "NOT_READY", "NO_QUORUM"}


def load(testbed, folder, generator, *words):
    """Run a kept test, and return its result, Locust's own statistics and its output."""
    out = folder / generator.name
    words = (*words, FLAG_OF[generator], "--dkv-keys=200", f"--dkv-out={out}", f"--json-file={out}-locust")
    _, told = run(folder, *LOCUST, "-f", str(USERS_FILE), "--headless", *words, DKV_RUN_DIR=str(testbed.run_dir.path))
    assert (out / recording.RESULT).exists(), told
    (result,) = recording.read(out).results
    assert result.load.observed.generator is generator, told
    return result, json.loads(out.with_name(f"{out.name}-locust.json").read_text()), told


def get(url, posted=None):
    with build_opener(ProxyHandler({})).open(url, posted, PATIENCE_S) as reply:
        return reply.read()


def workers(count):
    port, _ = free_pair()
    return [f"--processes={count}", f"--master-bind-port={port}", f"--master-port={port}"] if count else []


@pytest.mark.parametrize("up", [(), ("--production", "--groups", "3")], ids=["plain", "production with groups"])
def test_both_generators_send_the_same_load_through_a_kill_a_pause_and_a_join(testbed, tmp_path, up):
    testbed.verb("up", "3", "-d", *up)
    events = "--dkv-events=kill leader; start all; pause leader; resume all; add"
    words = ("--dkv-client=raw", "--dkv-rate=150", "--dkv-timeout=0.7", "--dkv-event-time=1.5", events)
    for generator in LoadGenerator:
        result, of_locust, told = load(testbed, tmp_path, generator, *words, "--dkv-require=failures<100%")
        ended = {name: requests.succeeded + requests.failed for name, requests in result.names.items()}
        assert {name: count / sum(ended.values()) for name, count in ended.items()} == pytest.approx(MIX, abs=0.06)
        assert {row["name"]: row["num_requests"] for row in of_locust} == ended
        assert sum(row["num_failures"] for row in of_locust) == result.all.failed
        is_starved = "were sent, because of the machine" in told
        assert is_starved or result.load.observed.rate_per_s == pytest.approx(150, rel=0.1), told
        codes = [set(event.failures) for event in result.events]
        assert codes[0] & {"UNREACHABLE", "UNKNOWN_OUTCOME"}, told
        assert "TIMEOUT" in codes[2], told
        assert set().union(*codes) <= CODES_OF_FAULTS | {"UNAVAILABLE", "LEADERSHIP_LOST"}, told
        assert result.events[-1].rate_per_s > 0, told


@pytest.mark.parametrize("count", [0, 2], ids=["alone", "with workers"])
def test_the_counts_are_those_of_the_node_and_the_test_ends_after_its_requests(one_node, tmp_path, count):
    def served():
        metrics = get(f"http://{one_node.addresses[0]}/metrics")
        return traffic.served_in(b"\n".join(line for line in metrics.splitlines() if b'route="/"' in line)) or 0

    before = served()
    words = (f"--host=http://{one_node.addresses[0]}", "--dkv-rate=400", "--dkv-requests=501", *workers(count))
    code, told = run(tmp_path, *LOCUST, "-f", str(USERS_FILE), "--headless", *words, "--dkv-out=run", "--json-file=all")
    assert code == 0, told
    (result,) = recording.read(tmp_path / "run").results
    assert "load generator: light" in (tmp_path / "run" / "summary.md").read_text()
    assert sum(row["num_requests"] for row in json.loads((tmp_path / "all.json").read_text())) == 501
    assert result.all.succeeded == served() - before == 501
    assert result.load.observed.ending == "number of requests"


def test_a_rate_in_stages_has_a_row_for_each(one_node, tmp_path):
    result, _, told = load(one_node, tmp_path, LoadGenerator.LIGHT, "--dkv-rate=1s:200,1s:200")
    assert [(stage.number, stage.from_per_s, stage.to_per_s) for stage in result.stages] == [(1, 0, 200), (2, 200, 200)]
    assert sum(stage.requests.succeeded for stage in result.stages) == sum(result.all.answers_us.values())
    assert re.search(r"^1 .* 0 to 200 .*\n2 .* 200 ", told, re.MULTILINE), told
    assert "Stages of the rate" in (tmp_path / "LIGHT" / "report.html").read_text()


def test_a_listener_of_requests_hears_each_one(one_node, tmp_path):
    listener = "from locust import events\nevents.request.add_listener(lambda name, **_: print('HEARD', name))\n"
    (tmp_path / "listener.py").write_text(listener)
    words = ("-f", f"{USERS_FILE},listener.py", "--headless", "--dkv-rate=200", "--dkv-requests=50", "--dkv-out=run")
    code, told = run(tmp_path, *LOCUST, *words, "--dkv-keys=200", DKV_RUN_DIR=str(one_node.run_dir.path))
    assert (code, told.count("HEARD kv:")) == (0, 50), told
    assert "listener" in recording.read(tmp_path / "run").results[0].load.observed.why_not_light


@pytest.mark.real_starts
def test_ctrl_c_ends_a_test_without_a_failure(one_node, tmp_path):
    words = ("-f", str(USERS_FILE), "--headless", "--dkv-rate=1000", "--dkv-keys=200")
    with started(tmp_path, *LOCUST, *words, DKV_RUN_DIR=str(one_node.run_dir.path)) as process:
        eventually(lambda: re.search(r"kv:get +\d{3}", (tmp_path / "told").read_text()))
        process.send_signal(signal.SIGINT)
        process.wait(PATIENCE_S)
    told = (tmp_path / "told").read_text()
    assert "load generator: light" in told
    assert "no failures" in told
    assert "unanswered" not in told


def test_the_page_and_both_reports_give_the_answer_of_a_search(one_node, tmp_path):
    port, _ = free_pair()
    words = ("-f", str(USERS_FILE), "--autostart", f"--web-port={port}", "--dkv-keys=200", "--dkv-out=run")
    search = ("--dkv-find-limit", "--dkv-rate=100", "--dkv-step-time=0.3", "--dkv-require=p50<1us")
    with started(tmp_path, *LOCUST, *words, *search, DKV_RUN_DIR=str(one_node.run_dir.path)):
        eventually(lambda: "verdict: " in (tmp_path / "told").read_text())
        pages = [get(f"http://127.0.0.1:{port}/{path}").decode() for path in ("dkv/section", "stats/report")]
        assert json.loads(get(f"http://127.0.0.1:{port}/stats/requests"))["current_rps"] == 0
    assert all(f"The run is kept in {tmp_path / 'run'}." in page for page in pages)
    for page in (*pages, (tmp_path / "run" / "report.html").read_text()):
        text = re.sub("</?b>", "", page)
        assert re.search(r"Search for the limit: no rate held, not even \d+ per second\*?\. Limited by the req", text)
        assert "Steps of the search" in text


def test_the_page_gives_the_result_of_the_whole_test_and_mentions_a_reset(one_node, tmp_path):
    port, _ = free_pair()
    words = ("-f", str(USERS_FILE), "--autostart", f"--web-port={port}", "--dkv-keys=200", "--dkv-rate=100")
    url = f"http://127.0.0.1:{port}"

    def wait_for_requests():
        eventually(lambda: json.loads(get(f"{url}/stats/requests"))["stats"][-1]["num_requests"] > 50)

    with started(tmp_path, *LOCUST, *words, "--dkv-out=run", DKV_RUN_DIR=str(one_node.run_dir.path)):
        eventually(lambda: "All users spawned" in (tmp_path / "told").read_text())
        wait_for_requests()
        get(f"{url}/stats/reset", b"")
        wait_for_requests()
        get(f"{url}/stop", b"")
        section = re.sub("</?b>", "", get(f"{url}/dkv/section").decode())
    said = re.search(
        r"Locust on 1 node .*? succeeded, p50 .*? p99 .*? failed\. The statistics were reset .*? out", section
    )
    assert said[0] in (tmp_path / "run" / "report.html").read_text()
