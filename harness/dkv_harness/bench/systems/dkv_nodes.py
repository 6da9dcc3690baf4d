"""dkv as a contender: ``dkv serve`` as ``up`` starts it, but without fault ports, whose hooks cost something.

It is this installation, or another build of dkv beside it: a release, another branch.
"""

from __future__ import annotations

import json
import random
import shlex
import subprocess
import sys
import time
from collections.abc import Iterable
from dataclasses import dataclass, replace
from pathlib import Path

import dkv
from dkv_harness.bench.contenders import STATUS_S, Standing
from dkv_harness.bench.dialects import DkvDialect
from dkv_harness.bench.http_contender import HttpContender
from dkv_harness.bench.recording import git
from dkv_harness.cluster import startup
from dkv_harness.cluster.cluster import Cluster
from dkv_harness.cluster.exchange import Unanswered, exchange
from dkv_harness.errors import Undecided, UsageError
from dkv_harness.systems import crashes

ASKED_S = 60.0
"""For a build to tell its version and to compile its modules."""
ASK = """
import compileall, json, os, platform, dkv
place = os.path.dirname(dkv.__file__)
compileall.compile_dir(place, quiet=2)
print(json.dumps([getattr(dkv, "BUILD", dkv.__version__), place, platform.python_version()]))
"""
"""Its bytecode is kept, as ours is: else each start of a node would compile two hundred modules."""


@dataclass(frozen=True, slots=True)
class Build:
    """A dkv that can be started. ``name``: as a system of the run; ``version``: with its commit, if that is known.
    ``command``: what starts a node, as a shell reads it; None for this installation's own."""

    name: str
    version: str
    command: str | None = None


def this_build(node_command: str | None = None) -> Build:
    """This installation; or what somebody starts instead, of which nothing else is known."""
    return Build("dkv", _version(dkv.BUILD, git()), node_command)


def builds(folders: Iterable[Path]) -> tuple[Build, ...]:
    """Those in the folders, no two of one name. Raises UsageError for a folder without any."""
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
        python = ["env", f"PYTHONPATH={folder.resolve()}", sys.executable, "-P"]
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
    return Build(name, f"{_version(version, commit)}, Python {of_python}", shlex.join([*python, "-m", "dkv", "serve"]))


def _version(version: str, commit: str) -> str:
    return f"dkv {version}" + (f", commit {commit}" if commit else "")


class DkvNodes(HttpContender):
    """See ``Contender``."""

    durability = "fsync on a majority of disks before the answer"
    batch_max = 1_000
    dialect = DkvDialect()

    def __init__(self, path: Path, count: int, build: Build, port_offset: int = 0) -> None:
        super().__init__(path, count, crashes.dkv_sign, port_offset)
        self.name, self._build = build.name, build

    def version(self) -> str:
        """With the commit, where it is known."""
        return self._build.version

    async def start(self) -> None:
        """As ``up``, whose stopwatch it is too: the founder first, then the others, until all vote."""
        self._fresh()
        began = time.time()
        plan = startup.prepare(self.run_dir, self.count, self._build.command, self._port_offset)
        self._launch(plan.roster, plan.held)

        def wait(supervisor: subprocess.Popen[bytes]) -> None:
            serving = startup.wait_serving(Cluster(self.run_dir, random.Random(), lambda _: None), supervisor, began)
            self.first_write_s = serving.first_write_s
            if serving.all_voters_s is None:
                raise Undecided("dkv serves, but not every node votes: the machine is too busy, or something is wrong")

        await self._serving(wait)

    def standing(self, address: str) -> Standing | None:
        """By ``/status``."""
        try:
            status = exchange(address, "GET", "/status", timeout_s=STATUS_S).body
        except Unanswered:
            return None
        if not isinstance(status, dict) or status.get("role") not in ("leader", "follower") or not status.get("leader"):
            return None
        return Standing(status["role"] == "leader", int(status["term"]))
