"""The settings that nodes get, and the probe that asks a node command whether it accepts small limits."""

import shlex
import sys

from dkv_harness.experiment import node_settings

from dkv import config


def test_a_node_reads_each_setting_from_its_own_table(tmp_path):
    command = node_settings.configured(
        tmp_path, "dkv", {"keep_entries": 7, "history_changes": 8, "scrub_interval_s": 9}
    )
    read = config.load({"id": "n1", "data_dir": tmp_path / "n1", "config": shlex.split(command)[-1]}, {})
    assert (read.raft_options.keep_entries, read.history_changes, read.integrity.scrub_interval_s) == (7, 8, 9)


def test_probing_supported_settings_starts_no_node_even_if_a_wrapper_overrides_the_config(
    tmp_path, monkeypatch, capsys
):
    monkeypatch.setattr(node_settings, "PROBE_S", 20.0)
    own = tmp_path / "own.toml"
    own.write_text('rest = "127.0.0.1:0"\ngossip = "127.0.0.1:0"\nraft = "127.0.0.1:0"\n')
    output = tmp_path / "output"
    node = shlex.join([sys.executable, "-m", "dkv", "serve"])
    script = f'exec {node} "$@" --config {shlex.quote(str(own))} >{shlex.quote(str(output))} 2>&1'

    assert not node_settings.accepts_small_limits(shlex.join(["sh", "-c", script, "wrapper"]))
    assert "not a directory" in output.read_text()
    assert "did not report which settings it knows" in capsys.readouterr().err
