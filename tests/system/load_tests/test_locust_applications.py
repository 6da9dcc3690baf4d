"""The verdict from outside: real Locust processes against an application that misbehaves on order."""

import json
import re
import shlex
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import urlencode
from urllib.request import ProxyHandler, build_opener

import pytest
from dkv_harness.cli.bench import LOADTESTS
from dkv_harness.cluster import acts
from dkv_harness.cluster.verbs import partitions
from dkv_harness.results import recording

from tests.free_ports import free_pair
from tests.system.locust_command import AFTER, LOCUST, run, started
from tests.system.testbed import PATIENCE_S, Testbed
from tests.waiting import eventually

pytestmark = pytest.mark.slow


class Shop(ThreadingHTTPServer):
    """A path is an order: ``/hang`` and ``/fail`` do so while ``is_broken()``. ``/stall`` and ``/drip`` are streams."""

    request_queue_size = 128  # All users connect at once. One that finds the queue full waits for seconds.

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Order)
        self.asked, self.closing, self.is_broken = Counter[str](), threading.Event(), lambda: True
        self.refused_s: dict[str, list[float]] = {"/buy": [], "/pay": []}
        """When these paths were refused. While ``is_broken()``, the first is refused at once and the second waits."""
        self.address = f"127.0.0.1:{self.server_port}"


class Order(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.server.asked[path := self.path.partition("?")[0]] += 1
        if path == "/hang" and self.server.is_broken():
            self.server.closing.wait(4 * PATIENCE_S)
        if path in ("/buy", "/pay") and self.server.is_broken():
            self._refuse(waits=path == "/pay")
            return
        if path in ("/stall", "/drip"):
            self._stream(drips=path == "/drip")
            return
        with suppress(OSError):
            self.send_response_only(500 if path == "/fail" and self.server.is_broken() else 204)
            self.end_headers()

    def _refuse(self, *, waits: bool) -> None:
        while waits and self.server.is_broken() and not self.server.closing.wait(0.02):
            pass
        self.server.refused_s[self.path].append(time.time())
        with suppress(OSError):
            self.send_response_only(503)
            self.end_headers()

    def _stream(self, *, drips: bool) -> None:
        """Begin a long answer. Then send nothing more, or less than any read asks for."""
        with suppress(OSError):
            self.send_response_only(200)
            self.send_header("Content-Length", "1000000")
            self.end_headers()
            while not self.server.closing.wait(0.2):
                self.wfile.write(b"x" * drips)

    def do_POST(self) -> None:
        self.do_GET()


@pytest.fixture
def shop() -> Iterator[Shop]:
    with Shop() as server:
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        yield server
        server.closing.set()
        server.shutdown()


USERS = """
import gevent, os, urllib.request
from locust import FastHttpUser, HttpUser, User, constant, events
from locust.exception import RescheduleTask, StopUser

def user(name, kind, work):
    globals()[name] = type(kind)(name, (kind,), {"tasks": [work], "wait_time": constant(0.1), "__module__": __name__})

def give_up(exception, **_):
    if exception:
        raise RescheduleTask

def unreported(self):
    self.client.get("/ok", catch_response=True)
    with gevent.Timeout(0.1, False):
        self.client.get("/hang")
    gevent.sleep(3600)

def call_and_stop(self):
    with events.request.measure("rpc", "ping"):
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{self.host}/ok").close()
    raise StopUser

def in_a_greenlet(self):
    child = gevent.spawn(self.client.post, "/hang", name="child")
    try:
        child.join()
    finally:
        child.kill()

def measured(self):
    with events.request.measure("visit", "whole"):
        self.client.post("/hang", name="step")

def goodbye(self):
    with events.request.measure("visit", "goodbye"):
        self.client.get("/ok", name="logout")

def read_in_block(self, path):
    with self.client.get(path, name=type(self).__name__, stream=True, catch_response=True) as answer:
        list(answer.iter_content())

def read_afterwards(self, path):
    self.client.get(path, name=type(self).__name__, stream=True).content

def read_nothing(self, path):
    answer = self.client.get(path, name=type(self).__name__, stream=True)
    gevent.sleep(3600)

for prefix, kind in (("", HttpUser), ("Fast", FastHttpUser)):
    user(prefix + "InBlock", kind, lambda self: read_in_block(self, "/stall"))
    user(prefix + "Afterwards", kind, lambda self: read_afterwards(self, "/stall"))
    user(prefix + "Unread", kind, lambda self: read_nothing(self, "/stall"))
    user(prefix + "Fed", kind, lambda self: read_afterwards(self, "/drip"))

user("Measured", HttpUser, measured)
Measured.on_stop = goodbye
user("Parent", HttpUser, in_a_greenlet)
user("Browser", HttpUser, lambda self: self.client.get("/ok", name="look"))
user("Buyer", HttpUser, lambda self: self.client.post("/hang", params={"a": 1}))
user("FastBuyer", FastHttpUser, lambda self: self.client.post("/hang", name="buy"))
user("Failing", HttpUser, lambda self: self.client.get("/fail?k=" + self.environment.parsed_options.word))
user("Hook", HttpUser, lambda self: self.client.get("/ok", name="{api_token}/{db}".format(**vars(env.parsed_options))))
user("Unreported", HttpUser, unreported)
user("Sleeper", User, lambda self: gevent.sleep(3600))
user("Resting", User, lambda self: None)
user("Finisher", User, call_and_stop)
Resting.wait_time = constant(3600)
events.init.add_listener(lambda **_: events.request.add_listener(give_up))

@events.init_command_line_parser.add_listener
def add(parser):
    parser.add_argument("--word", default="", is_secret=True)
    parser.add_argument("--api-token", env_var="LOCUST_API_TOKEN", default="")
    parser.add_argument("--db-password", dest="db", default="")

import dkv_harness.load.dkv_users
from dkv_harness.load.events import course

course.OVERTIME_S_MAX = float(os.environ.get("OVERTIME_S", 60))
"""
LASTING_FAULT = "slow-disk n1 1ms"
WORKERS = pytest.mark.parametrize("workers", ["", "--processes 2"], ids=["one process", "workers"])


def locust(folder: Path, users: str, flags: str, until: str = "False", **environ: str) -> tuple[int, str]:
    (folder / "locustfile.py").write_text(USERS + AFTER % until)
    count = len(users.split())
    return run(
        folder, *LOCUST, *shlex.split(f"{users} --headless --only-summary -u {count} -r {count} {flags}"), **environ
    )


def with_event(one_node: Testbed, window_s: float, event: str = "heal") -> str:
    run_dir = str(one_node.run_dir.path)
    return shlex.join(["--dkv-run-dir", run_dir, "--dkv-events", event, "--dkv-event-time", str(window_s)])


@WORKERS
def test_a_load_test_without_a_cluster_counts_each_request_and_saves_no_secret(
    shop: Shop, tmp_path: Path, workers: str
) -> None:
    flags = f"-H http://ann:sesame@{shop.address} --word hunter2 --dkv-out out --dkv-require look.p50<60s {workers}"
    streams = " ".join(kind + how for kind in ("", "Fast") for how in ("InBlock", "Afterwards", "Unread", "Fed"))
    users = f"Browser Buyer FastBuyer Failing Unreported Sleeper Parent Measured Hook {streams}"
    (tmp_path / "locust.conf").write_text("db-password = from-the-file")
    until = "env.dkv.latencies.successes('look') > 50 + 30 * env.dkv.latencies.slowest_s()"
    code, out = locust(tmp_path, users, flags, until, LOCUST_API_TOKEN="from-a-variable")
    ours = out.partition("closed loop")[2].partition("verdict: FAILED")[0]
    names = "/hang?a=1 Afterwards FastAfterwards FastInBlock InBlock buy child step"
    hung = [(name, "1") for name in names.split()]
    assert (code, re.findall(r"^(\S+) +(\d+) +UNANSWERED", ours, re.M)) == (1, hung), out
    assert re.findall(r"^(whole|goodbye|logout) +1 ", ours, re.M) == ["goodbye", "logout"], out
    assert "requirement held: look.p50<60s" in ours
    by_locust = int(re.search(r"Aggregated +\d+ +(\d+)", out)[1])
    assert int(re.search(r"^/fail\?k=\*\*\* +(\d+)", ours, re.M)[1]) >= by_locust > 0
    assert set(shop.asked) == {"/ok", "/hang", "/fail", "/stall", "/drip"}
    kept = "".join(path.read_text() for path in (tmp_path / "out").rglob("*.*"))
    assert ("ann:***@" in kept, "\n***/*** " in ours) == (True, True), ours
    assert re.findall("sesame|hunter2|from-the-file|from-a-variable", kept + ours) == []


@WORKERS
def test_a_load_test_fails_if_the_application_keeps_hanging_or_failing_after_an_event(
    shop: Shop, one_node: Testbed, tmp_path: Path, workers: str
) -> None:
    before = len(acts.read(one_node.run_dir, 0))
    shop.is_broken = lambda: len(acts.read(one_node.run_dir, 0)) > before
    flags = f"-H http://{shop.address} {with_event(one_node, 2, LASTING_FAULT)} --dkv-require write-stall<1s {workers}"
    code, out = locust(tmp_path, "Browser Buyer Failing", flags, OVERTIME_S="0.5")
    assert (code, "MISSED: write-stall<1s (was " in out, "the failures did not end" in out) == (1, True, True), out


@WORKERS
def test_the_load_continues_after_the_last_event_until_the_failures_end(
    shop: Shop, one_node: Testbed, tmp_path: Path, workers: str
) -> None:
    def is_broken() -> bool:
        if "the load continues" in (tmp_path / "told").read_text():
            faults.append(partitions.current_faults(one_node.run_dir).flush_delays_s)
        return not faults and len(acts.read(one_node.run_dir, 0)) > before

    before, faults, shop.is_broken = len(acts.read(one_node.run_dir, 0)), [], is_broken
    (tmp_path / "locustfile.py").write_text(USERS)
    events = with_event(one_node, 1, LASTING_FAULT)
    flags = f"Failing --headless -H http://{shop.address} {events} --dkv-require 'max<60s' {workers}"
    with started(tmp_path, *LOCUST, *shlex.split(flags)) as process:
        code = process.wait(2 * PATIENCE_S)
    out = (tmp_path / "told").read_text()
    assert (code, "so the load continued for " in out, faults[:1]) == (0, True, [{"n1": 0.001}]), out


SCRIPTED = """
import gevent
import dkv_harness.load.dkv_users
from locust import FastHttpUser, constant, events

def track(count):
    for _ in range(count):
        events.request.fire(request_type="POST", name="counted", response_time=1, response_length=0)

class Tracker(FastHttpUser):
    wait_time = constant(0.1)
    tasks = [lambda self: self.client.post("/ok")]

class Buyer(FastHttpUser):
    wait_time = constant(0.1)
    tasks = [lambda self: self.client.post("/buy")]

    def on_start(self):
        track(100)

    def on_stop(self):
        gevent.sleep(0.01)
        track(300)

class Payer(FastHttpUser):
    wait_time = constant(0.1)
    tasks = [lambda self: self.client.post("/pay")]

@events.init.add_listener
def seed_later(**_):
    events.test_start.add_listener(lambda **_: track(500))
"""
"""Of the requests named "counted", exactly 100 fall into the measured time."""


@WORKERS
def test_measured_stall_and_recovery_agree_with_the_applications_own_record(
    shop: Shop, one_node: Testbed, tmp_path: Path, workers: str
) -> None:
    before = len(acts.read(one_node.run_dir, 0))
    refused_s = shop.refused_s["/buy"]
    shop.is_broken = lambda: len(refused_s) < 10 and len(acts.read(one_node.run_dir, 0)) > before
    (tmp_path / "locustfile.py").write_text(SCRIPTED)
    events = with_event(one_node, 1.5, f"at 2s {LASTING_FAULT}")
    terms = "/buy.stall<0.5s,events.failures<99,counted.rate>0"
    flags = f"--headless -u 3 -r 3 -H http://{shop.address} {events} --dkv-require {terms} --dkv-out out {workers}"
    code, out = run(tmp_path, *LOCUST, *shlex.split(flags))
    assert (code, "MISSED: /buy.stall<0.5s (was " in out) == (1, True), out
    assert "was not tested: the application sent this cluster no request" in out, out
    assert re.search(r"^/buy +10 +HTTP_503", out, re.M), out

    seconds = float(re.search(r"1 node, ([\d.]+) s", out)[1])
    assert float(re.search(r"counted.rate>0 \(was ([\d.]+)", out)[1]) * seconds == pytest.approx(100, abs=3), out
    row = recording.read(tmp_path / "out").events[1].cost
    outage_ms = (refused_s[-1] - refused_s[0]) * 1e3
    for figure_ms in (row.stalls_ms["/buy", "POST"], row.recovery_ms):
        assert figure_ms >= outage_ms, out


HOSTS = """
import os
import dkv_harness.load.dkv_users as dkv
from locust import FastHttpUser, HttpUser, events, run_single_user, task
from locust.exception import StopUser

SHOP = os.environ["SHOP"]

class Shopper(HttpUser):
    abstract = True

    @task
    def look(self):
        self.client.get(f"{SHOP if self.host == '' else ''}/{type(self).__name__}")
        raise StopUser

class ByInit(Shopper): pass
class ByTestStart(Shopper): pass
class Empty(Shopper): host = ""

class ByConstructor(Shopper):
    def __init__(self, environment):
        self.host = self.host or environment.host or SHOP
        super().__init__(environment)

class Hostless(FastHttpUser):
    @task
    def look(self):
        print("the node is", self.client.get("/status").json()["role"])
        raise StopUser

events.init.add_listener(lambda **_: setattr(ByInit, "host", SHOP))
events.test_start.add_listener(lambda **_: setattr(ByTestStart, "host", ByTestStart.host or SHOP))

if __name__ == "__main__":
    class Ours(dkv.KvUser):
        @task
        def write(self):
            self.set()
            raise StopUser

    for user in (ByInit, ByTestStart, Empty, ByConstructor, Hostless, Ours):
        run_single_user(user)
"""


@pytest.mark.parametrize(
    "command",
    [
        (*LOCUST, "--headless", "-u5", "-r5"),
        (*LOCUST, "--headless", "-u5", "-r5", "--processes=1"),
        (sys.executable, "locustfile.py"),
    ],
    ids=["locust", "worker", "single user"],
)
def test_only_a_user_without_a_host_of_its_own_gets_the_address_of_the_cluster(
    shop: Shop, one_node: Testbed, tmp_path: Path, command: tuple[str, ...]
) -> None:
    (tmp_path / "locustfile.py").write_text(HOSTS + AFTER % "not env.runner.user_count")
    code, out = run(tmp_path, *command, SHOP=f"http://{shop.address}", DKV_NODES=one_node.addresses[0])
    assert (code, "the node is leader" in out) == (0, True), out
    assert {*shop.asked} == {"/ByInit", "/ByTestStart", "/Empty", "/ByConstructor"}, out
    assert ("kv:set" in out) is ("locustfile.py" in command), out


READS_HOST = """
import os
import dkv_harness.load.dkv_users
from locust import FastHttpUser, events, task
from locust.exception import StopUser

def check(environment, **_):
    assert environment.host == "http://" + os.environ["DKV_NODES"]

class First(FastHttpUser):
    @task
    def look(self):
        check(self.environment)
        self.client.get("/status")
        raise StopUser

class NeverStarted(First): pass

events.init.add_listener(lambda environment, **_: environment.parsed_options.worker or check(environment))
for hook in (events.test_start, events.test_stopping, events.test_stop, events.quitting):
    hook.add_listener(check)
"""


@WORKERS
def test_a_locustfile_can_read_the_cluster_address_from_locusts_host_setting(
    one_node: Testbed, tmp_path: Path, workers: str
) -> None:
    (tmp_path / "locustfile.py").write_text(READS_HOST + AFTER % "not env.runner.user_count")
    code, out = run(tmp_path, *LOCUST, "--headless", *workers.split(), DKV_NODES=one_node.addresses[0])
    assert (code, out.count("dkv: targeting 1 node"), "AssertionError" in out) == (0, 1, False), out


def test_the_reset_stats_flag_resets_statistics_only_while_the_ramp_adds_users(shop: Shop, tmp_path: Path) -> None:
    (tmp_path / "locustfile.py").write_text(USERS)
    flags = f"Failing --headless --only-summary -H http://{shop.address} --reset-stats --dkv-ramp 1ms:3,3s:3,2s:0"
    code, out = run(tmp_path, *LOCUST, *flags.split(), "--processes", "1")
    rise, _, later = out.partition("(3 total users)")
    assert (code, "Resetting stats" in rise, "Resetting stats" in later) == (1, True, False), out


@pytest.mark.parametrize(("user", "told"), [("Sleeper", r"was [\d.]+s"), ("Resting", "nothing to measure")])
def test_a_non_http_user_counts_as_stalled_only_while_it_is_inside_a_task(
    shop: Shop, one_node: Testbed, tmp_path: Path, user: str, told: str
) -> None:
    flags = f"-H {shop.address} {with_event(one_node, 0.5)} --dkv-require failures=0,stall<1s"
    _, out = locust(tmp_path, f"Finisher {user}", flags)
    assert re.search(rf"requirement held: failures=0.*requirement MISSED: stall<1s \({told} in", out, re.S), out


def test_a_load_test_fails_with_an_explanation_if_all_users_stop_before_the_first_event(
    shop: Shop, one_node: Testbed, tmp_path: Path
) -> None:
    code, out = locust(tmp_path, "Finisher", f"-H {shop.address} {with_event(one_node, 1)} --dkv-require stall<1s")
    assert (code, re.findall(r".*MISSED: [^:\n]*", out)) == (1, ["load MISSED: all users had stopped before event 1"])
    assert shop.asked == {"/ok": 1}


def test_a_web_ui_test_passes_despite_a_manual_kill_and_lists_the_kill_as_an_event(
    one_node: Testbed, tmp_path: Path
) -> None:
    def ask(path: str, **form: object) -> str:
        url, data = f"http://127.0.0.1:{port}{path}", urlencode(form).encode() or None
        with suppress(OSError), build_opener(ProxyHandler({})).open(url, data, PATIENCE_S) as reply:
            return reply.read().decode()
        return ""

    def total(field: str) -> int:
        return json.loads(ask("/stats/requests"))["stats"][-1][field]

    port, _ = free_pair()
    (tmp_path / "private").write_text("sesame")
    flags = f"--web-host 127.0.0.1 --web-port {port} --dkv-timeout 60"
    with started(tmp_path, *LOCUST, "-f", str(LOADTESTS), *flags.split(), DKV_RUN_DIR=str(one_node.run_dir.path)):
        eventually(lambda: ask("/"))
        assert re.findall(r'"dkv_(\w+)": ', ask("/"))[:3] == ["events", "rate", "require"]
        refusal = ask("/swarm", user_count=1, spawn_rate=1, dkv_events="@private")
        assert ("only on the command line" in refusal, "sesame" in refusal + ask("/dkv/section")) == (True, False)
        ask("/swarm", user_count=1, spawn_rate=1)
        eventually(lambda: total("num_requests") > 50)
        one_node.cluster.kill("n1", signal.SIGKILL)
        eventually(lambda: total("num_failures"))
        one_node.cluster.start("n1")
        succeeded = total("num_requests") - total("num_failures")
        eventually(lambda: total("num_requests") - total("num_failures") > succeeded + 100)
        ask("/stop", now=1)
        section = ask("/dkv/section")
    assert all(words in section for words in ("PASSED", "kill n1, by hand", "start n1, by hand")), section[:2000]


def test_a_chaos_run_masks_secrets_in_the_saved_node_command_and_a_replay_asks_for_them(tmp_path: Path) -> None:
    chaos = (sys.executable, "-m", "dkv_harness", "chaos", "--network", "hook")
    command = f"env URL=http://ann:sesame@shop MY_TOKEN=hunter2 {shlex.quote(sys.executable)} -m dkv serve"
    flags = "--nodes 1 --time 3 --rate 20 --faults none --out out --node-command"
    _, out = run(tmp_path, *chaos, *flags.split(), command)
    assert "MY_TOKEN=***" in (tmp_path / "out" / "report.txt").read_text()
    kept = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    assert re.findall(b"sesame|hunter2", kept + out.encode()) == []
    code, out = run(tmp_path, *chaos, "--replay", "out")
    assert (code, "masked secret; pass it again" in out) == (64, True), out
