"""The steps of the manual's nightly workflow, with stand-ins for Locust, ``gh`` and GitHub's cache."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests.harness.compare.load_tests import BUSY_MACHINE, keep, kept, load_test, outage
from tests.paths import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.skipif(shutil.which("jq") is None, reason="jq is not installed")]

WORKFLOW = yaml.safe_load((ROOT / "harness/docs/tutorial/load.yml").read_text())
STEPS = {step["name"]: step for step in WORKFLOW["jobs"]["load"]["steps"] if "name" in step}
JUDGE = "Judge it against the earlier runs"
DELETE = "Delete the old runs"
CHECK = "Check that no history was lost"


def run_step(folder, name, **programs):
    """Run a step's script as GitHub does. ``programs`` are shell scripts that replace the programs of those names."""
    stand_ins = folder / "bin"
    stand_ins.mkdir(exist_ok=True)
    for program, script in programs.items():
        (stand_ins / program).write_text(f"#!/bin/sh\n{script}\n")
        (stand_ins / program).chmod(0o755)
    path = os.pathsep.join(map(str, (stand_ins, Path(sys.executable).parent, os.environ["PATH"])))
    variables = os.environ | {"PATH": path, "GITHUB_STEP_SUMMARY": "summary.md", "GITHUB_REF": "refs/heads/main"}
    words = ["bash", "-e", "-c", STEPS[name]["run"]]
    return subprocess.run(words, cwd=folder, env=variables, capture_output=True, text=True, timeout=120)


@pytest.mark.parametrize(
    ("last", "code", "warns", "oldest"),
    [
        (load_test(), 0, False, "night-02"),
        (load_test(30), 1, False, "night-01"),
        (load_test(30, **BUSY_MACHINE), 0, True, "night-01"),
    ],
    ids=["passed, and the oldest run left is no regression", "regression", "cannot tell"],
)
def test_the_ci_workflow_deletes_old_runs_only_after_a_passing_comparison(tmp_path, last, code, warns, oldest):
    kept(tmp_path / "history", 10, 10, 30, 10)
    for number in range(27):
        (tmp_path / f"history/refused-{number}").mkdir()
    keep(tmp_path / "history/tonight", last)
    done = run_step(tmp_path, JUDGE)
    assert (done.returncode, "::warning" in done.stdout) == (code, warns), done.stderr
    assert (tmp_path / "history/night-01").exists(), "the artifact must have every run that the trend links to"
    assert run_step(tmp_path, DELETE).returncode == 0
    assert min(path.name for path in (tmp_path / "history").glob("[!.]*")) == oldest
    assert "tonight" in (tmp_path / "summary.md").read_text()
    assert (tmp_path / "trend.html").exists()


@pytest.mark.parametrize(("last_failed", "code"), [(100, 0), (500, 1)])
def test_the_workflow_judges_each_result_against_the_runs_that_have_its_definition(tmp_path, last_failed, code):
    runs = [*[outage(0, 100, "0.18")] * 5, *[outage(100, 0)] * 5, outage(last_failed, 0)]
    for number, run in enumerate(runs, 1):
        keep(tmp_path / f"history/night-{number:02}", run)
    assert run_step(tmp_path, JUDGE).returncode == code
    verdict = (tmp_path / "verdict.txt").read_text()
    assert verdict.count("no regression") == 10 - code
    assert ("REGRESSION: failures of event 1, kill all: 12% → 62%" in verdict) == bool(code)


def test_the_workflow_fails_from_the_fifth_night_in_a_row_without_a_verdict(tmp_path):
    (tmp_path / "history").mkdir()
    verdicts = [2, 2, 2, 2, 0, 2, 1, 2, 2, 2, 2, 2, 2, 0]
    nights = [run_step(tmp_path, JUDGE, **{"dkv-harness": f"exit {code}"}) for code in verdicts]
    assert [night.returncode for night in nights] == [0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 1, 1, 0]
    assert "No verdict for 5 nights in a row" in nights[11].stdout


@pytest.mark.parametrize(
    ("gh", "code"),
    [("true", 0), ('[ "$3 $4" = "--ref refs/heads/main" ] && echo load-7-1', 1), ("exit 4", 4)],
    ids=["the first night", "a cache was not restored", "the caches cannot be listed"],
)
def test_the_workflow_begins_a_new_history_only_if_the_branch_has_no_cache(tmp_path, gh, code):
    done = run_step(tmp_path, CHECK, gh=gh)
    assert (done.returncode, "load-7-1 was not restored" in done.stdout) == (code, code == 1)


def test_nothing_is_tested_or_saved_after_a_lost_history():
    names = [*STEPS]
    assert names.index("Restore the earlier runs") < names.index(CHECK) < names.index("Load test")
    assert "if" not in STEPS["Load test"]
    assert all("steps.test.outcome != 'skipped'" in STEPS[name]["if"] for name in names[names.index(JUDGE) :])
    assert WORKFLOW["permissions"]["actions"] == "read"


def test_the_artifact_has_the_trend_beside_the_runs_before_any_is_deleted():
    names = [*STEPS]
    assert names.index(JUDGE) < names.index("Publish the trend") < names.index(DELETE) < names.index("Keep the runs")
    assert STEPS["Publish the trend"]["with"]["path"].split() == ["trend.html", "history"]


def test_the_nightly_test_begins_with_a_pause_whose_stall_is_limited(tmp_path):
    done = run_step(tmp_path, "Load test", locust='printf "%s\\n" "$@"')
    words = done.stdout.splitlines()
    assert words[words.index("--dkv-events") + 1].startswith("at 30s pause leader; resume all")
    assert "1.stall<" in words[words.index("--dkv-require") + 1]
    assert (tmp_path / words[words.index("--dkv-out") + 1]).is_dir()
