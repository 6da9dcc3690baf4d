"""A run directory for each test."""

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from dkv_harness.cluster.configuration.rundir import RunDir

from tests.harness.command import Harness


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[Harness]:
    """An empty run directory; whatever a failed test leaves running is ended by process id."""
    harness = Harness(tmp_path / "run")
    yield harness
    if RunDir(tmp_path / "run").supervisor_pid() is not None:
        harness.run("down")
    for process in harness.processes():
        process.send_signal(signal.SIGKILL)
