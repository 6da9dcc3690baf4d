"""A job works in the result folders of released versions as it did before: see ``kept_results``."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from dkv_harness.measure.locust_words import USERS_FILE

import dkv
from tests.system.kept_data import unpack
from tests.system.kept_results import KEPT, TIMEOUT_S, command

pytestmark = pytest.mark.slow
HAS_NO_VIOLATION = (0, 2)
"""The exit codes of a chaos run. On a busy machine, so short a run may be undecided."""
EARLIER = sorted(set(KEPT.glob("*.tar.xz")) - {KEPT / f"{dkv.__version__}.tar.xz"})


@pytest.fixture(params=EARLIER, ids=lambda path: path.name, autouse=True)
def folders(request, tmp_path, monkeypatch):
    unpack(request.param, tmp_path)
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="module", params=["locust", "measure"])
def new_load_test(request, tmp_path_factory):
    """The folder that this version writes for the same command."""
    parent = tmp_path_factory.mktemp("new")
    done = run(*command(request.param, USERS_FILE), cwd=parent)
    assert done.returncode == 0, done.stdout
    return parent / request.param


def run(program, *words, cwd=None):
    words = [sys.executable, "-m", program.replace("-", "_"), *words]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return subprocess.run(words, cwd=cwd, text=True, timeout=TIMEOUT_S, **pipes)


def files_in(folder):
    return {path: path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def version_of(folder):
    return json.loads(Path(folder, "manifest.json").read_text())["versions"]["dkv"].split()[0]


@pytest.mark.parametrize("name", ["chaos", "episodes"])
def test_a_chaos_run_of_an_earlier_release_can_be_checked_and_reported_again(name):
    report = Path(name, "seed-1", "report.html")
    report.unlink()
    for verb in ("check", "report"):
        done = run("dkv-harness", verb, f"{name}/seed-1")
        assert done.returncode == 0, done.stdout
    assert report.exists()


@pytest.mark.parametrize(("folders", "name"), [(EARLIER[0], "chaos"), (EARLIER[-1], "episodes")], indirect=["folders"])
def test_the_same_chaos_command_runs_again_in_the_folder_of_an_earlier_release(name):
    done = run(*command(name, USERS_FILE))
    assert done.returncode in HAS_NO_VIOLATION, done.stdout
    assert version_of(f"{name}/seed-1") == dkv.__version__


def test_a_chaos_run_with_different_faults_refuses_to_overwrite_an_earlier_result_folder():
    before = files_in("chaos/seed-1")
    done = run(*command("chaos", USERS_FILE), "--faults", "kill")
    assert done.returncode == 64, done.stdout
    assert files_in("chaos/seed-1") == before


@pytest.mark.parametrize("name", ["chaos", "episodes"])
def test_a_chaos_run_of_an_earlier_release_can_be_replayed(name):
    done = run("dkv-harness", "chaos", "--replay", f"{name}/seed-1", "--out", "replay")
    assert done.returncode in HAS_NO_VIOLATION, done.stdout
    assert Path("replay", "verdict.json").exists()


@pytest.mark.parametrize(("name", "code"), [("locust", 1), ("measure", 64)])
def test_repeating_a_load_test_does_not_change_the_folder_of_an_earlier_release(name, code):
    before = files_in(name)
    done = run(*command(name, USERS_FILE))
    assert done.returncode == code, done.stdout
    assert files_in(name) == before


def test_a_load_test_of_an_earlier_release_can_be_compared_with_a_new_one(new_load_test):
    name = new_load_test.name
    shutil.copytree(new_load_test, "new")
    told = run("dkv-harness", "compare", name, "new").stdout
    (stall,) = (line for line in told.splitlines() if "ms stall" in line)
    assert stall.endswith(("no difference seen", "slower", "faster", "slower, but disturbed")), told
    assert "define these differently" not in told
    if name == "locust":
        shown = run("dkv-harness", "compare", name, name, "new", "--out", "trend")
        assert shown.returncode in (0, 1, 2), shown.stdout
        assert "other settings" not in shown.stdout
        assert version_of(name) in Path("trend", "report.html").read_text()
