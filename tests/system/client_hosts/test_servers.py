"""One application, with TLS, in real servers and beside real instrumentation."""

import importlib.util
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest

from dkv.client import Client
from tests.pki import Pki
from tests.system.processes import PATIENCE_S
from tests.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.real_starts]

TTL_S = 3
GUNICORN = "-m gunicorn --preload --timeout 0 --no-control-socket --bind fd://FD application:app"
UWSGI = "run_uwsgi.py --die-on-term --need-app --http-socket fd://FD --module application:app"
needs_uwsgi = pytest.mark.skipif(not importlib.util.find_spec("pyuwsgi"), reason="pyuwsgi is not installed")


class Host:
    """A node, and a server with one worker."""

    def __init__(self, start, folder, stack):
        self._folder = folder
        self._stack = stack
        pki = Pki(folder / "pki")
        self._variables = {"DKV_NODES": start("n1", *pki.flags("n1")).ready["rest"], "DKV_TLS_CA": str(pki.ca)}
        self.client = stack.enter_context(Client(self._variables["DKV_NODES"], PATIENCE_S, ca=pki.ca))
        self.client.set("flags/banner", "old")
        collector = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self._variables["SENTRY_DSN"] = f"http://key@127.0.0.1:{collector.getsockname()[1]}/1"
        shutil.copy(Path(__file__).with_name("application.py"), folder)
        (folder / "run_uwsgi.py").write_text("import pyuwsgi\npyuwsgi.run()\n")

    def serve(self, arguments, **variables):
        environment = {**os.environ, **self._variables, **variables, "HOME": str(self._folder), "no_proxy": "*"}
        with socket.create_server(("127.0.0.1", 0)) as listener, (self._folder / "server.log").open("w") as log:
            self._url = f"http://127.0.0.1:{listener.getsockname()[1]}/"
            command = [sys.executable, *arguments.replace("FD", str(listener.fileno())).split()]
            server = subprocess.Popen(
                command,
                cwd=self._folder,
                env=environment,
                stdout=log,
                stderr=log,
                pass_fds=[listener.fileno()],
                process_group=0,
            )
        self._stack.callback(end, server)

    def ask(self):
        with build_opener(ProxyHandler({})).open(self._url, timeout=PATIENCE_S) as reply:
            return json.load(reply)

    @property
    def log(self):
        return (self._folder / "server.log").read_text()

    def holdings(self, name):
        row, holder = self.client.get_row(name), self.client.lock_state(name).holder
        return row and row.revision, holder and holder.token

    def check_worker(self):
        """The worker follows the flags, keeps its key and its lock beyond their TTL, and learns of a loss."""
        name = self.ask()["name"]
        before = self.holdings(name)
        self.client.set("flags/banner", "new")
        time.sleep(TTL_S + 1)
        eventually(lambda: self.ask()["flag"], "new")
        assert all(before)
        assert self.holdings(name) == before
        self.client.unlock(name)
        eventually(lambda: self.ask()["lock"], "lost")
        assert "Traceback" not in self.log


def end(server):
    with suppress(ProcessLookupError):
        os.killpg(server.pid, signal.SIGKILL)
    server.wait()


@pytest.fixture
def host(start, tmp_path):
    with ExitStack() as stack:
        yield Host(start, tmp_path, stack)


@pytest.mark.parametrize(
    ("worker", "beside"), [("sync", ""), ("gevent", ""), ("sync", "sentry"), ("sync", "opentelemetry")]
)
def test_the_application_works_under_gunicorn(host, worker, beside):
    host.serve(f"{GUNICORN} --worker-class {worker}", BESIDE=beside)
    host.check_worker()
    assert "dkv:" not in host.log


@needs_uwsgi
@pytest.mark.parametrize("options", ["--master", ""], ids=["with a master", "without one"])
def test_the_application_works_under_uwsgi_and_leaves_no_thread_running_at_the_fork(host, options):
    host.serve(f"{UWSGI} {options}")
    assert host.ask()["at start"] == {"flag": "old", "trouble": None, "threads": []}
    host.check_worker()
    assert "dkv:" not in host.log


@needs_uwsgi
@pytest.mark.parametrize(
    ("at_start", "printed"), [("wait", "awaited: awaited {'flag': 'old', 'trouble': None}"), ("lock", "locked")]
)
@pytest.mark.parametrize("option", ["", "--py-call-uwsgi-fork-hooks", "--lazy-apps"])
def test_a_wait_or_a_lock_before_uwsgi_forks_works_and_warns_unless_an_option_makes_it_safe(
    host, at_start, printed, option
):
    host.serve(f"{UWSGI} --master {option}", AT_START=at_start)
    eventually(lambda: printed in host.log, True)
    assert host.log.count("Start uWSGI with --py-call-uwsgi-fork-hooks or --lazy-apps") == (0 if option else 1)
    if option:
        host.client.set("flags/banner", "new")
        eventually(lambda: host.ask()["flag"], "new")
