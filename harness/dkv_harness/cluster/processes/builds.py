"""Describes the *builds*, or versions of dkv, that the testbed can start.

A build is this installation, a checkout, an unpacked wheel or a virtual environment. ``bench --build`` compares builds
with one another, and the upgrade scenario begins with an older one. ``part`` returns the fields by which a run's
manifest records its commit, command and machine.
"""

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
from dkv_harness.runtime import cpu_model
from dkv_harness.runtime.masking import masked_command

GIT_S = 5.0
ASKED_S = 60.0
"""The timeout for a build to report its version and to compile its modules."""
ASK = """
import compileall, json, os, platform, dkv
place = os.path.dirname(dkv.__file__)
compileall.compile_dir(place, quiet=2)
print(json.dumps([getattr(dkv, "BUILD", dkv.__version__), place, platform.python_version()]))
"""
"""A script that prints a build's version, its package directory and its Python version.

It also writes the build's bytecode, because otherwise each node would compile 200 modules as it starts.
"""


@dataclass(frozen=True, slots=True)
class Build:
    """A dkv that can be started. ``name`` labels it in a run's results. ``version`` includes its commit, if known."""

    name: str
    version: str
    command: str | None = None
    """The shell command that starts a node, or None to use the default command of this installation."""
    python: tuple[str, ...] = ()
    """The command that starts a Python which imports this build, for its command line and its client library."""


def this_build(node_command: str | None = None) -> Build:
    """Return a ``Build`` for the dkv of this installation.

    If ``node_command`` is given, the version that it starts is unknown, so this installation's version is still
    reported.
    """
    return Build("dkv", _version(dkv.BUILD, git()), node_command, tuple(_python_with(Path(dkv.__file__).parents[1])))


def builds(folders: Iterable[Path]) -> tuple[Build, ...]:
    """Return the builds in these folders, each with a distinct name. Raises UsageError for a folder without one."""
    found: dict[str, Build] = {}
    for build in map(_build, folders):
        names = (build.name, *(f"{build.name}-{number}" for number in range(2, len(found) + 2)))
        name = next(name for name in names if name not in found)
        found[name] = replace(build, name=name)
    return tuple(found.values())


def _build(folder: Path) -> Build:
    """Return the build in a folder.

    A virtual environment runs with its own Python. A checkout or an unpacked wheel runs with our Python and libraries,
    so that only dkv differs.
    """
    if (folder / "dkv" / "__init__.py").is_file():
        python = _python_with(folder)
    elif (folder / "bin" / "python").is_file():
        python = [str(folder.absolute() / "bin" / "python"), "-P"]
    else:
        raise UsageError(
            f"--build {folder}: no dkv is there. Expected a checkout, a virtual environment that has dkv, or an "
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
    """Return the manifest fields (start time, commit, command, machine) for a run or a part of a run that begins now.

    The recorded command is ``program`` followed by this process's arguments, with secrets masked.
    """
    return {
        "began": datetime.now(UTC).isoformat(timespec="seconds"),
        "git": git(),
        "command": masked_command(*program, *sys.argv[1:]),
        "host": {
            "system": platform.platform(),
            "cpu_model": cpu_model.of_this_machine(),
            "processors": os.cpu_count(),
            "memory_bytes": os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"),
            "load_average_before": os.getloadavg()[0],
        },
    }


def git(package: Path = Path(__file__).parent) -> str:
    """Return the Git commit of the checkout that tracks the directory ``package``, or "" if no checkout tracks it.

    Being inside a checkout is not enough. The package may be installed in a virtual environment within the checkout of
    an unrelated project.
    """

    def output(*words: str) -> str:
        command = ["git", "-C", str(package), *words]
        return subprocess.run(command, capture_output=True, text=True, timeout=GIT_S, check=False).stdout.strip()

    try:
        return output("describe", "--always", "--dirty") if output("ls-files", "__init__.py") else ""
    except OSError, subprocess.TimeoutExpired:
        return ""
