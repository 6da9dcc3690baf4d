"""The previous release of dkv, taken from this repository's history, for the tests of upgrades."""

import os
import shutil
import subprocess
import zipfile
from pathlib import Path
from typing import Any

import pytest

from tests.system.processes import Process, Start

PREVIOUS = "0.19.0"
"""The one release whose programs must work with this version. Kept archives test the data of earlier ones."""
COMMITS = {PREVIOUS: "c00c686791be1d0e0d225012c28a85e6e005ab39"}
_UNPACKED: dict[str, Path] = {}
"""Version → its first folder. Later tests share that, or each would compile the sources again, which takes seconds."""


def archive(version: str, directory: Path) -> Path:
    """A zip file in ``directory`` with the package ``dkv`` of that version, laid out as in its plain wheel.

    Skips the test where the history is missing. ``DKV_CHECKOUT`` names the repository for tests that run in a copy of
    the tree, as those of ``.ci/compiled`` do.
    """
    commit, checkout = COMMITS[version], os.environ.get("DKV_CHECKOUT") or Path(__file__).parents[2]
    if shutil.which("git") is None:
        pytest.skip(f"dkv {version} is taken from the repository's history, and git is not installed")
    git = ["git", "-C", str(checkout)]
    found = subprocess.run([*git, "cat-file", "-t", commit], capture_output=True, text=True)
    if found.returncode:
        pytest.skip(
            f"dkv {version} is commit {commit[:7]}, which {checkout} lacks. A shallow clone gets it by "
            f"`git fetch --unshallow`. Git says: {found.stderr.strip()}"
        )
    path = directory.absolute() / f"dkv-{version}-py3-none-any.whl"
    subprocess.run([*git, "archive", "--format=zip", "-0", f"--output={path}", commit, "dkv"], check=True)
    return path


def unpacked(version: str, directory: Path) -> Path:
    """A folder in ``directory`` from which Python imports that version. Skips the test as ``archive`` does."""
    folder = directory / version
    if version in _UNPACKED and _UNPACKED[version].exists():
        folder.symlink_to(_UNPACKED[version])
        return folder
    with zipfile.ZipFile(archive(version, directory)) as package:
        package.extractall(folder)
    _UNPACKED[version] = folder
    return folder


def released(version: str, start: Start, directory: Path) -> Start:
    """Starts nodes of that version."""
    return starting_from(unpacked(version, directory), start)


def starting_from(folder: Path, start: Start) -> Start:
    """Starts nodes of the package ``dkv`` in ``folder``."""

    def begin(name: str, *flags: str, **more: Any) -> Process:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("PYTHONPATH", str(folder))
            patch.setenv("PYTHONSAFEPATH", "1")  # Otherwise the checkout in the working directory comes first.
            return start(name, *flags, **more)

    return begin
