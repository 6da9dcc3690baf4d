"""The tests of upgrades get the versions that they ask for, or say why not."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.system.releases import PREVIOUS, archive, unpacked


@pytest.mark.slow
def test_the_pinned_commit_has_the_version_of_the_previous_release(tmp_path: Path) -> None:
    assert f'__version__ = "{PREVIOUS}"' in (unpacked(PREVIOUS, tmp_path) / "dkv" / "__init__.py").read_text()


@pytest.mark.skipif(shutil.which("git") is None, reason="git is not installed")
def test_a_shallow_clone_skips_upgrade_tests_and_says_how_to_fetch_the_history(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    monkeypatch.setenv("DKV_CHECKOUT", str(tmp_path))
    with pytest.raises(pytest.skip.Exception, match=rf"dkv {PREVIOUS} is commit .*git fetch --unshallow"):
        archive(PREVIOUS, tmp_path)
