"""Faults as context managers, on a cluster that a module's tests share: each has its effect, and is healed."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import suppress

import pytest
from dkv_harness.cluster import partitions
from dkv_harness.cluster.links import Broken
from dkv_harness.cluster.survey import State
from dkv_harness.errors import Refused, UsageError
from dkv_harness.fixtures.cluster import PytestCluster
from dkv_harness.pytest_plugin import MakeCluster

from dkv.client import DkvError
from tests.system.processes import PATIENCE_S, eventually

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster(dkv_cluster_factory: MakeCluster) -> Iterator[PytestCluster]:
    with dkv_cluster_factory(n=3, port_offset=4400) as cluster:
        yield cluster
    assert cluster.cluster.run_dir.supervisor_pid() is None


def write(cluster: PytestCluster, timeout_s: float = PATIENCE_S) -> None:
    with cluster.client(timeout_s) as client:
        client.set("key", str(time.monotonic()))


def state(cluster: PytestCluster, name: str) -> State:
    return cluster.cluster.survey().member(name).state


def broken(cluster: PytestCluster) -> Broken:
    return partitions.look(cluster.cluster.run_dir)


def test_a_leader_that_is_cut_off_is_replaced_and_the_report_shows_the_cut(cluster: PytestCluster) -> None:
    with cluster.cut("leader") as (old,):
        eventually(lambda: getattr(cluster.cluster.survey().leader, "name", old) != old, True)
        write(cluster)
    assert broken(cluster) == Broken()
    cluster.history.assert_linearizable()
    assert " cut " in (cluster.cluster.run_dir.path.parent / "report.txt").read_text()


def test_each_block_takes_back_only_its_own_fault(cluster: PytestCluster) -> None:
    with cluster.cut("n1", "n2", one_way=True):
        with cluster.cut("n1"), cluster.kill("n1"):
            assert state(cluster, "n1") is State.KILLED
        assert state(cluster, "n1") is State.RUNNING
        eventually(lambda: broken(cluster).cuts, {("n1", "n2")})
    assert broken(cluster) == Broken()


def test_slow_links_delay_a_write_by_both_ways(cluster: PytestCluster) -> None:
    with cluster.slow("all", delay_s=0.1):
        began_s = time.monotonic()
        write(cluster)
        assert time.monotonic() - began_s >= 0.19
    assert broken(cluster) == Broken()


def test_full_disks_take_no_write_until_the_block_ends(cluster: PytestCluster) -> None:
    with cluster.fill_disk("all"), pytest.raises(DkvError):
        write(cluster, 1.0)
    write(cluster)
    cluster.history.assert_linearizable()


def test_a_block_that_raises_is_healed(cluster: PytestCluster) -> None:
    with pytest.raises(Refused, match="n2 is down or under another fault"), cluster.pause("n2"), cluster.kill("n2"):
        pass
    assert state(cluster, "n2") is State.RUNNING


def test_heal_within_a_block_ends_its_fault_early(cluster: PytestCluster) -> None:
    with cluster.kill("follower") as (name,):
        cluster.heal()
        assert state(cluster, name) is State.RUNNING


@pytest.mark.asyncio
async def test_a_coroutine_heals_also_when_it_is_cancelled_on_its_way_in(cluster: PytestCluster) -> None:
    async with cluster.async_client(PATIENCE_S) as client, cluster.pause("follower") as (name,):
        await client.set("key", "async")
        assert state(cluster, name) is State.PAUSED
    with suppress(TimeoutError):
        async with asyncio.timeout(0), cluster.pause(name):
            pytest.fail("the block began although its time was up")
    await asyncio.get_running_loop().shutdown_default_executor()
    assert state(cluster, name) is State.RUNNING


def test_what_is_no_fault_is_refused(cluster: PytestCluster) -> None:
    with pytest.raises(UsageError, match="no node and no role is called 'n9'"), cluster.kill("n9"):
        pass
    with pytest.raises(UsageError, match="no link between n1 and n1"), cluster.cut("n1", "n1"):
        pass
    with pytest.raises(UsageError, match="delay_s is in seconds"):
        cluster.slow("n1", delay_s=200)
