"""Owners and scripts on real nodes: a sound one passes, and a broken promise is named and replayed."""

import os
import shlex
import sys
from pathlib import Path

import pytest
from dkv_harness.workloads.owners.model.promises import Promise, ServicePromise

from tests.paths import ROOT
from tests.system.chaos_command import chaos

pytestmark = pytest.mark.slow

TRIES = 4
OPTIONS = ("--workload", "owners", "--nodes", "1", "--faults", "none", "--rate", "100")
RENEWS_NOTHING = """
from dkv.__main__ import main
from dkv.kv.rows import Rows

Rows.renew = lambda *_: None
main()
"""
CLIENTS_RENEW_NOTHING = """
import sys

if "serve" not in sys.orig_argv:
    from tests.zoo.clients import CLIENTS

    CLIENTS["never-renews"].apply()
"""


@pytest.mark.plain
def test_a_run_of_the_owners_fails_if_the_clients_renew_nothing(tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "sitecustomize.py").write_text(CLIENTS_RENEW_NOTHING)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(map(str, (tmp_path, ROOT))))
    for number in range(TRIES):
        code, told = chaos(tmp_path / f"run-{number}", *OPTIONS, "--seed", "4", "--time", "3", "--backups", "0")
        if code == 1:  # On a slow machine, the check is inconclusive.
            break
    assert (code, Promise.CLIENT_LOCKS in told["sentence"]) == (1, True), told["sentence"]


def test_sound_clients_pass_as_services_with_a_short_history(tmp_path: Path) -> None:
    options = ("--workload", "service", "--nodes", "1", "--faults", "none", "--rate", "20", "--backups", "0")
    code, told = chaos(tmp_path / "run", *options, "--seed", "1", "--time", "3")
    assert code == 0, told["sentence"]
    covered = told["statistics"]["covered"]
    for kind in ("Client", "AsyncClient"):
        assert covered["promises"][f"{ServicePromise.MIRROR_STATES} ({kind})"] > 0
        assert covered["inconclusive"] or covered["promises"][f"{ServicePromise.KEY_RECOVERS} ({kind})"] > 0
        assert {f"{promise} ({kind})" for promise in ServicePromise} <= covered["promises"].keys()


def test_a_healthy_node_and_its_backup_pass_the_checks_of_all_guarantees(tmp_path: Path) -> None:
    wanted = (Promise.CONDITIONS, Promise.WATCHES, Promise.FENCING, Promise.RESTORE)
    options = (*OPTIONS, "--seed", "3", "--tokens", "--backups", "1")
    for time_s in ("8", "24", "72"):  # A slow machine takes longer to reach these promises.
        code, told = chaos(tmp_path / f"run-{time_s}", *options, "--time", time_s)
        assert code == 0, told["sentence"]
        counts = told["statistics"]["covered"]["promises"]
        assert set(counts) == set(Promise)
        unchecked = [promise for promise in wanted if not counts[promise]]
        if not unchecked:
            break
    assert not unchecked


@pytest.mark.plain
def test_a_broken_guarantee_is_reported_with_the_last_operations_and_can_be_replayed(tmp_path: Path) -> None:
    (tmp_path / "node.py").write_text(RENEWS_NOTHING)
    node = shlex.join([sys.executable, str(tmp_path / "node.py"), "serve"])
    first = chaos(tmp_path / "run", *OPTIONS, "--seed", "1", "--time", "60", "--node-command", node)
    for code, told in (first, chaos(tmp_path / "again", "--replay", str(tmp_path / "run"))):
        assert code == 1, told
        (check,) = (check for check in told["checks"] if check["validity"] == "invalid")
        assert check["name"] == "owners"
        assert check["detail"]["promise"] in told["sentence"]
        times = check["last_operations"][-1].partition(" s ")[0]
        assert times in Path(told["run"], "report.txt").read_text("utf-8")
