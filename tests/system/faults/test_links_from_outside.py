"""Whole clusters whose links the kernel breaks: between nodes in a user's test, and between clients and nodes."""

import asyncio
import shlex
import sys
import time
from pathlib import Path

import pytest
from dkv_harness.errors import Refused, UsageError
from dkv_harness.faults.injectors import network_kernel, relay
from dkv_harness.pytest_plugin import MakeCluster
from dkv_harness.systems import NotApplied, Unknown

from tests import loopback
from tests.harness.command import PORT_OFFSET
from tests.system.chaos_command import chaos

pytestmark = [pytest.mark.slow, pytest.mark.root]

STORE = shlex.join([sys.executable, str(Path(__file__).parents[2] / "harness/systems/maelstrom_store.py")])
"""n1 keeps all data, and the other nodes pass requests on to it."""
OPTIONS = {"n": 2, "system": "maelstrom", "node_command": STORE, "port_offset": int(PORT_OFFSET)}
PATIENCE_S, DELAY_S = 60.0, 0.1


@pytest.fixture
def _with_relay() -> None:
    if reason := network_kernel.obstacle() or relay.obstacle():
        pytest.skip(f"no faults of links from outside here: {reason}")


@pytest.mark.usefixtures("_with_relay")
def test_the_fixture_cuts_and_slows_links_of_any_system_when_kernel_networking_is_enabled(
    dkv_cluster: MakeCluster,
) -> None:
    if loopback.way() != "enter":
        with pytest.raises(Refused, match="unshare -r pytest"):
            dkv_cluster(network="kernel", **OPTIONS)
        return
    cluster, other = (dkv_cluster(network="kernel", **OPTIONS) for _ in range(2))
    with cluster.client(timeout_s=PATIENCE_S) as client:
        client.set("colour", "green")
        with cluster.slow("n2", delay_s=DELAY_S):
            began_s = time.monotonic()
            assert read_at_n2(cluster, PATIENCE_S) == "green"
            assert time.monotonic() - began_s >= 2 * DELAY_S
        with cluster.cut("n2"):
            with pytest.raises((NotApplied, Unknown)):
                read_at_n2(cluster, 0.5)
            assert read_at_n2(other, PATIENCE_S) is None, "each cluster has a network of its own"
        with cluster.kill("n2"):
            assert client.get("colour") == "green"
    cluster.history.assert_linearizable()


def read_at_n2(cluster, timeout_s: float) -> str | None:
    client = cluster._hub.client(cluster._target.client_at("n2", timeout_s))

    async def read() -> str | None:
        try:
            return (await client.read("colour")).value
        finally:
            await client.close()

    return asyncio.run(read())


def test_link_faults_without_kernel_networking_are_refused_with_advice_to_enable_it(dkv_cluster: MakeCluster) -> None:
    with pytest.raises(UsageError, match='network="kernel" was not given'):
        dkv_cluster(faults="partition", **OPTIONS | {"n": 3})
    with pytest.raises(UsageError, match='network="kernel"'), dkv_cluster(**OPTIONS).cut("n2"):
        pass


@pytest.mark.usefixtures("_with_relay")
def test_a_chaos_run_is_valid_while_replies_to_clients_are_dropped(tmp_path: Path) -> None:
    options = ("--nodes", "1", "--time", "8", "--rate", "60", "--seed", "3", "--workload", "write")
    code, told = chaos(tmp_path / "run", *options, "--faults", "drop-replies")
    assert (code, told["validity"]) == (0, "valid"), told["sentence"]
    assert told["statistics"]["faults"]["drop-replies"] > 0
    assert told["statistics"]["info"] > 0
