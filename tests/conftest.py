"""What every test shares: hypothesis without a clock, repeatable where CI judges; and who may run beside whom."""

from __future__ import annotations

import compileall
import gc
import os
import re
import signal
import sys
from typing import Any

import pytest
from hypothesis import HealthCheck, settings

import dkv
from tests import loopback

PROCESSES = (
    "tests/system/",
    "tests/loadtests/",
    "tests/zoo/",
    "tests/harness/cluster/",
    "tests/harness/live/",
    "tests/harness/systems/",
    "tests/harness/test_",
    "tests/dkv/gossip/test_agent_interop.py",
    "tests/dkv/gossip/test_real_agent.py",
)
"""Where tests start nodes or agents."""

APART = (
    "tests/harness/test_check",
    "tests/harness/test_messages.py",
    "tests/harness/test_terminal.py",
    "tests/zoo/test_zoo.py::test_each_",
    "tests/zoo/test_zoo.py::test_the_settings_",
)
"""Those among them that start no cluster: at most a lone node, on ports that the kernel picks."""

# Nothing depends on time: machines are noisy, and speed belongs into benchmarks. A failure prints how to repeat it.
TIMELESS = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow], print_blob=True)
settings.register_profile("ci", TIMELESS, derandomize=True)
settings.register_profile("dev", TIMELESS)
settings.load_profile("ci" if os.environ.get("CI") else "dev")


def _starts_clusters(nodeid: str) -> bool:
    return nodeid.startswith(PROCESSES) and not nodeid.startswith(APART)


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node: Any) -> None:
    node.workerinput["own_loopback"] = loopback.can_be_had()


def pytest_configure(config: pytest.Config) -> None:
    if getattr(config, "workerinput", {}).get("own_loopback"):
        loopback.enter()
    # What a process ignores its children ignore: under a shell's background job none of them would heed Ctrl-C.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_sessionstart(session: pytest.Session) -> None:
    """Images for containers often set PYTHONDONTWRITEBYTECODE. Each node and command that a test starts would then
    translate its sources anew, which is half of its start."""
    if sys.dont_write_bytecode and not hasattr(session.config, "workerinput"):
        for folder in ("dkv", "harness", "tests"):
            compileall.compile_dir(session.config.rootpath / folder, quiet=2, rx=re.compile(r"/test_\w+\.py$"))


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Those with clusters first: they take longest, and the rest finds room beside them."""
    items.sort(key=lambda item: not _starts_clusters(item.nodeid))


def pytest_collection_finish() -> None:
    """Modules and ten thousand tests stay to the end, and each full collection of garbage would go through them."""
    gc.collect()
    gc.freeze()


def pytest_runtest_setup(item: pytest.Item) -> None:
    """The fixture ``inside`` has a double for its replica."""
    if dkv.FORM == "compiled" and (item.get_closest_marker("plain") or "inside" in getattr(item, "fixturenames", ())):
        pytest.skip("needs the plain form")


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Any:
    """Tests go file by file: a module's fixtures are made once, and xdist counts all scopes after each test.

    Where the workers share their ports, all tests with clusters go to one worker, and the others run beside them.
    """
    from xdist.scheduler import LoadScopeScheduling

    class Scheduling(LoadScopeScheduling):
        def _split_scope(self, nodeid: str) -> str:
            return "processes" if _starts_clusters(nodeid) and not loopback.can_be_had() else nodeid.partition("::")[0]

    return Scheduling(config, log)
