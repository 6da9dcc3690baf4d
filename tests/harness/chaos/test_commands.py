"""What people see, and what programs read."""

import json
import math
from dataclasses import replace
from pathlib import Path

import pytest
from dkv_harness.chaos import commands, execution, progress
from dkv_harness.chaos.run import Progress
from dkv_harness.cli.chaos import chaos
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.experiment import command
from dkv_harness.experiment.files import load_manifest
from dkv_harness.history.records import Validity

from dkv.client.logs import log_warning
from tests.harness.chaos.runs import MANIFEST, executed, planned

PROGRESS = Progress(
    phase="chaos",
    elapsed_s=10.0,
    duration_s=60.0,
    counts={"invoke": 1010, "ok": 900, "fail": 100, "info": 10},
    faults=("kill n2", "delay n1,n3"),
    leader="n4",
    term=7,
    judged=1990,
    recorded=2010,
    validity=Validity.VALID,
    violation="",
)


def test_the_opening_line_shows_the_seed_plan_and_output_folder() -> None:
    told = progress.opening(planned(2, "pause-blink")[0], Path("runs/x"))
    assert "seed 2: 5 nodes, 6 clients, 960 operations in 12 s; faults: " in told
    assert told.endswith(" pause; output in runs/x")


def test_a_progress_line_shows_time_throughput_faults_leader_and_validity() -> None:
    told = progress.line(PROGRESS)
    for word in ("10.0/60 s", "100 op/s", "ok 900", "kill n2, delay n1,n3", "leader n4 term 7", "valid (20 events"):
        assert word in told


def test_without_a_terminal_progress_is_printed_only_when_the_phase_changes(capsys: pytest.CaptureFixture[str]) -> None:
    with progress.watching(as_json=False) as watch:
        for _ in range(10):
            watch(PROGRESS)
    assert len(capsys.readouterr().err.splitlines()) == 1


def test_json_mode_prints_no_progress(capsys: pytest.CaptureFixture[str]) -> None:
    with progress.watching(as_json=True) as watch:
        watch(PROGRESS)
    captured = capsys.readouterr()
    assert (captured.out, captured.err) == ("", "")


@pytest.mark.parametrize("as_json", [False, True])
def test_client_warnings_are_suppressed_during_a_run(as_json, caplog):
    with progress.watching(as_json=as_json):
        log_warning("during")
    log_warning("after")
    assert caplog.messages == ["after"]


def test_the_summary_of_a_valid_run_ends_with_passed(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    verdict = executed(tmp_path / "run", planned(1, "", duration_s=3.0))
    command.summary(tmp_path / "run", verdict, tmp_path / "run" / "report.html", [])
    assert capsys.readouterr().out.endswith("\nPASSED\n")


def test_an_invalid_run_is_summarised_as_text_and_as_json(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    verdict = executed(tmp_path / "run", planned(2, "kill"), ["lost write"])
    command.summary(tmp_path / "run", verdict, tmp_path / "run" / "report.html", ["dkv-harness chaos --replay x"])
    shown = capsys.readouterr().out
    assert "\nFAILED\nINVALID: linearizability: " in shown
    assert "dkv-harness chaos --replay x" in shown
    assert "report.html" in shown
    told = json.loads(json.dumps(command.document(tmp_path / "run", verdict, None)))
    assert told["validity"] == "invalid"
    assert told["ok"] is False
    assert told["checks"]


@pytest.mark.parametrize(
    ("asked_s", "is_replay", "used_s"), [(None, False, 30), (5, False, 5), (math.inf, False, None), (None, True, None)]
)
def test_replaying_an_old_run_without_a_recorded_writeback_delay_disables_disk_writeback(
    asked_s: float | None, is_replay: bool, used_s: float | None
) -> None:
    assert commands._writeback_s(asked_s, "zookeeper", MANIFEST if is_replay else None, fuse=False) == used_s


def test_kernel_link_cuts_are_healed_before_a_run_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    told = []

    class Kernel:
        async def heal(self) -> None:
            told.append("healed")

    class Run:
        def __init__(self, *_: object, **__: object) -> None: ...

        async def run(self, within_s: float) -> str:
            told.append("ran")
            return "a verdict"

    monkeypatch.setattr(execution, "Run", Run)
    setting = execution.Setting(kernel=Kernel(), network="kernel", as_json=True, cluster=ClusterSpec())
    assert execution._run(None, (None, None), None, None, setting) == "a verdict"
    assert told == ["healed", "ran"]


def test_a_replay_keeps_the_recorded_options_unless_they_are_given_again(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(commands, "obstacle", lambda: None)
    kept = {"network": "hook", "node_command": "node", "promise": "serializable", "tls": True, "tokens": True}
    kept |= {"backups": 2, "groups": 3, "replicas": 3, "fuse": True, "writeback_s": 30.0, "flood": "gets"}
    kept |= {"production": True, "encrypted": True, "round_trip_s": 0.001, "flush_s": 0.002, "cpu": 0.5}
    flat = {name: value for name, value in vars(MANIFEST).items() if name != "cluster"} | {"system": "dkv", **kept}
    (tmp_path / "manifest.json").write_text(json.dumps(flat))
    former = load_manifest(tmp_path)
    same = commands._setting(chaos.make_context("chaos", []).params, former, False)
    assert execution.recorded(same) == kept
    typed = chaos.make_context(
        "chaos", ["--flood=scans", "--backups=0", "--writeback=never", "--flush=0", "--cpu=0", "--hold"]
    ).params
    assert commands._setting(typed, former, False) == replace(
        same, flood="scans", backups=0, cluster=replace(same.cluster, writeback_s=math.inf, flush_s=0, cpu=0), hold=True
    )
