"""Where pytest's workers share their ports, the slow tests all run at one worker."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parent.parent
CONFTEST = "from tests.conftest import *\nloopback.can_be_had = lambda: False\n"
TESTS = "import pytest\n@pytest.mark.slow\ndef test_slow(): pass\ndef test_quick(): pass\n"


def test_slow_tests_of_all_files_go_to_one_worker(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text(CONFTEST)
    for number in range(4):
        (tmp_path / f"test_{number}.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-p", "xdist.plugin", "-n", "2", "-v", "-o", "markers=slow"]
    variables = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    output = subprocess.check_output(command, cwd=tmp_path, env=os.environ | variables, text=True)
    passed = re.findall(r"\[(gw\d)\].* PASSED \S+::test_(slow|quick)", output)
    assert len(passed) == 8, output
    assert len({worker for worker, _ in passed}) == 2, output
    assert len({worker for worker, kind in passed if kind == "slow"}) == 1, output
