"""Whole clusters on the testbed's own disks: a store without hooks, and dkv."""

import asyncio
import math
import random
import shlex
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import psutil
import pytest
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.cluster.file_damage.damage import Aim, DamageKind
from dkv_harness.cluster.startup import NODE_COMMAND
from dkv_harness.errors import Refused, UsageError
from dkv_harness.experiment.nemesis import Nemesis
from dkv_harness.experiment.observer import Observer
from dkv_harness.experiment.target import build
from dkv_harness.faults.disk import mounts
from dkv_harness.faults.fault import Fault
from dkv_harness.history.records import FaultRecord, Phase
from dkv_harness.pytest_plugin import MakeCluster
from dkv_harness.systems import Adapter, Connection, Node

from tests.harness.command import PORT_OFFSET
from tests.system.idle_adapter import Idle, Nowhere
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.root]

PATIENCE_S = 60.0


@pytest.fixture(autouse=True)
def _with_disks() -> None:
    if reason := mounts.obstacle():
        pytest.skip(f"no disk faults from outside here: {reason}")


APPEND = """
import os, sys
log = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT | os.O_APPEND)
while True:
    os.write(log, b'x')
    os.fsync(log)
"""


class Appending(Idle):
    """It writes and flushes all the time, and ends at the first error."""

    def command(self, node: Node, nodes: Sequence[Node]) -> list[str]:
        return [sys.executable, "-c", APPEND, str(node.file("log"))]


PARAMETERS = {
    "disk-full": {"full": True},
    "io-error": {"io_error": True},
    "slow-fsync": {"fsync_delay_s": 0.01},
    "power-loss": {"volatile_s": 0.0, "torn": False},
}


@pytest.mark.asyncio
@pytest.mark.parametrize("adapter", [Appending, Idle])
async def test_a_disk_fault_is_reported_as_effective_only_if_it_hit_the_programs_io(
    adapter: type[Adapter], tmp_path: Path
) -> None:
    target = build(ClusterSpec(system=adapter, nodes=1, port_offset=int(PORT_OFFSET), fuse=True), tmp_path)
    clock, records = asyncio.get_running_loop().time, list[FaultRecord]()
    world = target.world(clock)
    observer = Observer(world, clock, lambda _: None, lambda: None)

    async def until_met(fault: Fault) -> None:
        async with asyncio.timeout(PATIENCE_S):
            while adapter is Appending and fault.kind != "power-loss" and not await world.disks.disk_effects("n1"):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        await observer.poll(digests=False)

    await target.system.start()
    try:
        for kind, parameters in PARAMETERS.items():
            await observer.poll(digests=False)
            fault = Fault(number=1, kind=kind, start_s=0.0, duration_s=0.0, targets=("n1",), parameters=parameters)
            await Nemesis(world, 0, clock, records.append, prolong=until_met).run([fault])
        fired = {record.kind: record.fired for record in records if record.phase is Phase.PROBE}
        assert fired == dict.fromkeys(PARAMETERS, adapter is Appending)
        assert await world.dead(["n1"]) == ()
        assert target.system.crashes() == []
    finally:
        await target.system.stop()


@pytest.mark.asyncio
async def test_a_failure_of_the_testbeds_file_system_is_not_blamed_on_the_node(tmp_path: Path) -> None:
    target = build(ClusterSpec(system=Idle, nodes=1, port_offset=int(PORT_OFFSET), fuse=True), tmp_path)
    await target.system.start()
    try:
        (server,) = (
            child for child in psutil.Process().children() if "dkv_harness.faults.disk.server" in child.cmdline()
        )
        server.kill()
        with pytest.raises(Refused):
            await target.disks.disk_effects("n1")
        with pytest.raises(Refused, match="file system under n1 has failed, so there is no verdict on the nodes"):
            target.system.crashes()
    finally:
        await target.system.stop()


class Choosy(Idle):
    """It refuses to start with an empty data directory, once it has had a file there."""

    def command(self, node: Node, nodes: Sequence[Node]) -> list[str]:
        script = 'cd "$0"; [ -e ../lives -a ! -e file ] && exit 1; echo >> file; echo >> ../lives; exec sleep 200'
        return ["sh", "-c", script, node.data_dir]


@pytest.mark.asyncio
async def test_disk_faults_still_work_on_a_node_after_its_files_are_replaced(tmp_path: Path) -> None:
    target = build(ClusterSpec(system=Choosy, nodes=1, port_offset=int(PORT_OFFSET), fuse=True), tmp_path)
    system, lives = target.system, tmp_path / "nodes/n1/lives"

    async def until_life(number: int) -> None:
        await until(lambda: not (not lives.exists() or len(lives.read_text()) < number))

    await system.start()
    try:
        async with asyncio.timeout(PATIENCE_S):
            await until_life(1)
            await system.kill(["n1"])
            await system.corrupt("n1", Aim(DamageKind.LOSE_FILE), random.Random(1))
            await system.launch(["n1"])
            while not await system.replace_if_refusing("n1"):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            await until_life(2)
        assert (await system.cut_power(["n1"], None))["n1"].writes == 1
        assert system.layout[0].file("file").read_text() == "\n"
    finally:
        await system.stop()


class Lazy(Idle):
    """It writes one file at its first start, and leaves that to the kernel."""

    writeback_s = 1000.0

    def command(self, node: Node, nodes: Sequence[Node]) -> list[str]:
        return [
            "sh",
            "-c",
            'cd "$0"; [ -e ../began ] || echo one > file; echo > ../began; exec sleep 200',
            node.data_dir,
        ]

    async def connect(self, node: Node, nodes: Sequence[Node]) -> Connection:
        node.file("../began").stat()
        return Nowhere()


@pytest.mark.parametrize(("writeback_s", "stays"), [(None, True), (math.inf, False)])
def test_unflushed_data_survives_a_power_loss_only_if_older_than_the_writeback_delay(
    dkv_cluster: MakeCluster, tmp_path: Path, writeback_s: float | None, stays: bool
) -> None:
    cluster = dkv_cluster(n=1, system=Lazy, fuse=True, writeback_s=writeback_s, port_offset=int(PORT_OFFSET))
    with cluster.power_off("all"):
        assert [file.read_text() for file in tmp_path.rglob("data/file")] == ["one\n"] * stays


@pytest.mark.filterwarnings("ignore:the test was over before any of its faults began")
def test_enabling_all_faults_does_not_mount_a_fuse_file_system_unless_requested(
    dkv_cluster: MakeCluster, tmp_path: Path
) -> None:
    cluster = dkv_cluster(n=1, system=Idle, faults="all", port_offset=int(PORT_OFFSET))
    assert not [*tmp_path.rglob(mounts.LOG)]
    with pytest.raises(UsageError, match="fuse=True"):
        cluster.power_off("all")


@pytest.mark.parametrize("is_rolled", [False, True])
def test_a_disk_full_fault_stays_active_when_the_node_restarts(dkv_cluster: MakeCluster, is_rolled: bool) -> None:
    cluster = dkv_cluster(n=3, fuse=True, port_offset=int(PORT_OFFSET))
    run_dir = cluster.cluster.run_dir

    def write_error() -> str:
        """Write in the node's mount namespace, since only that has the disk. Return "" for a success."""
        program = "import pathlib, sys; pathlib.Path(sys.argv[1]).write_text('data')"
        command = [*run_dir.load().node("n3").entry, sys.executable, "-c", program, run_dir.data("n3") / "probe"]
        return subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=False).stderr

    with cluster.disk_full("n3"):
        if is_rolled:
            cluster.roll("n3")
        else:
            cluster.cluster.restart("n3")
        assert "No space left" in write_error()
    assert write_error() == ""


def test_dkv_keeps_a_write_through_a_power_loss_a_full_disk_and_damage(
    dkv_cluster: MakeCluster, tmp_path: Path
) -> None:
    command = shlex.join([*NODE_COMMAND, "--on-damage", "stop"])
    cluster = dkv_cluster(n=3, fuse=True, node_command=command, port_offset=int(PORT_OFFSET))
    with cluster.client(timeout_s=PATIENCE_S) as client:
        client.set("colour", "green")
        with cluster.power_off("all"):
            pass
        assert client.get("colour") == "green"
        with cluster.fill_disk("follower"):
            client.set("colour", "red")
        with cluster.corrupt("follower", "lose-file", file="journal"):
            pass
    assert [*tmp_path.rglob("data.damaged-1")], "it was replaced, under its mount"
    cluster.history.assert_linearizable()
