"""Computes a fingerprint that shows whether the programs under test are the same as in an earlier run.

A version number cannot show that, since it stays the same while a bug is being fixed.
"""

import hashlib
import json
import os
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

import dkv
from dkv_harness.chaos.origin import relative_names
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.configuration.spec import words_of
from dkv_harness.experiment.files import CLUSTER, MANIFEST
from dkv_harness.systems.adapter import Adapter

PROGRAMS = "programs.json"
"""The name of the file in a run's directory that lists a hash of each file named on the nodes' command lines."""


def fingerprint(adapter: Adapter | None, node_command: str | None) -> str:
    """Return a hash that changes when the programs under test change.

    It covers the version, the files that a node's command names, and the source of the adapter or of dkv. It does not
    cover files that a program loads by itself. An adapter can account for those in its ``version``.
    """
    words = [*map(str, adapter.program)] if adapter else [*words_of(node_command)] if node_command else []
    names = _named_by(words)
    if adapter is None:
        names += sorted(map(str, Path(dkv.__file__).parent.rglob("*.py")))
    else:
        names += [getattr(sys.modules.get(base.__module__), "__file__", None) or "" for base in type(adapter).__mro__]
    digest = hashlib.sha256(f"{dkv.BUILD} {adapter.version() if adapter else ''}".encode())
    for name in filter(os.path.isfile, dict.fromkeys(names)):
        digest.update(_digest(name))
    return digest.hexdigest()


def note_programs(run: Path) -> None:
    """After a run, record a hash of each file that its nodes' command lines named, in the file ``PROGRAMS``.

    This complements ``fingerprint``, which is computed before the run. Some adapters reveal their program's path only
    when they build a node's command line, which needs an existing cluster.
    """
    roster = RunDir(run / CLUSTER).load()
    lines = [line for node in (roster.nodes if roster else ()) for line in node.commands]
    digests = {}
    began_ns = (run / MANIFEST).stat().st_mtime_ns
    for name in sorted({name for line in lines for name in _named_by(line)}):
        if not Path(name).resolve().is_relative_to(run.resolve()):
            has_changed = Path(name).stat().st_ctime_ns > began_ns
            digests[name] = "changed during the run" if has_changed else _digest(name).hex()
    (run / PROGRAMS).write_text(json.dumps(digests, indent=1) + "\n")


def has_same_programs(run: Path) -> bool:
    """Whether the program files that ``run`` used are unchanged since ``note_programs`` recorded their hashes.

    Returns False if that cannot be determined.
    """
    try:
        noted = json.loads((run / PROGRAMS).read_bytes())
        return all(_digest(name).hex() == digest for name, digest in noted.items())
    except OSError, ValueError:
        return False


def _named_by(words: Sequence[str]) -> list[str]:
    """Return the files that a command line names."""
    names = [*filter(None, map(shutil.which, words[:1])), *words, *sorted(relative_names("", " ".join(words)))]
    return [*filter(os.path.isfile, names)]


def _digest(name: str) -> bytes:
    try:
        with Path(name).open("rb") as file:
            return hashlib.file_digest(file, "sha256").digest()
    except PermissionError:  # A program may be executable but unreadable.
        return str(Path(name).stat().st_mtime_ns).encode()
