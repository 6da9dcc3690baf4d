"""The testbed counts installed snapshots by the line that a node logs for each."""

import logging
from pathlib import Path
from unittest.mock import MagicMock

import pytest
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.experiment import rare_states
from dkv_harness.systems.supervised.dkv import DkvSystem

from dkv.raft import state


@pytest.mark.plain
def test_installed_snapshots_are_counted_from_the_log_lines_of_the_nodes(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.INFO, state.log.name):
        state.State.install(MagicMock(), MagicMock())
    run_dir = RunDir(tmp_path)
    for name, installs in (("n1", 0), ("n2", 1), ("n3", 2)):
        run_dir.log(name).parent.mkdir(parents=True)
        run_dir.log(name).write_text("ready\n" + caplog.text * installs)
    assert rare_states.in_logs(DkvSystem(run_dir, ClusterSpec()).logs())["installed snapshot"] == 3
