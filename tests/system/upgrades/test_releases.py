"""The tests of upgrades get the versions that they ask for, or say why not."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.system.releases import COMMITS, archive, unpacked


@pytest.mark.parametrize("version", COMMITS)
@pytest.mark.slow
def test_each_pinned_release_commit_has_the_expected_version_number(tmp_path: Path, version: str) -> None:
    public = version.partition("+")[0]
    assert f'__version__ = "{public}"' in (unpacked(version, tmp_path) / "dkv" / "__init__.py").read_text()


@pytest.mark.skipif(shutil.which("git") is None, reason="git is not installed")
def test_a_shallow_clone_skips_upgrade_tests_and_says_how_to_fetch_the_history(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    monkeypatch.setenv("DKV_CHECKOUT", str(tmp_path))
    with pytest.raises(pytest.skip.Exception, match=r"dkv 0\.1\.0 is commit d1bcc12.*git fetch --unshallow"):
        archive("0.1.0", tmp_path)
