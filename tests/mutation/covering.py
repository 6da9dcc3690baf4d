"""A pytest plugin that records which lines each test runs, or runs only the tests that a file lists.

coverage.py can tell tests apart only with its slow tracer. ``sys.monitoring`` reports each line once for each test.
"""

import inspect
import json
import resource
import sys
from collections import defaultdict
from pathlib import Path
from types import CodeType

import pytest

TOOL = 4
"""An id of ``sys.monitoring`` that Python does not assign to debuggers, coverage or profilers."""
MEMORY_BYTES_MAX = 4 << 30
"""A mutant can turn a loop into one that allocates for ever."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--record-lines", type=Path, help="Write the tests of each line into this JSON file.")
    parser.addoption("--only-tests", type=Path, help="Run only the tests whose ids this JSON file lists.")


def pytest_configure(config: pytest.Config) -> None:
    if sys.platform == "linux":
        resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    if file := config.getoption("record_lines"):
        config.pluginmanager.register(LineRecorder(config.rootpath, file))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if file := config.getoption("only_tests"):
        wanted = set(json.loads(file.read_bytes()))
        items[:] = [item for item in items if item.nodeid in wanted]


class LineRecorder:
    """Writes ``{path: {line: [test id]}}`` for the lines within the functions of ``dkv``.

    A module's other lines run only at its first import, and so would count for one arbitrary test.
    """

    def __init__(self, root: Path, file: Path) -> None:
        self._root = f"{root}/"
        self._file = file
        self._test = ""
        self._tests: dict[str, dict[int, list[str]]] = defaultdict(lambda: defaultdict(list))

    def pytest_collection_finish(self) -> None:
        sys.monitoring.use_tool_id(TOOL, __name__)
        sys.monitoring.register_callback(TOOL, sys.monitoring.events.LINE, self._note)
        sys.monitoring.set_events(TOOL, sys.monitoring.events.LINE)

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self._test = nodeid
        sys.monitoring.restart_events()

    def pytest_sessionfinish(self) -> None:
        sys.monitoring.free_tool_id(TOOL)
        self._file.write_text(json.dumps(self._tests))

    def _note(self, code: CodeType, line: int) -> object:
        path = code.co_filename.removeprefix(self._root)
        if path.startswith("dkv/") and code.co_flags & inspect.CO_OPTIMIZED:
            self._tests[path][line].append(self._test)
        return sys.monitoring.DISABLE
