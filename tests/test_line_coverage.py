"""``tests.line_coverage`` counts the lines of processes that coverage.py alone would miss."""

import json
import signal
import subprocess
import sys

import pytest

from tests import fork_server, line_coverage
from tests.paths import ROOT
from tests.system.locust_command import LOCUST, run

pytestmark = pytest.mark.slow

DKV = (sys.executable, "-m", "dkv")
STARTS = pytest.mark.parametrize("start", ["forked", pytest.param("real", marks=pytest.mark.real_starts)])
LOCUSTFILE = """
import os, gevent
from dkv.notation import duration_text

gevent.spawn(duration_text, 1.0).get()
%s
"""


@pytest.fixture
def never_ran(tmp_path, monkeypatch):
    """Measures the test's processes. Given a source file, it returns the functions that none of them has run."""
    folder = tmp_path / "coverage"
    for name, value in line_coverage.prepare(folder).items():
        monkeypatch.setenv(name, value)
    servers = [fork_server.Server(kind) for kind in fork_server.PROGRAMS]
    monkeypatch.setattr(fork_server, "SERVERS", servers)

    def functions(name):
        path = str(ROOT / name)
        files = line_coverage.analyse({path: line_coverage.marked_lines(folder)[path]}, folder)
        return {row.split()[1] for row in line_coverage.functions_that_never_ran(files)}

    yield functions
    for server in servers:
        server.close()


@STARTS
def test_the_lines_of_a_command_and_of_a_killed_node_count(never_ran, tmp_path, start):
    ports = [f"--{name}=127.0.0.1:0" for name in ("rest", "raft", "gossip")]
    command = [*DKV, "serve", "--id=n1", "--data-dir=n1", *ports]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE) as node:
        try:
            run(tmp_path, *DKV, "get", "key", DKV_NODES=json.loads(node.stdout.readline())["rest"])
        finally:
            node.kill()
    assert getattr(node, "is_forked", False) is (start == "forked" and sys.platform == "linux")
    assert never_ran("dkv/node/node.py") & {"Node.run", "Node.stop"} == {"Node.stop"}
    assert never_ran("dkv/cli/keys.py") & {"_get", "_set"} == {"_set"}


@STARTS
@pytest.mark.parametrize(("end", "code"), [("os._exit(3)", 3), ("os.kill(os.getpid(), 9)", -signal.SIGKILL)])
def test_the_last_lines_of_a_greenlet_in_locust_count(never_ran, tmp_path, start, end, code):
    (tmp_path / "locustfile.py").write_text(LOCUSTFILE % end)
    assert run(tmp_path, *LOCUST) == (code, "")
    assert never_ran("dkv/notation.py") & {"duration_text", "moment_in"} == {"moment_in"}


def test_a_package_includes_the_packages_inside_it():
    counts = {"dkv/slots.py": (10, 10), "dkv/kv/rows.py": (20, 5), "dkv/kv/versions/notes.py": (10, 0)}
    files = {
        ROOT / name: {"summary": {"num_statements": of, "covered_lines": ran}} for name, (of, ran) in counts.items()
    }
    _, *rows = map(str.split, line_coverage.package_table(files))
    assert rows == [["dkv", "40", "15", "37.5%"], ["dkv.kv", "30", "5", "16.7%"]]
