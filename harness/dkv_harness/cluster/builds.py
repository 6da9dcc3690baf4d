"""A build is a dkv that the testbed can start: this installation, a checkout, an unpacked wheel or an environment.

``bench --build`` measures one beside another, and the upgrade scenario begins with an older one. ``part`` tells a run's
manifest which commit, command and machine made it.
"""

from __future__ import annotations

import json
import os
import platform
import shlex
import subprocess
import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import dkv
from dkv_harness.errors import UsageError

GIT_S = 5.0
ASKED_S = 60.0
"""For a build to tell its version and to compile its modules."""
ASK = """
import compileall, json, os, platform, dkv
place = os.path.dirname(dkv.__file__)
compileall.compile_dir(place, quiet=2)
print(json.dumps([getattr(dkv, "BUILD", dkv.__version__), place, platform.python_version()]))
"""
"""Asks a build for its version, and keeps its bytecode: else each start of a node would compile two hundred modules."""


@dataclass(frozen=True, slots=True)
class Build:
    """A dkv that can be started. ``name`` is what a run calls it; ``version`` has its commit, if that is known."""

    name: str
    version: str
    command: str | None = None
    """What starts a node, as a shell reads it; None for this installation's own."""
    python: tuple[str, ...] = ()
    """What starts a Python that imports this build, for its command and its client library."""


def this_build(node_command: str | None = None) -> Build:
    """This installation. Nothing is known of a ``node_command`` that replaces it, so the version stays ours."""
    return Build("dkv", _version(dkv.BUILD, git()), node_command, tuple(_python_with(Path(dkv.__file__).parents[1])))


def builds(folders: Iterable[Path]) -> tuple[Build, ...]:
    """The builds in these folders, each with a name of its own. Raises UsageError for a folder without any."""
    found: dict[str, Build] = {}
    for build in map(_build, folders):
        names = (build.name, *(f"{build.name}-{number}" for number in range(2, len(found) + 2)))
        name = next(name for name in names if name not in found)
        found[name] = replace(build, name=name)
    return tuple(found.values())


def _build(folder: Path) -> Build:
    """A virtual environment runs by its own Python; a checkout or an unpacked wheel by ours, with our libraries, so
    that dkv is all that differs."""
    if (folder / "dkv" / "__init__.py").is_file():
        python = _python_with(folder)
    elif (folder / "bin" / "python").is_file():
        python = [str(folder.absolute() / "bin" / "python"), "-P"]
    else:
        raise UsageError(
            f"--build {folder}: no dkv is there. It wants a checkout, a virtual environment that has dkv, or an "
            "unpacked wheel (`python -m zipfile -e WHEEL FOLDER`)"
        )
    asked = subprocess.run([*python, "-c", ASK], capture_output=True, text=True, timeout=ASKED_S, check=False)
    if asked.returncode:
        said = (asked.stderr.strip().splitlines() or ["nothing"])[-1]
        raise UsageError(f"--build {folder}: its dkv cannot be imported: {said}")
    version, place, of_python = json.loads(asked.stdout)
    commit = git(Path(place))
    name = "-".join(filter(None, ("dkv", *(word.strip("()") for word in version.split()), commit)))
    command = shlex.join([*python, "-m", "dkv", "serve"])
    return Build(name, f"{_version(version, commit)}, Python {of_python}", command, tuple(python))


def _python_with(folder: Path) -> list[str]:
    return ["env", f"PYTHONPATH={folder.resolve()}", sys.executable, "-P"]


def _version(version: str, commit: str) -> str:
    return f"dkv {version}" + (f", commit {commit}" if commit else "")


def part(program: Sequence[str]) -> dict[str, Any]:
    """The manifest's fields for a run, or a part of one, that begins now. ``program`` precedes this process's flags."""
    return {
        "began": datetime.now(UTC).isoformat(timespec="seconds"),
        "git": git(),
        "command": shlex.join([*program, *sys.argv[1:]]),
        "host": {
            "system": platform.platform(),
            "processors": os.cpu_count(),
            "memory_bytes": os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"),
            "load_average_before": os.getloadavg()[0],
        },
    }


def git(package: Path = Path(__file__).parent) -> str:
    """The commit of the checkout that the package belongs to, "" where there is none.

    A package that is installed in some project's virtual environment lies in that checkout and is no part of it.
    """

    def told(*words: str) -> str:
        command = ["git", "-C", str(package), *words]
        return subprocess.run(command, capture_output=True, text=True, timeout=GIT_S, check=False).stdout.strip()

    try:
        return told("describe", "--always", "--dirty") if told("ls-files", "__init__.py") else ""
    except (OSError, subprocess.TimeoutExpired):
        return ""
