"""How often ``chaos --replay`` runs its plan, and which try it reports."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner
from dkv_harness.chaos import commands
from dkv_harness.cli.chaos import chaos
from dkv_harness.history.records import Validity
from msgspec.structs import replace

from tests.harness.chaos.runs import executed, planned


@pytest.fixture
def replay(tmp_path, monkeypatch):
    """Return a function that runs the command, whose tries get the given verdicts."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(commands, "obstacle", lambda: None)
    monkeypatch.setattr(commands, "_load_earlier_plan", lambda *_: planned(1, "", duration_s=3.0, rate=5))

    def invoke(verdicts, options):
        validities = map(Validity, verdicts.split())

        def execute(pair, path, _):
            (path / "cluster").mkdir(parents=True)
            return replace(executed(path, pair), validity=next(validities))

        monkeypatch.setattr(commands, "execute", execute)
        return CliRunner().invoke(chaos, f"--replay . --network hook --out out {options}", catch_exceptions=False)

    return invoke


@pytest.mark.parametrize(
    ("verdicts", "code", "tries", "run"),
    [
        ("invalid", 1, 1, "out/try-1"),
        ("unknown invalid", 1, 2, "out/try-2"),
        ("valid valid valid", 0, 3, "out/try-3"),
        ("valid unknown valid", 2, 3, "out/try-2"),
    ],
)
def test_a_replay_with_several_attempts_reports_the_worst_result(replay, verdicts, code, tries, run):
    done = replay(verdicts, "--reruns 3 -o json")
    told = json.loads(done.stdout)
    assert (done.exit_code, told["tries"], told["run"]) == (code, tries, run)


def test_a_replay_without_reruns_runs_once_in_the_output_folder(replay):
    assert json.loads(replay("valid invalid", "-o json").stdout)["run"] == "out"


def test_replay_output_shows_the_number_of_tries_and_the_next_command(replay):
    shown = replay("valid invalid", "--reruns 3").stdout
    assert "2 replays, a violation in the last\n" in shown
    assert "dkv-harness chaos --replay out/try-2 --reruns 10\n" in shown


def test_a_replay_deletes_the_cluster_data_of_earlier_attempts_that_passed(replay):
    replay("valid unknown invalid", "--reruns 3")
    assert {path.parent.name for path in Path("out").glob("*/cluster")} == {"try-2", "try-3"}
