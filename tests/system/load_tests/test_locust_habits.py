"""Locust as its users drive it, against one real node: by a script, by its page, by files and variables, at a rate."""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlencode
from urllib.request import ProxyHandler, build_opener

import pytest
from dkv_harness.cli.bench import LOADTESTS
from dkv_harness.cluster.access import observe
from dkv_harness.cluster.verbs import partitions
from dkv_harness.faults.injectors import network_kernel, relay
from dkv_harness.results import recording

from dkv.client import Client
from tests.free_ports import free_pair
from tests.system.locust_command import AFTER, LOCUST, clean, run
from tests.system.testbed import PATIENCE_S, Testbed
from tests.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def node(one_node: Testbed) -> str:
    return one_node.addresses[0]


def until(folder: Path, condition: str) -> str:
    (folder / "until.py").write_text(AFTER % condition)
    return f"{LOADTESTS},until.py"


SCRIPT = """
import sys
import gevent
from locust import task
from locust.env import Environment
from dkv_harness.load.dkv_users import KvUser, MixedUser

class Own(KvUser):
    def on_start(self):
        self._pool = ["own"]  # A usual name in locustfiles, which KvUser must leave to them.

    def context(self):
        return {"who": self._pool[0]}

    @task
    def both(self):
        self.set()
        assert self.client.get("/status").json()["role"] == "leader"

def hear(name, response, context, url, start_time, exception, **_):
    seen.add((name, context.get("who"), exception, response.headers["X-DKV-Node"], "role" in response.json()))

seen = set()
environment = Environment(user_classes=[MixedUser, Own], host=sys.argv[1])
environment.events.request.add_listener(hear)
environment.create_local_runner().start(5, spawn_rate=5)
while len({each[:2] for each in seen}) < 5:
    gevent.sleep(0.05)
environment.runner.quit()
print(*sorted(map(str, seen)), sep="\\n")
assert environment.dkv.latencies.successes() == environment.stats.total.num_requests
"""


def test_a_python_script_can_run_both_dkv_users_and_its_own_users(node: str, tmp_path: Path) -> None:
    code, out = run(tmp_path, sys.executable, "-c", SCRIPT, f"http://{node}")
    assert code == 0, out
    assert "('kv:get', None, None, 'n1', False)" in out
    assert "('kv:set', 'own', None, 'n1', False)" in out
    assert "('/status', 'own', None, 'n1', True)" in out


def test_a_load_test_can_be_configured_by_files_and_environment_variables(node: str, tmp_path: Path) -> None:
    files = until(tmp_path, "env.stats.get('kv:txn', 'POST').num_requests")
    settings = "headless = true\nonly-summary = true\nreset-stats = true\nusers = 2\nspawn-rate = 1\ndkv-timeout = 60"
    (tmp_path / "locust.conf").write_text(f"locustfile = {files}\n{settings}\n")
    code, out = run(tmp_path, *LOCUST, DKV_NODES=node, LOCUST_USER_CLASSES="WideUser")
    assert code == 0, out
    assert out.startswith(f"dkv: targeting 1 node of DKV_NODES: {node}\n")
    assert "Resetting stats" in out
    ours = sum(map(int, re.findall(r"^kv:\w+ +(\d+)", out, re.MULTILINE)))
    assert ours == int(re.search(r"Aggregated +(\d+)", out)[1]) > 0


def test_the_web_ui_starts_without_a_host_and_can_run_watch_users_chosen_in_the_form(node: str, tmp_path: Path) -> None:
    port, _ = free_pair()

    def ask(path: str, **form: object) -> str:
        data = urlencode(form).encode() if form else None
        with build_opener(ProxyHandler({})).open(f"http://127.0.0.1:{port}{path}", data, PATIENCE_S) as reply:
            return reply.read().decode()

    def wait(is_so: Callable[[str], object]) -> None:
        deadline_s = time.monotonic() + PATIENCE_S
        while page.poll() is None and time.monotonic() < deadline_s:
            with suppress(OSError):
                if is_so(ask("/stats/requests")):
                    return
            time.sleep(0.1)
        pytest.fail("the page did not come to it")

    command = [*LOCUST, "-f", str(LOADTESTS), "--class-picker", "--web-host", "127.0.0.1", "--web-port", str(port)]
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(command, cwd=tmp_path, env=clean(), text=True, **pipes) as page:
        try:
            wait(bool)
            host = f"http://localhost:{node.rpartition(':')[2]}"
            form = {"user_count": 2, "spawn_rate": 2, "host": host, "user_classes": "WatchUser"}
            assert "needs a number" in ask("/swarm", **form, dkv_keys="many")
            ask("/swarm", **form, dkv_events="kill leeder")
            wait(lambda _: "kill leeder" in ask("/dkv/section"))
            ask("/swarm", **form, dkv_rate=50, dkv_require="", dkv_events="")
            wait(lambda told: "kv:event" in told)
            wait(lambda _: " leads: " in ask("/stats/report?download=1"))
            ask("/stop", now=1)
        finally:
            page.terminate()
        out, _ = page.communicate(timeout=PATIENCE_S)
    assert "Traceback" not in out, out
    assert len(re.findall(r"^dkv: 1 node, .* open loop, 50 per second", out, re.MULTILINE)) == 1, out


SILENT = """
import sys
from argparse import Namespace
import gevent, gevent.event, gevent.pywsgi
from locust import task
from locust.env import Environment
from dkv_harness.load.pacing import pacer
from dkv_harness.load.dkv_users import KvUser

pacer.USERS_MAX, held, opened, told = 20, [], gevent.event.Event(), []

def node(environ, respond):
    if environ["REQUEST_METHOD"] == "POST":
        held.append(environ)
        opened.wait()
    respond("200 OK", [])
    return [b"{}"]

class Own(KvUser):
    tasks = [KvUser.set if sys.argv[1] == "ours" else lambda user: user.client.post("/")]

server = gevent.pywsgi.WSGIServer(("127.0.0.1", 0), node, log=None)
server.start()
options = Namespace(dkv_rate=100, dkv_timeout=60, headless=True)
environment = Environment(user_classes=[Own], host=f"127.0.0.1:{server.server_port}", parsed_options=options)
environment.events.request.add_listener(lambda response_time, **_: told.append(response_time))
environment.create_local_runner().start(1, spawn_rate=1)
while len(held) < 20:
    gevent.sleep(0.01)
gevent.sleep(0.5)
print("in flight", len(held))
opened.set()
while len(told) < 60:
    gevent.sleep(0.01)
environment.runner.quit()
print("slow", sum(took_ms > 200 for took_ms in told) >= 45, "queued", environment.dkv.window.counts["queued"] > 0)
"""
"""A node answers nothing until 20 users wait and half a second more has passed, in which 50 requests become due."""


@pytest.mark.parametrize("client", ["ours", "self.client"])
def test_requests_are_sent_at_the_target_rate_even_if_the_server_never_answers(client: str, tmp_path: Path) -> None:
    code, out = run(tmp_path, sys.executable, "-c", SILENT, client)
    assert (code, out.splitlines()[1:]) == (0, ["in flight 20", "slow True queued True"]), out


INVITING = """
from argparse import Namespace
import gevent, gevent.pywsgi
from locust.env import Environment
from dkv_harness.load.dkv_users import KvUser

asked = []

def node(environ, respond):
    invites = environ["SERVER_PORT"] == str(servers[0].server_port)
    if environ["REQUEST_METHOD"] == "POST":
        asked.append(invites)
    respond("200 OK", [("X-DKV-Read-Here", "1")] * invites)
    return [b"{}"]

class Own(KvUser):
    tasks = [KvUser.get]

servers = [gevent.pywsgi.WSGIServer(("127.0.0.1", 0), node, log=None) for _ in range(3)]
for server in servers:
    server.start()
host = ",".join(f"127.0.0.1:{server.server_port}" for server in servers)
for reads in ("auto", "spread"):
    asked.clear()
    options = Namespace(dkv_reads=reads, dkv_think_time=0, dkv_timeout=60, headless=True)
    runner = Environment(user_classes=[Own], host=host, parsed_options=options).create_local_runner()
    runner.start(1, spawn_rate=1)
    while len(asked) < 30:
        gevent.sleep(0.01)
    runner.quit()
    print("mostly at the inviter:", sum(asked) > 0.7 * len(asked))
"""


def test_http_users_read_from_the_node_that_asks_for_reads_unless_told_to_spread_them(tmp_path: Path) -> None:
    _, out = run(tmp_path, sys.executable, "-c", INVITING)
    assert re.findall(r"inviter: (\w+)", out) == ["True", "False"], out


def test_a_load_test_with_workers_on_a_temporary_cluster_fails_if_a_requirement_is_missed(tmp_path: Path) -> None:
    files = until(tmp_path, "len(env.dkv.timeline.users) > 3 and env.dkv.latencies.successes('kv:scan')")
    flags = "--headless --only-summary --processes 2 --dkv-nodes 1 --dkv-rate 100 --dkv-workload e --dkv-keys 50"
    more = "--dkv-timeout 60 --dkv-require failures=0,scan.p50<1us --dkv-out out"
    code, out = run(tmp_path, *LOCUST, "-f", files, *flags.split(), *more.split())
    assert code == 1, out
    assert "requirement held: failures=0 (was 0)\n" in out
    assert "\nrequirement MISSED: scan.p50<1us (was " in out
    assert not Path(re.match(r"dkv: targeting 1 node of a temporary cluster in (\S+):", out)[1]).exists()
    seconds = float(re.search(r"1 node, ([\d.]+) s", out)[1])
    assert sum(map(int, re.findall(r"^kv:\w+ +(\d+)", out, re.MULTILINE))) < 1.5 * 100 * seconds, "each sent it all"
    kept = recording.read(tmp_path / "out")
    assert {(sample.cell.operation, sample.cell.offered_per_s) for sample in kept.samples} == {("ycsb-e", 100)}
    assert all(words in (tmp_path / "out" / "report.html").read_text() for words in ("n1 leads", "Memory, MiB"))


def test_a_search_for_the_maximum_throughput_ends_by_itself_and_saves_plots(node: str, tmp_path: Path) -> None:
    flags = "--headless --only-summary --dkv-find-limit --dkv-rate 1 --dkv-step-time 2 --dkv-require max<1us"
    more = "--dkv-workload c --dkv-keys 600 --dkv-value-size 7"
    code, out = run(tmp_path, *LOCUST, "-f", str(LOADTESTS), "-H", node, *flags.split(), *more.split())
    assert (code, "limit: no rate held, not even 1 per second" in out) == (1, True), out
    (kept,) = (tmp_path / "runs").iterdir()
    assert "Latency by offered load" in (kept / "plots" / "latency-over-rate.svg").read_text()
    assert json.loads((kept / "manifest.json").read_text())["held"] is False
    assert "reads: auto" in (kept / "summary.md").read_text()
    with Client([node], PATIENCE_S) as client:
        assert client.get("load:00000599") == "vvvvvvv"


def test_a_test_ends_when_its_rate_ramp_ends(node: str, tmp_path: Path) -> None:
    flags = "--headless --only-summary --dkv-rate 1s:40"
    _, out = run(tmp_path, *LOCUST, "-f", str(LOADTESTS), "-H", node, *flags.split(), "--dkv-timeout", "60")
    assert "per second offered on average" in out, out


LATE = """
import time
from locust import events

@events.init.add_listener
def slowly(environment, **_):
    while environment.parsed_options.worker and not environment.runner.user_count:
        time.sleep(0.01)
"""
"""A first locustfile, by which a worker has its users before dkv's own ``init``, as when it joins a running test."""


def test_a_worker_sends_its_share_of_the_load_even_if_users_spawn_before_it_is_initialised(
    node: str, tmp_path: Path
) -> None:
    (tmp_path / "late.py").write_text(LATE)
    files = "late.py," + until(tmp_path, "env.dkv.latencies.successes() > 5")
    flags = "--headless --only-summary --processes 1 -u 2 -r 2 --dkv-rate 20 --dkv-timeout 60"
    _, out = run(tmp_path, *LOCUST, "-f", files, "-H", node, *flags.split())
    assert "open loop, 20 per second offered" in out, out


def test_a_read_modify_write_is_counted_as_one_operation(node: str, tmp_path: Path) -> None:
    files = until(tmp_path, "env.dkv.latencies.successes('kv:rmw') > 2")
    flags = "--headless --only-summary --dkv-workload f --dkv-keys 5 --dkv-timeout 60"
    code, out = run(tmp_path, *LOCUST, "-f", files, "-H", node, *flags.split())
    assert (code, set(re.findall(r"kv:\w+", out)) - {"kv:get"}) == (0, {"kv:rmw"}), out
    with Client([node], PATIENCE_S) as client:
        assert client.get("load:00000004") == "v" * 1_000


def test_events_with_workers_produce_a_table_and_leave_no_fault_behind(
    one_node: Testbed, node: str, tmp_path: Path
) -> None:
    flags = "--headless --only-summary --processes 2 --dkv-rate 40 --dkv-timeout 60 --dkv-out out --dkv-require"
    more = ("1.write-stall<300ms", "--dkv-events", "at 1s slow-disk leader 300ms")
    command = (*LOCUST, "-f", str(LOADTESTS), "WriteHeavyUser", *flags.split(), *more, "--dkv-event-time", "2")
    code, out = run(tmp_path, *command, "--dkv-run-dir", str(one_node.run_dir.path))
    assert partitions.current_faults(one_node.run_dir).sentences() == []
    refused = run(tmp_path, *LOCUST, "-f", str(LOADTESTS), "--headless", *more[1:], "-H", node)
    with Client([node], PATIENCE_S) as client:
        keys = client.count("load:")
    assert (code, "requirement MISSED: 1.write-stall<300ms (was " in out) == (1, True), out
    assert "recorded clients: linearizable, and none of " in out, out
    assert (out.count("preloading 10,000 records"), keys > 9_000) == (1, True), out
    assert out.index("\nplots: ") < out.index("\n1  slow-disk") < out.index("\nverdict: "), out
    _, slowed = (row.cost for row in recording.read(tmp_path / "out").events)
    assert (slowed.command, slowed.stall_ms >= 300) == ("slow-disk leader 300ms", True), out
    assert (refused[0], "the testbed does not run the nodes" in refused[1]) == (1, True), refused


@pytest.mark.skipif(shutil.which("etcd") is None, reason="etcd is not installed")
@pytest.mark.root
def test_a_load_test_event_slows_the_links_of_an_etcd_cluster(tmp_path: Path) -> None:
    if reason := network_kernel.obstacle() or relay.obstacle():
        pytest.skip(reason)
    flags = "--headless --only-summary --dkv-system etcd --dkv-rate 20 --dkv-timeout 60 --dkv-event-time 1"
    more = ("--dkv-out", "out", "--dkv-keys", "100", "--dkv-events", "slow all 100ms; heal; add")
    code, out = run(tmp_path, *LOCUST, "-f", str(LOADTESTS), "WriteHeavyUser", *flags.split(), *more)
    assert (code, "event 3, add, is left out: the adapter of etcd" in out) == (0, True), out
    slowed = recording.read(tmp_path / "out").events[1]
    assert (slowed.events.has_kernel_network, slowed.cost.stall_ms >= 200) == (True, True), out


FORGETFUL = """
from dkv.kv.rows import Rows
from tests.zoo import node

put = Rows.put
Rows.put = lambda self, key, *rest: put(self, key.replace("load-check-", "lost-"), *rest)
node.main()
"""
"""A node that acknowledges every write, and loses those of the recorded clients."""


@pytest.mark.plain
def test_a_run_that_lost_a_write_fails_although_no_request_failed(tmp_path: Path) -> None:
    (tmp_path / "forgetful.py").write_text(FORGETFUL)
    command = shlex.join([sys.executable, str(tmp_path / "forgetful.py"), "serve"])
    testbed = Testbed(tmp_path / "run", command, {"PYTHONPATH": str(Path(__file__).parents[3])})
    flags = "--headless --only-summary --dkv-rate 20 --dkv-timeout 60 --dkv-event-time 1 --dkv-require failures=0"
    more = ("--dkv-events", "at 2s heal", "--dkv-run-dir", str(testbed.run_dir.path))
    try:
        testbed.up(1)
        code, out = run(tmp_path, *LOCUST, "-f", str(LOADTESTS), *flags.split(), *more)
    finally:
        testbed.down()
    assert (code, "recorded clients MISSED linearizability (invalid)" in out) == (1, True), out
    assert "requirement held: failures=0" in out, out
    (kept,) = tmp_path.glob("runs/*/recorded-clients")
    assert "load-check-" in (kept / "report.html").read_text()
    assert run(tmp_path, sys.executable, "-m", "dkv_harness", "check", str(kept))[0] == 1


COUNTED = """
import itertools
import gevent
from locust import task
from dkv_harness.load.dkv_users import KvUser

numbers = itertools.count()

class Counted(KvUser):
    @task
    def set_while_some_are_left(self):
        self.set() if next(numbers) < 350 else gevent.sleep(3600)
"""
"""A locustfile that makes exactly 350 requests, so that none is under way when the test ends."""


def test_a_manual_pause_is_listed_as_an_event_with_the_measured_stall(
    one_node: Testbed, node: str, tmp_path: Path
) -> None:
    def served() -> int:
        with build_opener(ProxyHandler({})).open(f"http://{node}/metrics", timeout=PATIENCE_S) as reply:
            counts = re.findall(r'^dkv_http_requests_total\{.*route="/"[,}].* (\S+)$', reply.read().decode(), re.M)
        return round(sum(map(float, counts)))

    def wait_for(count: int) -> None:
        eventually(lambda: served() >= count)

    flags = "--headless --only-summary --dkv-rate 50 --dkv-timeout 60 --dkv-out out --dkv-require stall<1s"
    (tmp_path / "counted.py").write_text(COUNTED + AFTER % "env.dkv.latencies.successes() >= 350")
    command = (*LOCUST, "-f", "counted.py", *flags.split(), "--dkv-run-dir", str(one_node.run_dir.path))
    before, pid = served(), observe.survey(one_node.run_dir).members[0].pid
    with subprocess.Popen(command, cwd=tmp_path, env=clean(), stdout=subprocess.PIPE, text=True) as locust:
        try:
            wait_for(before + 125)
            began_s = time.monotonic()
            os.kill(pid, signal.SIGSTOP)
            time.sleep(2)
            os.kill(pid, signal.SIGCONT)
            wait_for(before + 350)
            at_most_ms = (time.monotonic() - began_s) * 1e3
            out = locust.communicate(timeout=PATIENCE_S)[0]
        finally:
            locust.kill()
    counted = served() - before
    rows = [row.cost for row in recording.read(tmp_path / "out").events]
    assert "pause n1, by hand" in [row.command for row in rows], out
    assert "requirement MISSED: stall<1s (was " in out, out
    at_least_ms = 1_000 if any(row.held for row in rows) else 1_900
    assert at_least_ms <= max(row.stall_ms or 0 for row in rows) <= at_most_ms, "a request is due every 20 ms"
    assert int(re.search(r"^kv:set +(\d+)", out, re.M)[1]) == counted == 350, out


BUSY_USER = """
from locust import task
from dkv_harness.load.dkv_users import KvUser

class SendsOnce(KvUser):
    has_sent = False

    @task
    def once(self):
        if not self.has_sent:
            self.has_sent = True
            self.set()
"""


def test_a_user_that_stops_sending_requests_does_not_block_other_users_at_a_fixed_rate(
    node: str, tmp_path: Path
) -> None:
    (tmp_path / "locustfile.py").write_text(BUSY_USER + AFTER % "env.stats.total.num_requests >= 3")
    _, told = run(tmp_path, *LOCUST, "-H", node, "--headless", "-u", "3", "-r", "3", "--dkv-rate", "5")
    assert "verdict: " in told
