"""The settings that nodes get."""

import shlex

from dkv_harness.experiment import node_settings

from dkv import config


def test_a_node_reads_each_setting_from_its_own_table(tmp_path):
    command = node_settings.configured(
        tmp_path, "dkv", {"keep_entries": 7, "history_changes": 8, "scrub_interval_s": 9}
    )
    read = config.load({"id": "n1", "data_dir": tmp_path / "n1", "config": shlex.split(command)[-1]}, {})
    assert (read.raft_options.keep_entries, read.history_changes, read.integrity.scrub_interval_s) == (7, 8, 9)
