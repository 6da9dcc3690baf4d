"""``up --system`` and the verbs that work on another system's cluster."""

import json
import shutil
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.command import PORT_OFFSET, Harness
from tests.harness.systems.real_nodes import STORE

pytestmark = pytest.mark.slow


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[Harness]:
    harness = Harness(tmp_path / "run", timeout_s=200)
    yield harness
    harness.run("down")
    assert harness.processes() == []


def states(harness: Harness, *verb: str) -> dict[str, str]:
    done = harness.run("-o", "json", *verb)
    assert done.code == 0, done.out + done.err
    return {node["name"]: node["state"] for node in done.last["nodes"]}


@pytest.mark.skipif(shutil.which("etcd") is None, reason="no etcd on PATH (Debian: etcd-server)")
def test_testbed_commands_run_an_etcd_cluster_and_refuse_dkv_only_faults(harness: Harness) -> None:
    assert [*states(harness, "up", "3", "--system", "etcd", "-d", "--port-offset", PORT_OFFSET)] == ["n1", "n2", "n3"]
    assert sorted(states(harness, "kill", "leader").values()) == ["killed", "running", "running"]
    assert set(states(harness, "start", "all").values()) == {"running"}
    assert sorted(states(harness, "pause", "follower").values()) == ["paused", "running", "running"]
    shown = harness.run("-o", "json", "top", "--once").last
    assert shown["adapted"]
    assert sorted(card["state"] for card in shown["cards"]) == ["paused", "running", "running"]
    assert any(card["applied"] for card in shown["cards"])
    harness.run("kill", next(card["name"] for card in shown["cards"] if card["state"] == "running"))
    assert "NO QUORUM" in harness.run("status").out
    assert "NO QUORUM" in harness.run("top", "--once").out
    assert harness.run("kill", "all").code == 0  # To stop without a majority takes etcd many seconds.
    assert "`isolate` is for dkv, and the cluster in" in harness.run("isolate", "n1").err
    assert "holds a cluster of etcd" in harness.run("up", "--system", "nats").err


def test_testbed_commands_work_on_a_system_that_reports_no_roles(harness: Harness) -> None:
    up = ("up", "2", "--system", "maelstrom", "--node-command", STORE, "-d", "--port-offset", PORT_OFFSET)
    assert "--tls is for dkv, not for maelstrom" in harness.run(*up, "--tls").err
    assert "ended with exit code 1" in harness.run(*up, "--node-command", "false").err
    assert "HEALTHY · 2 of 2 nodes answer" in harness.run(*up).out
    assert "DEGRADED · 1 of 2 nodes answer" in harness.run("kill", "n2").out
    with subprocess.Popen(harness.command("-o", "json", "ui"), stdout=subprocess.PIPE) as ui:
        try:
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            with opener.open(json.loads(ui.stdout.readline())["url"]) as page:
                assert b"1 of 2 nodes answer" in page.read()
        finally:
            ui.terminate()
    assert harness.run("down").code == 0
    assert harness.run("-o", "json", "up", "-d").last["resumed"]
    assert harness.run("status").code == 0
