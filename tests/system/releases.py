"""The released versions of dkv, taken from this repository's history, for the tests of upgrades."""

from __future__ import annotations

import os
import shutil
import subprocess
import zipfile
from pathlib import Path
from typing import Any

import pytest

from tests.system.processes import Process, Start

COMMITS = {
    "0.1.0": "d1bcc129bbc41b0a34daefa689c3e612f47f6dbc",
    "0.5.0.dev0": "dddc0b23be1ea70b1ddd573919584272ab4a7bc2",
    "0.7.0.dev0": "1f781ab0a839e8c46788fbc544dfda754147dae8",
    "0.8.0.dev0": "13e3b57822c4c838b4dce2d7f53491ee42295c94",
    "0.9.0.dev0": "555202c161ad7cfadd7e5a8b69b15c99a76ce6dd",
    "0.9.0.dev0+2": "2ee573c3c96483a31a5bea1e1488296ed798c3fc",
    "0.10.0.dev0": "59a8beecbec22cbaf7992f8771ed5fd51c2790b7",
    "0.11.0.dev0": "d82571cca29a52a3c297a11d58f4d7e657599201",
    "0.12.0": "5ef83d1a80146cc1f9fcdd83b5c8027cda1bb703",
    "0.13.0": "899dfe1ae8519713fc99972ac3803cd996090b4c",
    "0.14.0": "a8cdea72ca28e3a1265f7b8365e768572fa0cc4f",
    "0.15.0": "96b1e09c36cf4e1a94ace7dfbd34ed4685ab7713",
    "0.16.0": "b26de4355a5b42e5181d5afc790798ecb9fe19fa",
    "0.17.0": "86bf8890f3dc60c0ee9ec544f55abcbd1b3b39eb",
    "0.18.0": "e6a612c16924aab261ac14a48dd1919542202849",
}
"""Version → commit. A second release with the same version has a suffix after ``+``, as a local version has."""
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
    folder = unpacked(version, directory)

    def begin(name: str, *flags: str, **more: Any) -> Process:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("PYTHONPATH", str(folder))
            patch.setenv("PYTHONSAFEPATH", "1")  # Otherwise the checkout in the working directory comes first.
            return start(name, *flags, **more)

    return begin
