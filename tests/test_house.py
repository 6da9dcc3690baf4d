"""Rules for the source that no linter knows. ``.ci/lint`` checks style, types and the directions of imports."""

import ast
import re
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
PACKAGES = ("dkv", "harness", "loadtests")


def sources(*roots: str) -> list[Path]:
    return [path for root in roots for path in sorted((ROOT / root).rglob("*.py"))]


def findings(check: Callable[[str, str], Iterator[str]], *roots: str) -> str:
    """What ``check`` finds, given each source's name and text: one line a finding, with the file's name in front."""
    texts = {str(path.relative_to(ROOT)): path.read_text() for path in sources(*roots)}
    assert texts, roots
    return "\n".join(f"{name}: {finding}" for name, text in texts.items() for finding in check(name, text))


def unexplained(name: str, text: str) -> Iterator[str]:
    if text.strip() and not Path(name).name.startswith("test_") and not ast.get_docstring(ast.parse(text)):
        yield "a module says what it is"


@pytest.mark.slow
def test_each_source_file_has_a_module_docstring() -> None:
    found = findings(unexplained, *PACKAGES, "tests")
    assert not found, found


def statements(node: ast.AST) -> Iterator[ast.AST]:
    """All statements and handlers within ``node``. It skips expressions, which take most of ``ast.walk``'s time."""
    for field in ("body", "handlers", "cases", "orelse", "finalbody"):
        for inner in getattr(node, field, ()):
            yield inner
            yield from statements(inner)


BROAD_EXCEPT = {
    "dkv/client/generators.py": "thrown into the steps, which clean up and raise it again",
    "dkv/client/observers.py": "the error of the application's callback is logged, and must change no result",
    "dkv/client/threads.py": "work that runs in place of a thread reports its error as the thread would",
    "dkv/api/server.py": "a bug in a handler becomes a 500 with its traceback in the log",
    "dkv/api/lane/hot.py": "the same, for a request without a task",
    "dkv/api/lane/bundled.py": "the same, for a write in a bundle",
    "dkv/raft/host.py": "ends the process",
    "dkv/raft/library.py": "becomes a FatalError",
    "harness/dkv_harness/cli/check.py": "becomes the verdict unknown: Python would exit with 1, another verdict",
    "harness/dkv_harness/exits.py": "becomes trouble with the testbed, for the same reason",
    "harness/dkv_harness/load/patches/raised.py": "fails the load test as dkv's defect, and not as the locustfile's",
    "dkv/runtime/daemon_thread.py": "a thread hands its error to whoever waits for its request",
    "harness/dkv_harness/workloads/owners/scripts/calling_thread.py": "the same, for a call of a blocking client",
}
"""File → why it may catch everything."""


def swallows_or_unpickles(name: str, text: str) -> Iterator[str]:
    for node in statements(ast.parse(text)):
        if isinstance(node, ast.ExceptHandler) and name not in BROAD_EXCEPT:
            caught = ast.unparse(node.type) if node.type else ""
            if caught not in ("", "Exception", "BaseException"):
                continue
            raises = any(isinstance(inner, ast.Raise) for inner in statements(node))
            ends_connection = re.search(rf"(end_connection\(.*, |\.fail\(){node.name}\)", ast.unparse(node))
            if not raises and not ends_connection:
                yield f"line {node.lineno} swallows every error"
        if isinstance(node, ast.Import | ast.ImportFrom):
            names = [alias.name for alias in node.names] + [getattr(node, "module", None) or ""]
            if any(module.split(".")[0] == "pickle" for module in names):
                yield f"line {node.lineno} imports pickle"


@pytest.mark.slow
def test_no_source_file_swallows_all_errors_or_imports_pickle() -> None:
    found = findings(swallows_or_unpickles, "dkv", "harness")
    assert not found, found


def test_the_source_checks_detect_missing_docstrings_pickle_imports_and_swallowed_errors() -> None:
    text = "import pickle\ndef run():\n    try: pass\n    except Exception: pass\n"
    assert [*unexplained("bad.py", text), *swallows_or_unpickles("bad.py", text)] == [
        "a module says what it is",
        "line 1 imports pickle",
        "line 4 swallows every error",
    ]


RUNS_TESTS = {
    "tests/harness/checker/twins.py": "runs tests on more seeds",
    "tests/sim/damage_mutants.py": "runs tests against mutants",
    "tests/sim/salvage_mutants.py": "runs tests against mutants",
}
"""File → why it may import test files."""


def imports_tests(name: str, text: str) -> Iterator[str]:
    if name in RUNS_TESTS or not re.search(r"(?<!def )\btest_", text):  # Parsing is slow, and few files need it.
        return
    for node in statements(ast.parse(text)):
        if isinstance(node, ast.Import | ast.ImportFrom) and re.search(r"\btest_", ast.unparse(node)):
            yield f"line {node.lineno} imports a test file: move what is shared into a support module"


@pytest.mark.slow
def test_shared_helpers_are_imported_from_support_modules_and_not_from_test_files() -> None:
    found = findings(imports_tests, "tests")
    assert not found, found


def test_the_import_check_detects_every_way_of_importing_a_test_file() -> None:
    forms = ["import tests.test_a", "from tests import b, test_a", "def f():\n    from .test_a import b"]
    assert [text for text in forms if not any(imports_tests("bad.py", text))] == []
    assert not any(imports_tests("good.py", "from tests.system.testbed import latest_run"))


LINUX_ONLY = re.compile(
    r"(.*\s)?/(proc|sys)/.*|ctypes|prctl|pidfd_\w+|f(data)?sync|posix_f(allocate|advise)|O_(DIRECT|TMPFILE|PATH|NOATIME)"
    r"|F_FULLFSYNC|TCP_(?!NODELAY)[A-Z_]+|CLOCK_BOOTTIME|sched_[gs]etaffinity|epoll|eventfd|timerfd_\w+|memfd_create"
    r"|pipe2|setns|sigtimedwait|sigwaitinfo|MSG_(MORE|NOSIGNAL)|SO_PEERCRED|io_counters|cpu_affinity|127\.0\.0\.[2-9]"
)
"""Names and texts that macOS lacks, or where they mean less, as ``fsync``."""
BESIDE_THE_DOOR = {
    "dkv/cli/lock_watchdog.py": {"CLOCK_BOOTTIME", "ctypes", "prctl"},  # It runs by its path, without dkv.
    "harness/dkv_harness/cluster/processes/control_groups.py": {"/proc/self/mountinfo"},
    "harness/dkv_harness/faults/disk/namespace.py": {"/proc/", "ctypes"},  # There is no substitute, as for networks.
    "harness/dkv_harness/faults/disk/operations.py": {"O_PATH", "/proc/self/fd/"},
    "harness/dkv_harness/faults/injectors/slow_flushes.py": {"ctypes", "prctl", "fsync", "fdatasync"},  # For `bench`.
    "harness/dkv_harness/bench/process_usage.py": {"io_counters"},  # `bench` refuses to run on other systems.
}


def linux_only(source: str) -> set[str]:
    """What the code has of LINUX_ONLY. Docstrings may speak of anything, and "fsync" is also a fault point's name."""
    nodes = list(ast.walk(ast.parse(source)))
    prose = {node.value for node in nodes if isinstance(node, ast.Expr)}
    words = {node.attr for node in nodes if isinstance(node, ast.Attribute)}
    words |= {node.name for node in nodes if isinstance(node, ast.alias)}
    texts = {node.value for node in nodes if isinstance(node, ast.Constant) and node not in prose} - {"fsync"}
    return {word for word in words | texts if isinstance(word, str) and LINUX_ONLY.fullmatch(word)}


@pytest.mark.slow
def test_linux_specific_calls_are_confined_to_one_module_in_each_package() -> None:
    found = {str(path.relative_to(ROOT)): linux_only(path.read_text()) for path in sources(*PACKAGES)}
    assert {"TCP_USER_TIMEOUT", "ctypes", "fsync"} <= found.pop("dkv/runtime/linux.py")
    assert {"/proc/self/stat", "prctl"} <= found.pop("harness/dkv_harness/runtime/linux.py")
    beside = {name: words - BESIDE_THE_DOOR.get(name, set()) for name, words in found.items()}
    assert {name: words for name, words in beside.items() if words} == {}
