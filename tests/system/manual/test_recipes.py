"""Each recipe of the manual runs as it is printed, and its own assertions hold. Each also survives ordinary life."""

import json
import os
import queue
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import psutil
import pytest

from dkv.client import Client
from tests.system.processes import PATIENCE_S, Process
from tests.waiting import eventually

pytestmark = pytest.mark.slow

OPENING, *RECIPES = (Path(__file__).parents[3] / "dkv" / "docs" / "recipes.md").read_text().split("\n## ")
WEB_SERVER = RECIPES.pop(next(at for at, recipe in enumerate(RECIPES) if recipe.startswith("Flags in a web")))
CODE = re.compile(r"^```(\w+)\n(.*?)^```", re.MULTILINE | re.DOTALL)


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    with closing(Process(tmp_path_factory.mktemp("node"), "n1")) as node:
        yield node.wait_ready().ready["rest"]


@pytest.mark.parametrize("recipe", RECIPES, ids=lambda recipe: recipe.partition("\n")[0])
def test_each_recipe_of_the_manual_runs_and_its_assertions_hold(address, recipe):
    [(language, code)] = CODE.findall(recipe)
    assert re.search(r"\b(assert|test) ", code), "a recipe shows its result"
    if language == "python":
        command = [sys.executable, "-c", CODE.search(OPENING)[2].replace("127.0.0.1:30001", address) + code]
    else:
        command = ["sh", "-ec", f'dkv() {{ "$PYTHON" -m dkv "$@"; }}\n{code}wait']
    environment = {**os.environ, "DKV_NODES": address, "PYTHON": sys.executable}
    subprocess.run(command, env=environment, check=True, timeout=2 * PATIENCE_S)


@contextmanager
def printed(title, address):
    """The names that a recipe defines before it shows its result."""
    code = CODE.search(next(recipe for recipe in RECIPES if recipe.startswith(title)))[2]
    names = {}
    exec(CODE.search(OPENING)[2].replace("127.0.0.1:30001", address) + code.rpartition("\n\n\n")[0], names)
    with names["client"] as client:
        yield client, names


@contextmanager
def running(function, *arguments, **options):
    stop = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        ended = pool.submit(function, *arguments, stop, **options)
        try:
            yield
        finally:
            stop.set()
        ended.result(PATIENCE_S)


def test_the_rate_limit_recipe_keeps_working_after_a_refund_for_an_expired_window(address):
    with printed("A rate limit", address) as (client, names):
        assert names["admits"]("bob", window_s=0.1)
        client.wait("calls/bob", "gone", timeout=PATIENCE_S)
        names["take_back"]("bob")
        assert sum(names["admits"]("bob") for _ in range(12)) == 10
        assert client.get_row("calls/bob", meta=True).ttl is not None


def test_the_service_recipe_registers_again_after_its_key_is_deleted_or_overwritten(address):
    with printed("Service", address) as (client, names), running(names["stay_registered"], "up/a", "here", ttl=1):
        client.wait("up/a", timeout=PATIENCE_S)
        for lose in (lambda: client.delete("up/a"), lambda: client.set("up/a", "elsewhere")):
            lose()
            eventually(lambda: client.get("up/a"), "here")


def test_the_settings_recipe_reloads_after_an_outage_and_can_be_stopped_during_one(start, caplog):
    node, values = start("n1"), queue.Queue()
    with printed("Settings", node.ready["rest"]) as (client, names), running(names["follow"], "k", values.put):
        assert values.get(timeout=PATIENCE_S) == {}
        node.end()
        eventually(lambda: "may be out of date" in caplog.text, True)
        node = start("n1", rest=node.ready["rest"])
        client.set("k", "new")
        assert values.get(timeout=PATIENCE_S) == {"k": "new"}
        node.end()


@contextmanager
def gunicorn(folder, address):
    """Yields a function that returns the answers of the recipe's workers, each asked while the others are stopped."""
    command = shlex.split(re.search(r"`(gunicorn .*?)`", WEB_SERVER)[1])
    environment = {**os.environ, "DKV_NODES": address, "HOME": str(folder)}
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/"
        command = [sys.executable, "-m", *command, "--bind", f"fd://{listener.fileno()}", "--timeout", "0"]
        server = psutil.Popen(command, cwd=folder, env=environment, pass_fds=[listener.fileno()], process_group=0)

    def answers():
        workers, found = server.children(), set()
        for asked in workers:
            others = [worker for worker in workers if worker is not asked]
            for worker in others:
                worker.suspend()
            eventually(lambda others=others: {worker.status() for worker in others}, {psutil.STATUS_STOPPED})
            with build_opener(ProxyHandler({})).open(url, timeout=PATIENCE_S) as reply:
                found.add(reply.read().decode())
            for worker in others:
                worker.resume()
        return found

    try:
        eventually(lambda: len(server.children()), 4)
        yield answers
    finally:
        os.killpg(server.pid, signal.SIGKILL)
        server.wait()


def test_the_web_server_recipe_serves_new_flags_in_every_worker_and_starts_during_an_outage(start, tmp_path):
    node = start("n1")
    address = node.ready["rest"]
    (tmp_path / "app.py").write_text(CODE.search(WEB_SERVER)[2])
    with gunicorn(tmp_path, address) as answers:
        assert answers() == {"The banner is off."}
        node.put("flags/banner", "on")
        eventually(answers, {"The banner is on."})
        eventually(lambda: b"flags/banner" in (tmp_path / "flags.cache").read_bytes(), True)
    node.end()
    with gunicorn(tmp_path, address) as answers:
        assert answers() == {"The banner is on."}
        start("n1", rest=address).put("flags/banner", "blue")
        eventually(answers, {"The banner is blue."})


def test_the_web_server_recipe_starts_without_cluster_and_cache_so_that_its_test_passes(tmp_path):
    (_, application), (_, test) = CODE.findall(WEB_SERVER)
    (tmp_path / "app.py").write_text(application)
    (tmp_path / "test_app.py").write_text(test)
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        environment = {**os.environ, "DKV_NODES": f"127.0.0.1:{unused.getsockname()[1]}"}
        subprocess.run([sys.executable, "-m", "pytest"], cwd=tmp_path, env=environment, check=True, timeout=PATIENCE_S)


@pytest.mark.skipif(not shutil.which("curl"), reason="curl is not installed")
def test_the_manuals_curl_command_keeps_waiting_for_a_key_through_a_node_restart(start):
    node = start("n1")
    address = node.ready["rest"]
    command = re.search(r"`(curl .*?)`", RECIPES[-1])[1].replace("127.0.0.1:30001", address)
    with subprocess.Popen(shlex.split(command), stdout=subprocess.PIPE) as curl, Client(address, PATIENCE_S) as client:
        eventually(lambda: bool(psutil.Process(curl.pid).net_connections()), True)
        node.end()
        start("n1", rest=address)
        client.set("db/host", "db1")
        assert json.loads(curl.communicate(timeout=PATIENCE_S)[0])["val"] == "db1"
