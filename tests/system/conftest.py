"""A testbed for each test, ended whatever happens."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.system.processes import Process, Start
from tests.system.testbed import Testbed


@pytest.fixture
def testbed(tmp_path: Path) -> Iterator[Testbed]:
    """Nothing runs yet."""
    testbed = Testbed(tmp_path / "run")
    yield testbed
    testbed.down()


@pytest.fixture(scope="module")
def one_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Testbed]:
    """A running cluster that the tests of a file share."""
    testbed = Testbed(tmp_path_factory.mktemp("one-node") / "run")
    try:
        testbed.up(1)
        yield testbed
    finally:
        testbed.down()


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Start a node; all are killed at the end."""
    processes: list[Process] = []

    def begin(name: str, *flags: str, wait: bool = True, **more: Any) -> Process:
        process = Process(tmp_path, name, *flags, **more)
        processes.append(process)
        return process.wait_ready() if wait else process

    yield begin
    for process in processes:
        process.close()
