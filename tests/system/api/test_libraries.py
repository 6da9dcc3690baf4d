"""Ordinary HTTP libraries, with their defaults, at a follower.

Each program of ``libraries/`` gets a URL and a body, and prints five lines: the replies to a forwarded set, a get and a
failing condition, the watch's event, and the reply to a set that is redirected.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.system.processes import PATIENCE_S, Process, cluster, leading

pytestmark = pytest.mark.slow

PROGRAMS = Path(__file__).parent / "libraries"
MANUAL = (Path(__file__).parents[3] / "dkv" / "docs" / "http-guide.md").read_text()
TEXT = "grün 绿 🟢 \u2028 \x85"
COMMANDS = {
    **{name: [sys.executable, "caller.py", name] for name in ("requests", "httpx", "urllib", "curl")},
    "node": ["node", "caller.mjs"],
    "java": ["java", "Caller.java"],
    "go": ["go", "run", "caller.go"],
}
NEEDS = {"curl": "curl", "node": "node", "java": "javac", "go": "go"}
GO_PROGRAM = 'package main\nimport ("io"; "log"; "net/http"; "os"; "strings")\nfunc main() {\n%s}\n'


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with ExitStack() as stack:

        def start(name, *flags, wait=True):
            node = stack.enter_context(closing(Process(tmp_path_factory.mktemp(name), name, *flags)))
            return node.wait_ready() if wait else node

        yield cluster(start, 2)


def run(library, command, folder):
    if library in NEEDS and not shutil.which(NEEDS[library]):
        pytest.skip(f"needs {NEEDS[library]}")
    environment = {**os.environ, "LC_ALL": "C.UTF-8", "no_proxy": "127.0.0.1"}
    return subprocess.check_output(command, cwd=folder, env=environment, timeout=4 * PATIENCE_S).decode()


@pytest.mark.parametrize("library", COMMANDS)
def test_common_http_libraries_work_against_a_follower_with_their_default_settings(nodes, library):
    follower = nodes[leading(nodes) is nodes[0]]
    follower.settled("DELETE", "/v1/kv/k?forward=1")
    assert follower.settled("GET", "/v1/kv/k").status == 404
    command = [*COMMANDS[library], f"http://{follower.ready['rest']}", json.dumps(TEXT, ensure_ascii=False)]
    lines = [line.split(" ", 1) for line in run(library, command, PROGRAMS).strip().split("\n")]
    redirected = ("200", TEXT) if library in ("requests", "node", "go") else ("307", None)
    wanted = [("200", TEXT), ("200", TEXT), ("412", None), ("data:", TEXT), redirected]
    assert [(status, json.loads(body).get("val")) for status, body in lines] == wanted


@pytest.mark.parametrize(
    ("library", "language", "frame"), [("node", "js", "%s"), ("go", "go", GO_PROGRAM)], ids=["node", "go"]
)
def test_the_manuals_examples_for_other_languages_work(nodes, tmp_path, library, language, frame):
    code = re.search(f"## Other languages.*?```{language}\n(.*?)```", MANUAL, re.DOTALL)[1]
    (tmp_path / COMMANDS[library][-1]).write_text(frame % code.replace("127.0.0.1:30002", nodes[1].ready["rest"]))
    assert "grün" in run(library, COMMANDS[library], tmp_path)
