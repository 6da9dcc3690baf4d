"""The small limits that episodes draw, as a node reads them."""

import shlex

import pytest
from dkv_harness.chaos.episodes.settings import episode_settings, small_limits
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.experiment.node_settings import configured

from dkv.config import load


def config_of(path, settings):
    file = shlex.split(configured(path, "dkv serve", settings))[-1]
    return load({"id": "n1", "data_dir": str(path / "data"), "config": file}, {})


@pytest.mark.parametrize("has_load", [False, True])
def test_a_node_accepts_all_randomly_chosen_limit_settings_unchanged(tmp_path, has_load):
    drawn = [small_limits(seed, ClusterSpec(), {}, has_load=has_load) for seed in range(20)]
    for limits in drawn:
        config = config_of(tmp_path, episode_settings(1, ClusterSpec()) | limits)
        for name, value in limits.items():
            table = config.integrity if name == "scrub_interval_s" else config.raft_options
            assert getattr(table, name) == float(value)
    assert all(len({limits[name] for limits in drawn}) > 1 for name in drawn[0])


@pytest.mark.parametrize("name", ["append_bytes", "window_bytes", "keep_bytes"])
@pytest.mark.parametrize("value", [7, 512, 4_000_000])
def test_randomly_chosen_limits_do_not_override_or_conflict_with_a_users_setting(tmp_path, name, value):
    for seed in range(8):
        limits = small_limits(seed, ClusterSpec(), {name: value}, has_load=False)
        assert getattr(config_of(tmp_path, {name: value} | limits).raft_options, name) == value


def test_the_send_window_stays_small_if_the_user_configures_a_small_append_size():
    assert small_limits(1, ClusterSpec(), {"append_bytes": 100}, has_load=False)["window_bytes"] <= 1024
