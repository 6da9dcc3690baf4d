"""Where the load goes."""

from __future__ import annotations

import os
import random
from pathlib import Path

import pytest
from dkv_harness.bench.load.targets import NoCluster, find_access, find_nodes
from dkv_harness.cluster import roster
from dkv_harness.cluster.rundir import RunDir


def test_several_hosts_are_taken_as_they_are() -> None:
    nodes = find_nodes("http://127.0.0.1:1, 127.0.0.1:2", None, random.Random(0))
    assert nodes.known == ("127.0.0.1:1", "127.0.0.1:2")


def test_the_run_directory_names_the_nodes(tmp_path: Path) -> None:
    run_dir = RunDir(tmp_path)
    run_dir.save(roster.new_roster(2, 0, ("dkv",)))
    lock = run_dir.take_lock()
    assert lock is not None
    try:
        nodes = find_nodes(None, str(tmp_path), random.Random(0))
    finally:
        os.close(lock)
    assert nodes.known == ("127.0.0.1:30001", "127.0.0.1:30002")


def test_a_stopped_cluster_is_no_target(tmp_path: Path) -> None:
    RunDir(tmp_path).save(roster.new_roster(2, 0, ("dkv",)))
    with pytest.raises(NoCluster, match="dkv-harness up"):
        find_nodes(None, str(tmp_path), random.Random(0))


@pytest.mark.parametrize("host", ["nowhere", "127.0.0.1:9", "ftp://x:1"])
def test_a_host_that_is_none(host: str) -> None:
    with pytest.raises(NoCluster):
        find_nodes(host, None, random.Random(0))


@pytest.mark.parametrize("variable", ["DKV_TOKEN_FILE", "DKV_TLS_CA"])
@pytest.mark.parametrize("name", ["empty", "missing"])
def test_a_useless_file_is_told_by_its_variable(variable: str, name: str, tmp_path: Path) -> None:
    (tmp_path / "empty").touch()
    with pytest.raises(NoCluster, match=variable):
        find_access("127.0.0.1:1", None, {variable: str(tmp_path / name)})


def test_the_token_of_the_testbed_goes_to_no_other_host(tmp_path: Path) -> None:
    file = RunDir(tmp_path).root_token
    file.parent.mkdir()
    file.write_text("secret\n")
    assert find_access(None, str(tmp_path), {}).token == "secret"
    assert find_access("127.0.0.1:1", str(tmp_path), {}).token is None


def test_a_token_file_is_read_as_the_commands_read_it(tmp_path: Path) -> None:
    (tmp_path / "token").write_text("new\r\nold\r\n", "utf-8-sig")
    assert find_access("127.0.0.1:30001", None, {"DKV_TOKEN_FILE": str(tmp_path / "token")}).token == "new"
