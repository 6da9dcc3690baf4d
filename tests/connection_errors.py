"""Fixtures that fail a test in which a node's ``dkv_connection_errors_total`` rises.

The node survives such an error, so a test would miss the bug. They read the log, as a killed node has no metrics.
"""

import logging
import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from dkv_harness.cluster.crashes import CONNECTION_ERROR

from dkv.runtime.connection_errors import MESSAGE, modules_of

LOGGERS = ("dkv.connections", "asyncio")
"""A server inside the test's process has no node around it, so the event loop logs what the node would count."""


class Heard(logging.Handler):
    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.errors: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        error, text = record.exc_info and record.exc_info[1], record.getMessage()
        is_served = error and any(name.startswith(("dkv.api.", "dkv.net.")) for name in modules_of(error))
        if record.name != "asyncio" or text.startswith(MESSAGE) or (is_served and "\ntransport: " in text):
            self.errors.append(self.format(record))


def logged_under(directory: Path) -> Iterator[str]:
    for folder, folders, names in os.walk(directory):
        folders[:] = [name for name in folders if name != "data"]  # It may be a mount whose process was ended.
        for path in (Path(folder, name) for name in names if name.endswith(".log")):
            if os.path.isfile(path) and os.access(path, os.R_OK):
                lines = path.read_text(errors="replace").splitlines()
                yield from (f"{path}: {line}" for line in lines if CONNECTION_ERROR in line)


@pytest.fixture(scope="module")
def node_logs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[set[str]]:
    """Search a file's temporary directories at its end, when its shared clusters have stopped. Yields those to skip."""
    base = tmp_path_factory.getbasetemp()
    skipped = set(os.listdir(base))
    yield skipped
    made = [base / name for name in set(os.listdir(base)) - skipped]
    if found := [line for path in made if not path.is_symlink() for line in logged_under(path)]:
        pytest.fail(f"a node has counted an unexpected error of a connection: {found[0]}")


@pytest.fixture(autouse=True)
def connection_errors(request: pytest.FixtureRequest, node_logs: set[str]) -> Iterator[None]:
    if request.node.get_closest_marker("breaks_connections"):
        node_logs.add(request.getfixturevalue("tmp_path").name)
        yield
        return
    heard = Heard()
    for name in LOGGERS:
        logging.getLogger(name).addHandler(heard)
    yield
    for name in LOGGERS:
        logging.getLogger(name).removeHandler(heard)
    if heard.errors:
        pytest.fail(f"an unexpected error has ended a connection: {heard.errors[0]}")
