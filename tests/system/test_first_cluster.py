"""The first tutorial works as it is printed: each command succeeds, and says what the page shows."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.system.testbed import PATIENCE_S

pytestmark = [pytest.mark.slow, pytest.mark.skipif(shutil.which("curl") is None, reason="no curl on PATH")]

PAGE = (Path(__file__).parents[2] / "dkv" / "docs" / "first-cluster.md").read_text()
PROGRAMS = {"dkv": "-m dkv", "dkv-harness": "-m dkv_harness", "pytest": "-m pytest", "python": ""}


def pattern_of(shown):
    """Numbers and so the nodes' names vary, and … stands for the rest of a line."""
    return re.sub(r"\d+(\\\.\d+)?", r"[\\d.]+", re.escape(shown.removesuffix(" · …")))


def test_the_tutorial(tmp_path):
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("DKV_", "PYTEST_"))}
    addresses = {}

    def with_addresses(text):
        return re.sub(r"127\.0\.0\.1:3000(\d)", lambda found: addresses[f"n{found[1]}"], text)

    def typed(line):
        program, _, rest = line.partition(" ")
        command = f'"$PYTHON" {PROGRAMS[program]} {rest}' if program in PROGRAMS else line
        settings = environment | {"PYTHON": sys.executable}
        done = subprocess.run(
            command, shell=True, cwd=tmp_path, env=settings, capture_output=True, text=True, timeout=3 * PATIENCE_S
        )
        assert done.returncode == 0, f"{line}: {done.stdout}{done.stderr}"
        return done.stdout

    steps = re.findall(r"^\$ (.*)\n((?:[^$`].*\n)*)", PAGE, re.MULTILINE)
    files = re.findall(r"Save this as `(\S+)`.*?```python\n(.*?)```", PAGE, re.DOTALL)
    assert (len(steps), len(files)) == (PAGE.count("\n$ "), PAGE.count("```python"))
    try:
        for line, shown in steps:
            told = typed(with_addresses(line))
            for each in shown.splitlines():
                assert re.search(pattern_of(each), told), f"{line}: {each!r} is not in {told}"
            if not addresses:
                nodes = json.loads(typed("dkv-harness status -o json"))["nodes"]
                addresses = {node["name"]: node["url"].removeprefix("http://") for node in nodes}
                if addresses["n1"] != "127.0.0.1:30001":  # The ports were taken.
                    environment["DKV_NODES"] = ",".join(addresses.values())
                for name, code in files:
                    (tmp_path / name).write_text(with_addresses(code))
    finally:
        subprocess.run(
            [sys.executable, "-m", "dkv_harness", "down"], cwd=tmp_path, env=environment, capture_output=True
        )
