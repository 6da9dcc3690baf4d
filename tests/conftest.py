"""What every test shares: hypothesis without a clock, repeatable where CI judges; and which worker runs what."""

import compileall
import gc
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
from dkv_harness.runtime.linux import processors
from hypothesis import HealthCheck, settings

import dkv
from tests import fork_server, loopback, tiers, time_shares
from tests.connection_errors import connection_errors, node_logs  # noqa: F401 - fixtures of every test

ONE_WORKER = "slow"
"""The xdist group of the slow tests where the workers share their ports: two clusters must not meet on a port."""

WORKERS_MAX = 8
"""With more, the longest files decide the time, and each worker holds all tests in memory."""

# Nothing depends on time: machines are noisy, and speed belongs into benchmarks. A failure prints how to repeat it.
TIMELESS = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow], print_blob=True)
settings.register_profile("ci", TIMELESS, derandomize=True)
settings.register_profile("dev", TIMELESS)
settings.load_profile("ci" if os.environ.get("CI") else "dev")


def is_fast(config: pytest.Config) -> bool:
    """Whether this run leaves the slow tests out."""
    return "not slow" in config.getoption("markexpr")


def workers_for(cores: int, has_slow_tests: bool) -> int:
    """Tests wait for timers, so there are more workers than cores. Quick tests wait less than real clusters do."""
    workers = cores * 2 if has_slow_tests else cores * 3 // 2
    return max(2, min(WORKERS_MAX, workers))


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """The number for ``-n auto``."""
    return workers_for(processors(), has_slow_tests=not is_fast(config))


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_setupnodes(specs: Sequence[Any]) -> None:
    if loopback.way() == "launch":
        for spec in specs:
            spec.python = shlex.join([*loopback.LAUNCHER, sys.executable])


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node: Any) -> None:
    node.workerinput["own_loopback"] = loopback.way()


def pytest_report_header(config: pytest.Config) -> list[str]:
    if config.getoption("numprocesses", None) and loopback.way() is None:
        return [f"slow tests share one worker: to run side by side they need {loopback.NEEDS}"]
    return []


def pytest_configure(config: pytest.Config) -> None:
    tiers.is_fast = is_fast(config)
    if getattr(config, "workerinput", {}).get("own_loopback") == "enter":
        loopback.enter()
    # What a process ignores its children ignore: under a shell's background job none of them would heed Ctrl-C.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    # Under nohup the same holds for SIGHUP. A handler that does nothing protects the tests, and is not inherited.
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda *_: None)


def pytest_sessionstart(session: pytest.Session) -> None:
    """Images for containers often set PYTHONDONTWRITEBYTECODE. Each node and command that a test starts would then
    translate its sources anew, which is half of its start. pytest would also rewrite the assertions of all test
    files at each collection."""
    if sys.dont_write_bytecode and not hasattr(session.config, "workerinput"):
        for folder in ("dkv", "harness", "tests"):
            compileall.compile_dir(session.config.rootpath / folder, quiet=2, rx=re.compile(r"/test_\w+\.py$"))
    sys.dont_write_bytecode = False


def pytest_collectstart() -> None:
    """Collection makes many objects and little garbage, so the collector rests until ``pytest_collection_finish``."""
    gc.disable()


def files_in_turn(items: Sequence[pytest.Item]) -> list[Path]:
    """The files with slow tests come first, so that no worker is left alone with a long one at the end.

    A checksum mixes the folders, so that clusters, which wait much, run beside simulations, which never do.
    """
    slow = {item.path for item in items if item.get_closest_marker("slow")}
    paths = sorted({item.path for item in items})
    return sorted(paths, key=lambda path: (path not in slow, zlib.crc32(path.name.encode())))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """The scheduler sees no markers. With ``loadgroup`` a worker reports groups, and the ids get ``@GROUP``."""
    if hasattr(config, "workerinput"):
        places = {path: place for place, path in enumerate(files_in_turn(items))}
        items.sort(key=lambda item: places[item.path])
    if hasattr(config, "workerinput") and not config.workerinput["own_loopback"]:
        config.option.loadgroup = True
        for item in items:
            if item.get_closest_marker("slow"):
                item.add_marker(pytest.mark.xdist_group(ONE_WORKER))


def pytest_collection_finish() -> None:
    """Modules and ten thousand tests stay to the end, and each full collection of garbage would go through them."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(20_000)  # Simulations and Hypothesis make many objects that die young.
    gc.enable()


def pytest_runtest_setup(item: pytest.Item) -> None:
    """The fixture ``inside`` has a double for its replica."""
    if dkv.FORM == "compiled" and (item.get_closest_marker("plain") or "inside" in getattr(item, "fixturenames", ())):
        pytest.skip("needs the plain form")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> None:
    fork_server.use(not item.get_closest_marker("real_starts"))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if config.getoption("numprocesses", None):
        reports = [each for found in terminalreporter.stats.values() for each in found]
        durations_s = [(each.nodeid, each.duration) for each in reports if isinstance(each, pytest.TestReport)]
        terminalreporter.section("time by folder, summed over the workers")
        terminalreporter.line("\n".join(time_shares.lines(durations_s)))


def pytest_unconfigure() -> None:
    for server in fork_server.SERVERS:
        server.close()


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop() -> None:
    """A pytest that a test starts must not take this run's options: with ``--basetemp`` it would delete our files."""
    os.environ.pop("PYTEST_ADDOPTS", None)


@pytest.fixture
def latin_1(tmp_path: Path) -> dict[str, str]:
    """The environment of a user whose locale has the encoding ISO 8859-1, and who tells Python to use it."""
    if not (shutil.which("localedef") and Path("/usr/share/i18n/locales/de_DE").exists()):
        pytest.skip("needs localedef and the package locales")
    subprocess.run(["localedef", "-i", "de_DE", "-f", "ISO-8859-1", tmp_path / "de_DE"], timeout=120, check=True)
    return {"LOCPATH": str(tmp_path), "LC_ALL": "de_DE", "PYTHONUTF8": "0", "PYTHONIOENCODING": ""}


@pytest.fixture(scope="module", autouse=True)
def collect_garbage() -> Iterator[None]:
    """A socket or file that was left open warns when it is collected. That is to fail the file that left it open, and
    not whichever test runs much later."""
    yield
    gc.collect()
    gc.freeze()  # What is left is mostly caches and reports, which the next 400 collections need not go through.


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Any:
    """Tests go file by file, so that a module's fixtures are made once.

    Where the workers share their ports, all slow tests go to one worker, and the quick ones run beside them.
    """
    from xdist.scheduler import LoadGroupScheduling

    class Scheduling(LoadGroupScheduling):
        def _split_scope(self, nodeid: str) -> str:
            return ONE_WORKER if nodeid.endswith(f"@{ONE_WORKER}") else nodeid.partition("::")[0]

        def _pending_of(self, workload: dict[str, dict[str, bool]]) -> int:
            for scope in [scope for scope, tests in workload.items() if all(tests.values())]:
                del workload[scope]  # Otherwise xdist counts through all finished tests after each report.
            return super()._pending_of(workload)

    config.option.loadscopereorder = False
    return Scheduling(config, log)
