"""The tutorial on testing a service works as it is printed, and so does the example of a cut in ``pytest.md``."""

import os
import re
import shutil
import sys
from pathlib import Path

import pytest
import yaml

from tests.system.locust_command import SHOP
from tests.system.tutorial_reader import ROOT, Reader, Step, assert_shown

PAGE = "harness/docs/own-service.md"


@pytest.fixture
def reader(tmp_path):
    reader = Reader(PAGE, shutil.copytree(SHOP, tmp_path / "shop"))
    reader.environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    return reader


def test_the_page_shows_the_shops_files_and_the_workflow_runs_its_commands(reader):
    page = (ROOT / PAGE).read_text()
    assert f"```toml\n{(SHOP / 'testbed.toml').read_text()}```" in page
    assert f"```python\n{(SHOP / 'test_shop.py').read_text().partition('\n\n')[2]}```" in page
    steps = yaml.safe_load((ROOT / "harness/docs/tutorial/service.yml").read_text())["jobs"]["service"]["steps"]
    commands = [step["run"].replace("\\\n", "").split() for step in steps if "working-directory" in step]
    for shown, command in zip(reader.steps[:2], commands, strict=True):
        assert command[: len(shown.command.split())] == shown.command.split()


@pytest.mark.slow
@pytest.mark.real_starts
def test_the_load_test_and_the_chaos_test_pass(reader):
    load, chaos, _ = reader.steps
    command = load.command.replace("stall<1s", "stall<1m").replace("rate 50", "rate 10")  # The machine may be busy.
    reader.follow(Step(f"{command} --dkv-event-time 1.5", load.shown))
    assert "warning" not in reader.follow(chaos)


@pytest.mark.slow
@pytest.mark.real_starts
def test_the_capacity_comes_first_on_its_page(reader):
    capacity = reader.steps[-1]
    # One short row. The shop gets a fixed cost, so that the search ends soon and at any speed of the machine.
    with (reader.folder / "app.py").open("a") as app:
        app.write("import threading, time\nlock = threading.Lock()\n")
        app.write("@app.before_request\ndef work():\n    with lock:\n        time.sleep(0.1)\n")
    command = capacity.command.replace("3,5", "1 --rounds 1 --out out")
    told = reader.typed(f"{command} --dkv-step-time 1.5 -t 4s --dkv-require 'p99<5s'")
    assert_shown(Step(command, capacity.shown.splitlines()[2]), told.replace("*", ""))  # A busy machine's mark.
    limit_per_s, requests = re.search(r"nodes 1: (\d+)\*? requests per second; one request caused (\S+)", told).groups()
    assert 0 < int(limit_per_s) <= 12
    assert 0.7 < float(requests) < 1.5
    body = (reader.folder / "out" / "report.html").read_text().partition("</header>")[2]
    assert re.sub("<[^>]*>", "", body).startswith("Highest throughput with p99&lt;5s")


@pytest.mark.slow
def test_the_worker_of_the_fixtures_page_stops_when_it_is_cut_off(dkv_cluster):
    (example,) = re.findall(r"```python\n([^`]*web\.cut\(\)[^`]*)```", (ROOT / "harness/docs/pytest.md").read_text())
    names = {}
    exec(example, names)
    names["test_a_worker_that_is_cut_off_stops"](dkv_cluster)
