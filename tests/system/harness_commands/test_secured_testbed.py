"""The verbs of the testbed on a cluster with TLS and tokens."""

import os
import random
import shlex
import signal
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
from dkv_harness.cluster.access import exchange as exchange_module
from dkv_harness.cluster.access import security
from dkv_harness.cluster.access.exchange import Credentials, KeptConnections, exchange
from dkv_harness.cluster.cluster import Cluster
from dkv_harness.cluster.configuration.rundir import RunDir

import dkv
from tests.harness.command import Harness

pytestmark = pytest.mark.slow


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[Harness]:
    made = Harness(tmp_path / "a run")
    yield made
    made.run("down")


def test_testbed_commands_work_on_a_cluster_with_tls_and_tokens(harness: Harness) -> None:
    up = harness.run("up", "1", "-d", "--tls", "--tokens")
    assert up.code == 0, up.err
    assert f"version {dkv.__version__} " in up.out
    exports = dict(shlex.split(line)[1].split("=", 1) for line in up.out.splitlines() if line.startswith("export "))
    root = Credentials(Path(exports["DKV_TLS_CA"]), Path(exports["DKV_TOKEN_FILE"]).read_text().strip())
    run_dir = RunDir(harness.directory)
    roster = run_dir.load()
    assert roster is not None
    user = security.client_credentials(run_dir, roster)

    def status(credentials: Credentials, path: str = "/v1/kv") -> int:
        return exchange(roster.nodes[0].rest, "GET", path, timeout_s=30.0, credentials=credentials).status

    assert status(root) == status(user) == 200
    assert status(user, "/v1/backup") == 403
    assert status(replace(root, token=None)) == 401
    assert status(replace(root, ca=None)) >= 400

    kept = KeptConnections()
    ask = partial(exchange, roster.nodes[0].rest, "GET", "/status", timeout_s=30.0, credentials=root, kept=kept)
    pid = ask().body["pid"]
    assert ask(credentials=replace(root, ca=None)).body["pid"] == pid, "only the kept connection has TLS"

    for verb in ("add", "transfer n2", "restart n1"):
        done = harness.run(*verb.split())
        assert done.code == 0, done.err
    assert ask().body["pid"] != pid, "a connection to the former process is not used again"
    kept.close()
    assert harness.node("n2")["url"].startswith("https://")
    assert "follower" in harness.run("top", "--once").out
    assert [harness.run(*verb.split()).code for verb in ("leave n1", "down", "clean")] == [0, 0, 0]
    assert not harness.directory.exists()


def test_polling_a_tls_cluster_reuses_its_connections(harness: Harness) -> None:
    assert harness.run("up", "1", "-d", "--tls").code == 0
    cluster, left = Cluster(RunDir(harness.directory), random.Random(), lambda _: None), iter(range(10, -1, -1))
    with mock.patch.object(exchange_module, "_connection", wraps=exchange_module._connection) as connect:
        cluster.wait(lambda survey: survey.leader and not next(left), 60, "ten polls")
    assert 1 <= connect.call_count < 10


def test_a_forwarded_write_succeeds_despite_a_frozen_leader_and_is_applied_once(harness: Harness) -> None:
    assert harness.run("up", "3", "-d", "--tls", "--tokens").code == 0
    run_dir = RunDir(harness.directory)
    roster = run_dir.load()
    user = security.client_credentials(run_dir, roster)
    nodes = {node["role"]: node for node in map(harness.node, ("n1", "n2", "n3"))}

    def increment() -> object:
        address, body = nodes["follower"]["url"].removeprefix("https://"), {"cmd": "incr", "key": "n"}
        reply = exchange(address, "POST", "/?forward=1", body, timeout_s=30.0, credentials=user)
        assert reply.status == 200, reply.body
        return int(reply.body["val"])

    assert increment() == 1
    os.kill(nodes["leader"]["pid"], signal.SIGSTOP)
    try:
        assert increment() == 2
    finally:
        os.kill(nodes["leader"]["pid"], signal.SIGCONT)
    assert increment() == 3


def test_a_cluster_starts_even_if_credential_variables_of_another_cluster_are_set(harness: Harness) -> None:
    harness.environ = {"DKV_TLS_CA": "another/ca.pem", "DKV_TOKEN_FILE": "another/root.token"}
    up = harness.run("up", "1", "-d")
    assert up.code == 0, up.err
