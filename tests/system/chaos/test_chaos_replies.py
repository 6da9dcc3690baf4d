"""The workload ``replies`` on a real node: sound clients pass, and one trial can be repeated."""

from pathlib import Path

import pytest

from tests.system.chaos_command import chaos

pytestmark = pytest.mark.slow

OPTIONS = ("--workload", "replies", "--nodes", "1", "--faults", "none", "--rate", "20", "--backups", "0")


def test_sound_clients_pass_and_a_replay_can_run_one_trial(tmp_path: Path) -> None:
    run = str(tmp_path / "run")
    code, told = chaos(Path(run), *OPTIONS, "--seed", "1", "--time", "3")
    assert code == 0, told["sentence"]
    trials = told["statistics"]["covered"]["trials"]
    assert 0 < trials["conclusive"] <= trials["tried"] <= trials["planned"]
    code, told = chaos(tmp_path / "again", "--replay", run, "--trial", "Client/set/1/cut")
    assert code in (0, 2), told["sentence"]  # On a slow machine, the trial is inconclusive.
    assert told["statistics"]["covered"]["trials"]["tried"] == 1
