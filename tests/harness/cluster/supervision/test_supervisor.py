"""The command lines with which the supervisor starts nodes, and the supervisor's end."""

import errno
import json
import subprocess
import sys
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest
from dkv_harness.cluster.configuration import roster
from dkv_harness.cluster.configuration.node_flags import Home, command_line
from dkv_harness.cluster.configuration.roster import Place
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.supervision.supervisor import Supervisor

THREE = roster.new_roster(3, 0, ("dkv", "serve"))
NEW = Home("/data")


def told_of(of: roster.Roster, name: str, home: Home) -> list[str]:
    """The contacts on that node's command line."""
    joins = [value for flag, value in pairwise(command_line(of, name, home)) if flag == "--join"]
    return joins[0].split(",") if joins else []


@pytest.mark.parametrize(
    ("founded", "name", "expected"),
    [
        (False, "n1", []),
        (False, "n2", ["127.0.0.1:11001"]),
        (False, "n3", ["127.0.0.1:11002"]),
        (True, "n1", ["127.0.0.1:11002", "127.0.0.1:11003"]),
        (True, "n3", ["127.0.0.1:11001", "127.0.0.1:11002"]),
    ],
)
def test_only_the_first_node_of_a_new_cluster_starts_without_addresses_to_join(
    founded: bool, name: str, expected: list[str]
) -> None:
    assert told_of(replace(THREE, founded=founded), name, NEW) == expected


def test_a_dkv_nodes_command_line_has_its_id_addresses_and_data_directory() -> None:
    assert command_line(THREE, "n1", NEW) == [
        *("dkv", "serve", "--id", "n1", "--rest", "127.0.0.1:30001", "--raft", "127.0.0.1:17001"),
        *("--data-dir", "/data"),
        *("--gossip", "127.0.0.1:11001", "--gossip-profile", "local", "--gossip-rpc", "127.0.0.1:14001"),
    ]


def test_the_gossip_key_flag_is_passed_only_to_an_encrypted_cluster() -> None:
    home = Home("/data", "/run/gossip.key")
    assert "--gossip-key" not in command_line(THREE, "n2", home)
    assert command_line(replace(THREE, encrypted=True), "n1", home)[-2:] == ["--gossip-key", "/run/gossip.key"]


def test_the_fault_port_flag_is_passed_to_all_nodes_when_fault_ports_are_enabled() -> None:
    broken = roster.new_roster(3, 200, ("dkv", "serve"), fault_ports=True)
    assert command_line(broken, "n2", NEW)[-2:] == ["--fault-port", "20202"]
    grown, node = roster.with_new_node(broken, 200)
    assert node.fault == "127.0.0.1:20204"
    assert "--fault-port" in command_line(grown, "n4", NEW)


def test_a_node_placed_on_another_host_starts_with_its_command_prefix_and_address() -> None:
    away = roster.new_roster(2, 0, ("dkv", "serve"), places=lambda number: Place(f"10.0.0.{number}", ("enter", "it")))
    command = command_line(away, "n2", NEW)
    assert command[:4] == ["enter", "it", "dkv", "serve"]
    assert {"10.0.0.2:30002", "10.0.0.2:11002", "10.0.0.2:14002"} <= set(command)
    assert told_of(away, "n2", NEW) == ["10.0.0.1:11001"]


SIGNALLED_WHILE_CLOSING = """
import asyncio.selector_events, signal, sys
from dkv_harness.cluster.supervision import supervisor

loop, name = asyncio.selector_events.BaseSelectorEventLoop, sys.argv.pop()
close = loop.close
loop.close = lambda self: (close(self), signal.raise_signal(signal.Signals[name]))
supervisor.main()
"""
"""Runs a supervisor that gets a signal after asyncio has closed its sockets, and before it removes its handlers."""


@pytest.mark.parametrize("name", ["SIGTERM", "SIGCHLD"])
@pytest.mark.slow
def test_a_signal_during_the_supervisors_shutdown_leaves_its_log_complete(tmp_path: Path, name: str) -> None:
    # The only node stops the supervisor.
    RunDir(tmp_path).save(roster.new_roster(1, 0, ("sh", "-c", "kill $PPID")))
    command = [sys.executable, "-c", SIGNALLED_WHILE_CLOSING, "--dir", str(tmp_path), name]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    assert [json.loads(line)["event"] for line in done.stderr.splitlines()] == ["started", "ended"]


@pytest.mark.slow
@pytest.mark.asyncio
async def test_adding_and_dropping_nodes_leaks_no_file_descriptors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Supervisor, "_launch", lambda *_: None)
    supervisor = Supervisor(RunDir(tmp_path), THREE, str(tmp_path), -1, None, "")
    before = psutil.Process().num_fds()
    for _ in range(10):
        await supervisor._drop(await supervisor._add({}))
    assert psutil.Process().num_fds() <= before


@pytest.mark.asyncio
async def test_adding_a_node_on_a_full_disk_names_the_folder_and_keeps_no_ports(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RunDir, "save", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    supervisor = Supervisor(RunDir(tmp_path), THREE, str(tmp_path), -1, None, "")
    reply = await supervisor._answer("add", {})
    assert reply["error"] == f"no node was added: {RunDir(tmp_path).path}: no space is left on that disk"
    assert not supervisor._held
