"""The plugin, as other people's tests use it: a valid test passes, a broken node fails it with all that one needs."""

from __future__ import annotations

import asyncio
import itertools
import shlex
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from dkv_harness.errors import UsageError
from dkv_harness.pytest_plugin import MakeCluster

from dkv.client import Client, DkvError
from tests.system.test_chaos import FORGETFUL

pytestmark = pytest.mark.slow

THEIRS = """
def test_theirs(dkv_cluster):
    cluster = dkv_cluster(n=1, node_command={command!r}, port_offset=4600)
    with cluster.client() as client:
        for number in range(20):
            client.set(f"k{{number}}", f"v{{number}}")
            client.set(f"other{{number}}", "v")
            client.delete(f"k{{number}}")
    cluster.history.assert_linearizable()
"""
"""It reads nothing: the cluster does, before it judges."""


GUESTS = """
import asyncio

import pytest


@pytest.fixture(scope="session")
def shared(dkv_cluster_factory):
    return dkv_cluster_factory(n=1, port_offset=4600)


@pytest.mark.asyncio
@pytest.mark.parametrize("round", [1, 2])
async def test_a_coroutine(shared, round):
    async with shared.async_client(timeout_s=30) as client:
        await asyncio.gather(*(client.set(f"k{number % 3}", str(number)) for number in range(20)))
        assert await client.get("k0")
    shared.history.assert_linearizable()


@pytest.mark.asyncio
async def test_a_coroutine_with_a_cluster_of_its_own(dkv_cluster):
    cluster = dkv_cluster(n=1, port_offset=4600)
    with cluster.client(timeout_s=30) as client:
        client.set("colour", "green")
    cluster.history.assert_linearizable()


def test_plain(shared):
    with shared.client(timeout_s=30) as client:
        client.set("colour", "green")
    shared.history.assert_linearizable()
"""
INI = "[pytest]\nfilterwarnings = error\n"


@pytest.mark.parametrize(
    ("ini", "arguments", "passed"),
    [
        ("asyncio_default_fixture_loop_scope = function\n", ["-n", "2"], 4),
        ("markers = asyncio\n", ["-p", "no:asyncio", "-p", "no:xdist", "-k", "plain"], 1),
    ],
    ids=["coroutines, workers", "neither"],
)
def test_a_guest_in_a_project_where_warnings_are_errors(
    ini: str, arguments: list[str], passed: int, tmp_path: Path
) -> None:
    (tmp_path / "pytest.ini").write_text(INI + ini)
    (tmp_path / "test_guests.py").write_text(GUESTS)
    run = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "--basetemp", str(tmp_path / "base"), *arguments]
    done = subprocess.run([*run, "test_guests.py"], cwd=tmp_path, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"{passed} passed" in done.stdout


@pytest.mark.parametrize(
    ("wrong", "told"),
    [
        ({"port_offset": 5000}, "from 0 to 4800, not 5000"),
        ({"port_offset": -100}, "from 0 to 4800"),
        ({"n": 0}, "1 to 99 nodes"),
        ({"n": 100}, "1 to 99 nodes"),
        ({"time_s": float("nan")}, "not nan"),
        ({"time_s": float("inf")}, "up to 86400, not inf"),
        ({"node_command": ""}, "is empty"),
        ({"system": "pysyncobj", "tls": True}, "tls and tokens are for dkv"),
        ({"faults": "lunch"}, "lunch"),
    ],
    ids=str,
)
def test_what_no_cluster_can_be_is_refused(wrong: dict[str, Any], told: str, dkv_cluster: MakeCluster) -> None:
    with pytest.raises(UsageError, match=told):
        dkv_cluster(**{"n": 1, **wrong})


def test_faults_by_plan_and_by_hand(dkv_cluster: MakeCluster) -> None:
    cluster = dkv_cluster(n=3, faults="kill,pause", seed=3, time_s=5.0, port_offset=4500)
    done = 0
    with cluster.client(timeout_s=10.0) as client, cluster.client(timeout_s=10.0) as other:
        for number in itertools.count():
            if not cluster.tormented:
                break
            try:
                client.set(f"k{number % 5}", f"v{number}")
                assert other.get(f"k{number % 5}") == f"v{number}"
                done += 1
            except DkvError:
                continue  # recorded; what became of it is the checker's business
        cluster.heal()
        cluster.cluster.kill("leader", 9)
        client.set("k0", "after")
        assert other.get("k0") == "after"
    verdict = cluster.history.assert_linearizable()
    with cluster.client() as client:
        client.set("k0", "later")
    later = cluster.history.assert_linearizable()
    assert later.statistics["operations"] > verdict.statistics["operations"]
    assert done > 0
    assert {"linearizable", "progress", "equal digests", "crashes"} <= {check.name for check in verdict.checks}
    left_out = {check.name for check in verdict.checks if "not applicable" in check.detail}
    assert left_out == {"gossip converges", "revision order"}
    assert {"healthy before", "healthy after"} <= {each.name for each in verdict.assumptions if each.held}
    assert verdict.statistics["operations"] >= 2 * done


def test_a_test_that_did_nothing_shows_nothing(dkv_cluster: MakeCluster) -> None:
    cluster = dkv_cluster(n=1, port_offset=4500)
    with pytest.raises(AssertionError, match="no operation succeeded"):
        cluster.history.assert_linearizable()
    with cluster.kill("all"), cluster.client(timeout_s=0.01) as client:
        for _ in range(100):
            with pytest.raises(DkvError):
                client.get("k")
    with pytest.raises(AssertionError, match="no operation succeeded"):  # The first verdict's own write is none.
        cluster.history.assert_linearizable()
    with cluster.client(timeout_s=60) as client:
        client.set("k", "v")
    with pytest.raises(AssertionError, match="only 1 of 101 operations succeeded"):
        cluster.history.assert_linearizable()


def test_tls_tokens_and_a_writer_that_is_not_recorded(dkv_cluster: MakeCluster) -> None:
    cluster = dkv_cluster(n=1, tls=True, tokens=True, port_offset=4500)

    async def read() -> object:
        async with cluster.async_client(timeout_s=60) as client:
            return await client.get("order")

    with cluster.client(timeout_s=60) as client:
        client.set("order", "new")
    with cluster.kill("leader"):
        pass
    assert asyncio.run(read()) == "new"
    cluster.history.assert_linearizable()
    with Client(cluster.addresses, 60, ca=cluster.ca) as stranger, pytest.raises(DkvError, match="token"):
        stranger.get("order")
    assert cluster.root_token not in (None, cluster.token)
    with Client(cluster.addresses, 60, ca=cluster.ca, token=cluster.token) as application:
        application.set("order", "paid")
    assert asyncio.run(read()) == "paid"
    with pytest.raises(AssertionError, match="A writer that was not recorded may be the cause"):
        cluster.history.assert_linearizable()


def test_a_failure_says_the_sentence_the_report_and_the_command(tmp_path: Path) -> None:
    (tmp_path / "node.py").write_text(FORGETFUL)
    command = shlex.join([sys.executable, str(tmp_path / "node.py"), "serve"])
    (tmp_path / "test_theirs.py").write_text(THEIRS.format(command=command))
    run = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "--basetemp", str(tmp_path / "base")]
    done = subprocess.run([*run, "test_theirs.py"], cwd=tmp_path, capture_output=True, text=True, timeout=280)
    assert done.returncode == 1, done.stdout + done.stderr
    assert "although the key had been deleted" in done.stdout, done.stdout
    assert "not recorded" not in done.stdout
    assert "again:  pytest test_theirs.py::test_theirs" in done.stdout
    assert "--replay" not in done.stdout, "its plan has no operations: the test did them"
    (page,) = tmp_path.glob("base/**/report.html")
    assert str(page) in done.stdout
