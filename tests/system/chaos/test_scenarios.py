"""The procedures of operators on real nodes, under load."""

from pathlib import Path
from typing import Any

import pytest

import dkv
from dkv.kv.features import USUAL
from tests.harness.command import Harness
from tests.system.releases import PREVIOUS, archive

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def valid(path: Path, *arguments: str) -> dict[str, Any]:
    """Run a scenario that must be valid and leave no process. Returns the details of its checks by name."""
    harness = Harness(path, timeout_s=280.0)
    done = harness.run("scenario", *arguments, "--out", str(path), "-o", "json")
    assert done.code == 0, done.out + done.err
    assert harness.processes() == []
    assert "gossip converges" in {check["name"] for check in done.last["checks"]}
    assert f"dkv-harness scenario {arguments[0]}" in (path / "report.txt").read_text()
    return {check["name"]: check.get("detail") for check in done.last["checks"]}


def test_clients_do_not_notice_an_upgrade_from_the_released_version(tmp_path: Path) -> None:
    checks = valid(tmp_path / "run", "upgrade", "--from", str(archive(PREVIOUS, tmp_path)))
    assert {"linearizability", "no client saw an error", "progress", "equal digests"} <= checks.keys()
    assert checks["feature level"]["before"] == {"version": PREVIOUS, "feature_level": USUAL}
    assert checks["feature level"]["after"]["version"] == dkv.__version__
    assert checks["feature level"]["after"]["feature_level"] == USUAL
    first, second, _ = checks["every step worked"]["steps"]
    assert "a follower" in first
    assert "a follower" in second


def test_a_cluster_with_tokens_is_upgraded_and_sharded_without_client_errors(tmp_path: Path) -> None:
    older = archive(PREVIOUS, tmp_path)
    checks = valid(tmp_path / "run", "upgrade", "--from", str(older), "--groups", "3", "--tokens")
    assert [checks["feature level"][when]["feature_level"] for when in ("before", "after")] == [USUAL, USUAL]
    assert "no client saw an error" in checks


@pytest.mark.parametrize("scenario", ["restore --tls --tokens", "recover --groups 3"])
def test_a_restored_or_recovered_cluster_has_the_data_and_stays_separate_from_the_old_cluster(
    tmp_path: Path, scenario: str
) -> None:
    checks = valid(tmp_path / "run", *scenario.split())
    assert checks["saved state"]["writes_before"] > 0
    assert checks["saved state at every node"]["keys"] > 0
    assert len(checks["saved state at every node"]["nodes"]) == 3
    assert list(checks["clusters never mix"]["served_by"].values()) == [["old"], ["new"], ["old"]]
    assert ("replaced nodes stop" in checks) == ("one owner a slot" in checks) == scenario.startswith("recover")
