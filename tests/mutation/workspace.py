"""A copy of the checkout, in which a changed source file is tried against the fast tests that run the changed line."""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from enum import StrEnum
from pathlib import Path

import pytest

from tests.paths import ROOT

PYTEST = (sys.executable, "-m", "pytest", "-q", "-x", "-m", "not slow", "-p", "tests.mutation.covering")
TEST_TIMEOUT = ("--timeout=60", "--timeout-method=thread")
"""That method ends the process. After a signal, a thread that the mutant has blocked would keep it alive."""
LOG = "pytest.log"
TIMEOUT_FACTOR = 3
TIMEOUT_SLACK_S = 60
"""A mutant's tests get this time, plus ``TIMEOUT_FACTOR`` times what all tests took on the unchanged source.

pytest ends a single test that hangs much sooner, and that mutant counts as killed.
"""


class Fate(StrEnum):
    KILLED = "killed"
    TIMED_OUT = "timed out"
    SURVIVED = "survived"


class Workspace:
    """Replaces ``folder`` by a copy of the checkout, and records the lines that the tests in ``test_paths`` run."""

    def __init__(self, folder: Path, test_paths: Sequence[str]) -> None:
        self._folder = folder
        self._test_paths = test_paths
        shutil.rmtree(folder, ignore_errors=True)
        for name in ("dkv", "harness", "loadtests", "tests"):
            shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns("__pycache__"))
        for name in ("pyproject.toml", "README.md"):
            shutil.copy(ROOT / name, folder)
        began_s = time.monotonic()
        if run_pytest(folder, ["--record-lines=lines.json", *test_paths], None) != pytest.ExitCode.OK:
            sys.exit(f"The tests fail without a mutant, so nothing was measured. See {folder / LOG}")
        self._timeout_s = TIMEOUT_SLACK_S + TIMEOUT_FACTOR * (time.monotonic() - began_s)
        self._tests: dict[str, dict[str, list[str]]] = json.loads((folder / "lines.json").read_bytes())

    def source(self, path: str) -> str:
        return (self._folder / path).read_text()

    def fate_of(self, path: str, line: int, changed: str) -> Fate:
        """Run the tests of a line in a copy whose file has the text ``changed``. Several threads may do so at once."""
        with tempfile.TemporaryDirectory(prefix="mutant-", dir=self._folder.parent) as name:
            copy = Path(name)
            unwanted = shutil.ignore_patterns(LOG, ".pytest_cache", ".hypothesis")
            shutil.copytree(self._folder, copy, ignore=unwanted, copy_function=os.link, dirs_exist_ok=True)
            (copy / path).unlink()  # It is a link to the original.
            (copy / path).write_text(changed)
            code = run_pytest(copy, self._selection(copy, path, line), self._timeout_s)
        if code is None:
            return Fate.TIMED_OUT
        if code == pytest.ExitCode.NO_TESTS_COLLECTED:  # The mutant has changed the ids of its tests.
            return Fate.SURVIVED
        return Fate.SURVIVED if code == pytest.ExitCode.OK else Fate.KILLED

    def _selection(self, copy: Path, path: str, line: int) -> list[str]:
        """Return pytest's arguments. A line without recorded tests gets those of its file, or else all."""
        by_line = self._tests.get(path, {})
        tests = by_line.get(str(line)) or {test for of_line in by_line.values() for test in of_line}
        if not tests:
            return list(self._test_paths)
        (copy / "tests.json").write_text(json.dumps(list(tests)))
        files = sorted({test.partition("::")[0] for test in tests})
        own_folder = f"tests/{Path(path).parent}/"
        files.sort(key=lambda file: not file.startswith(own_folder))  # These are the likeliest to fail.
        return ["--only-tests=tests.json", *files]


def run_pytest(folder: Path, arguments: Sequence[str], timeout_s: float | None) -> int | None:
    """Return pytest's exit code, or None after the timeout. ``CI`` makes Hypothesis repeat its examples."""
    variables = os.environ | {"CI": "1", "PYTHONPATH": f"{folder}{os.pathsep}{folder / 'harness'}"}
    command = [*PYTEST, *TEST_TIMEOUT, *arguments]
    with (folder / LOG).open("wb") as log:
        process = subprocess.Popen(command, cwd=folder, env=variables, stdout=log, stderr=log, start_new_session=True)
    try:
        return process.wait(timeout_s)
    except subprocess.TimeoutExpired:
        return None
    finally:
        with suppress(ProcessLookupError, PermissionError):  # macOS raises the second for a group of zombies.
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
