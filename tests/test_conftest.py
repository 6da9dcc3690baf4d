"""What ``conftest.py`` does for the suite: which worker runs a slow test, and which test a leak fails."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests import loopback
from tests.conftest import workers_for

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parent.parent
VARIABLES = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
CONFTEST = "from tests.conftest import *\nloopback.way = lambda: None\n"
TESTS = "import pytest\n@pytest.mark.slow\ndef test_slow(): pass\ndef test_quick(): pass\n"


@pytest.mark.parametrize(("cores", "for_quick", "for_all"), [(1, 2, 2), (2, 3, 4), (4, 6, 8), (64, 8, 8)])
def test_pytest_uses_more_workers_than_cores_up_to_a_maximum(cores: int, for_quick: int, for_all: int) -> None:
    assert workers_for(cores, has_slow_tests=False) == for_quick
    assert workers_for(cores, has_slow_tests=True) == for_all


def test_slow_tests_of_all_files_go_to_one_worker(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text(CONFTEST)
    for number in range(4):
        (tmp_path / f"test_{number}.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-p", "xdist.plugin", "-n", "2", "-v", "-o", "markers=slow"]
    output = subprocess.check_output(command, cwd=tmp_path, env=os.environ | VARIABLES, text=True)
    passed = re.findall(r"\[(gw\d)\].* PASSED \S+::test_(slow|quick)", output)
    assert len(passed) == 8, output
    assert len({worker for worker, _ in passed}) == 2, output
    assert len({worker for worker, kind in passed if kind == "slow"}) == 1, output


SEEDED = """
import pytest
from tests.tiers import scaled
@pytest.mark.parametrize("seed", range(scaled(10)))
def test_seed(seed): pass
"""


@pytest.mark.parametrize(("options", "seeds"), [([], 10), (["-m", "not slow"], 3)])
def test_seeded_tests_try_fewer_seeds_when_slow_tests_are_deselected(
    tmp_path: Path, options: list[str], seeds: int
) -> None:
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_seeded.py").write_text(SEEDED)
    command = [sys.executable, "-m", "pytest", *options]
    output = subprocess.check_output(command, cwd=tmp_path, env=os.environ | VARIABLES, text=True)
    assert f" {seeds} passed" in output


SURROUNDINGS = """
import os, pathlib, pytest, socket
@pytest.mark.slow
def test_slow(worker_id):
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()):
        pathlib.Path(worker_id).write_text(os.readlink("/proc/self/ns/net"))
    assert os.geteuid() == 1000
    assert "CapEff:\\t0000000000000000" in pathlib.Path("/proc/self/status").read_text()
"""


def test_each_pytest_worker_gets_its_own_network_namespace_even_without_root(tmp_path: Path) -> None:
    as_user = ["unshare", "--map-user=1000", "--map-group=1000"]
    if not loopback.succeeds(*as_user, *loopback.LAUNCHER, sys.executable, "-c", "import dkv"):
        pytest.skip(f"needs {loopback.NEEDS}")
    (tmp_path / "conftest.py").write_text("from tests.conftest import *\n")
    for number in range(2):
        (tmp_path / f"test_{number}.py").write_text(SURROUNDINGS)
    command = [*as_user, sys.executable, "-m", "pytest", "-p", "xdist.plugin", "-n", "2", "-o", "markers=slow"]
    subprocess.run([*command, "--basetemp", "data"], cwd=tmp_path, env=os.environ | VARIABLES, check=True)
    networks = {(tmp_path / worker).read_text() for worker in ("gw0", "gw1")}
    assert len(networks - {os.readlink("/proc/self/ns/net")}) == 2


def test_a_leaked_socket_fails_a_test_in_the_file_that_leaked_it(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_1.py").write_text("import socket\ndef test_leak(): cycle = [socket.socket()]; cycle += [cycle]\n")
    (tmp_path / "test_2.py").write_text("import gc\ndef test_innocent(): gc.collect()\n")
    command = [sys.executable, "-m", "pytest", "-v", "-W", "error"]
    output = subprocess.run(
        command, cwd=tmp_path, env=os.environ | VARIABLES, text=True, capture_output=True, check=False
    ).stdout
    assert re.search("test_leak (ERROR|FAILED)", output), output
    assert "test_innocent PASSED" in output


def test_an_unhandled_connection_error_fails_the_test_even_if_it_occurred_in_a_subprocess(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text(CONFTEST)
    imports = "from dkv.runtime import connection_errors as errors\n"
    (tmp_path / "test_1.py").write_text(f"{imports}def test_inside(): errors.ConnectionErrors().note(0, KeyError())\n")
    logged = "(tmp_path / 'n1.log').write_text('\"connection_errors\":1')"
    (tmp_path / "test_2.py").write_text(f"def test_process(tmp_path): {logged}\n")
    (tmp_path / "test_3.py").write_text("def test_innocent(): pass\n")
    command = [sys.executable, "-m", "pytest", "-v", "--basetemp", "data"]  # This file's own search skips that name.
    output = subprocess.run(
        command, cwd=tmp_path, env=os.environ | VARIABLES, text=True, capture_output=True, check=False
    ).stdout
    assert re.findall(r"::(\w+) ERROR", output) == ["test_inside", "test_process"], output


def test_a_nested_pytest_run_does_not_inherit_the_options_of_the_outer_run(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_1.py").write_text("import os\ndef test_it(): assert 'PYTEST_ADDOPTS' not in os.environ\n")
    variables = os.environ | VARIABLES | {"PYTEST_ADDOPTS": "--basetemp=data"}
    subprocess.run([sys.executable, "-m", "pytest"], cwd=tmp_path, env=variables, check=True)
    assert (tmp_path / "data").is_dir()
