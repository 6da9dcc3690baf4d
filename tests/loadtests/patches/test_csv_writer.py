"""Locust's writer of ``--csv`` may wake up after its files were closed."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

PROGRAM = """
import sys
import locust
import gevent
from locust.env import Environment
from locust.stats import StatsCSVFileWriter
from dkv_harness.load.patches import runners

runners.install(lambda runner: None)
writer = StatsCSVFileWriter(Environment(), [0.5], sys.argv[1])
writing = gevent.spawn(writer.stats_writer)
gevent.sleep(0)
writer.close_files()
writing.get(timeout=60)
"""


def test_the_csv_writer_ends_without_a_traceback_after_its_files_are_closed(tmp_path):
    command = [sys.executable, "-c", PROGRAM, str(tmp_path / "run")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
    assert "Aggregated" in (tmp_path / "run_stats.csv").read_text()
