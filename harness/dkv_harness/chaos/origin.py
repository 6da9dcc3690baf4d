"""Finds the working directory in which a recorded run can be repeated.

A node command such as ``./my-raft`` and an adapter such as ``my_adapter:MyStore`` name files relative to the folder in
which the run was started. If the current folder has these files too, it is preferred. A replay then tests the program
that the user is working on, which may be in another checkout.
"""

import os
import re
import stat
from collections.abc import Collection
from pathlib import Path

PROJECT_FILES = ("Cargo.toml", "go.mod", "package.json", "pyproject.toml", "pom.xml", "deps.edn", "Makefile")
"""Files that mark a project's folder, for a command that names no file, such as ``cargo run``."""


def relative_names(system: str, node_command: str | None) -> set[str]:
    """Return the relative paths that the adapter's name and the node command may refer to.

    These are only guesses: most are ordinary words of the command that name no file. Paths of Python packages end in a
    slash.
    """
    words = re.findall(r"""[^\s'"=;&|]+""", node_command or "")
    modules = re.findall(r"\s-m\s*([\w.]+)", node_command or "") + re.findall(r"^([\w.]+):", system)
    names = {*words, *(module.replace(".", "/") + end for module in modules for end in ("/", ".py"))}
    return {name for name in names if not name.startswith(("/", "-")) and name.strip("./")}


def folder_for(names: Collection[str], here: Path, started_in: str | None, run: Path) -> Path:
    """Return the folder from which to repeat a recorded ``run``: the one that contains the most of the paths ``names``.

    The candidates are ``here``, ``started_in`` (the run's original working directory), and the ancestors of the run's
    directory. On a tie the earlier one wins. The ancestors help if a project was moved together with its runs, or if
    the run did not record its working directory. A world-writable ancestor such as /tmp is skipped.

    If no candidate has any of the paths, the choice between ``here`` and ``started_in`` is made by which has more of
    the ``PROJECT_FILES``.
    """
    known = [here, *([Path(started_in)] if started_in else [])]
    above = [folder for folder in run.resolve().parents if not folder.stat().st_mode & stat.S_IWOTH]
    found = max([*known, *above], key=lambda folder: _count(folder, names))
    if names and not _count(found, names):
        return max(known, key=lambda folder: _count(folder, PROJECT_FILES))
    return found


def _count(folder: Path, names: Collection[str]) -> int:
    """Count the names that exist in ``folder``.

    A name without a slash counts only if it is a file. Otherwise ``go run .`` would match the folders ~/go and /run.
    """
    return sum((os.path.exists if "/" in name else os.path.isfile)(folder / name) for name in names)
