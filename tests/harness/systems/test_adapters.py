"""Every adapter against its real system, and how adapters are found."""

import asyncio
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import psutil
import pytest
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.errors import NodeDied, Refused, Undecided, UsageError
from dkv_harness.experiment.target import adapter_for, build
from dkv_harness.runtime.awake_clock import AwakeDeadline
from dkv_harness.systems import (
    Ability,
    Adapter,
    Connection,
    Mismatch,
    Node,
    NotApplied,
    Role,
    Status,
    Unsupported,
    Version,
    registry,
)
from dkv_harness.systems.etcd import Etcd
from dkv_harness.systems.nats import Nats
from dkv_harness.systems.supervised import adapted
from dkv_harness.systems.supervised.adapted import AdaptedSystem

from tests.harness.command import PORT_OFFSET
from tests.harness.systems.real_nodes import PATIENCE_S, is_gone
from tests.waiting import until


async def agreed_digest(system: AdaptedSystem) -> str | None:
    async with asyncio.timeout(PATIENCE_S):
        while len(found := set((await system.digests()).values())) > 1 or None in found:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    return found.pop()


@pytest.mark.slow
@pytest.mark.asyncio
@pytest.mark.parametrize("name", ["etcd", "zookeeper", "nats", "redis", "pysyncobj"])
async def test_each_adapter_starts_restarts_and_stops_its_real_system_without_crashes(
    name: str, tmp_path: Path
) -> None:
    # A busy machine must not bring about an election, and with it an unknown outcome.
    settings = {"pysyncobj": {"connectionRetryTime": 0, "raftMinTimeout": 2, "raftMaxTimeout": 3}}.get(name)
    try:
        adapter = registry.find(name)(settings=settings)
        system = AdaptedSystem(
            adapter, RunDir(tmp_path / "a cluster"), ClusterSpec(system=name, nodes=3, port_offset=int(PORT_OFFSET))
        )
    except Refused as refusal:
        pytest.skip(str(refusal))
    await system.start()
    client = system.client(PATIENCE_S)
    try:
        before = await agreed_digest(system)
        assert await client.read("k") == Version(None)
        first = await client.write("k", "één")
        assert await client.read("k") == first
        second = await client.cas("k", first, "2")
        assert (second.token > first.token) == adapter.ordered_tokens
        with pytest.raises(Mismatch):
            await client.cas("k", Version(None), "3")
        assert await client.delete("k") in (True, None)
        assert await client.cas("k", Version(None), "again") == await client.read("k")
        with pytest.raises(Mismatch):
            await client.cas("k", first, "3")
        assert await agreed_digest(system) != before
        roles = {sample.node: sample.role for sample in (await system.survey()).samples.values()}
        is_old_nats = isinstance(adapter, Nats) and not adapter.can_sync  # It has no page that tells terms.
        assert sorted(roles.values()) == (["member"] * 3 if is_old_nats else ["follower", "follower", "leader"])
        victim = min(roles, key=roles.__getitem__)
        await system.kill([victim])
        assert [node for node, digest in (await system.digests()).items() if digest is None] == [victim]
        await system.launch([victim])
        await agreed_digest(system)
    finally:
        await client.close()
        await system.stop()
    assert system.crashes() == []
    assert adapter.version()[-1].isdigit()


class Nowhere(Connection):
    async def read(self, key: str) -> Version:
        return Version(None)

    async def write(self, key: str, value: str) -> Version:
        return Version(value)

    def close(self) -> None: ...


class Scripted(Adapter):
    """A script that starts the real server as its child, and a sidecar."""

    def command(self, node: Node, nodes: Sequence[Node]) -> list[str]:
        return ["sh", "-c", 'sleep 200 & echo $! > "$0"; wait', str(node.file("server.pid"))]

    def sidecars(self, node: Node, nodes: Sequence[Node]) -> list[list[str]]:
        return [["sh", "-c", 'echo $$ > "$0"; exec sleep 200', str(node.file("sidecar.pid"))]]

    async def connect(self, node: Node, nodes: Sequence[Node]) -> Connection:
        return Nowhere()


@pytest.mark.slow
@pytest.mark.asyncio
@pytest.mark.parametrize("sidecar_crashes", [False, True])
async def test_all_processes_of_a_node_end_after_a_kill_or_after_one_process_crashes(
    sidecar_crashes: bool, tmp_path: Path
) -> None:
    system = AdaptedSystem(
        Scripted(), RunDir(tmp_path / "cluster"), ClusterSpec(system="scripted", nodes=1, port_offset=int(PORT_OFFSET))
    )
    await system.start()
    try:
        files = [system.layout[0].file(name) for name in ("server.pid", "sidecar.pid")]
        await until(lambda: all(file.exists() and file.read_text() for file in files))
        server, sidecar = (psutil.Process(int(file.read_text())) for file in files)
        await system.pause(["n1"])
        await until(lambda: server.status() == sidecar.status() == psutil.STATUS_STOPPED)
        if sidecar_crashes:
            sidecar.kill()
        else:
            await system.kill(["n1"])
        await until(lambda: is_gone(server) and is_gone(sidecar))
    finally:
        await system.stop()
    assert system.crashes() == (["n1 ended by signal 9 by itself"] if sidecar_crashes else [])


class Lingering(Adapter):
    """After SIGTERM it goes on until the file ``go`` is there, as etcd does while it hands its leadership over."""

    def command(self, node: Node, nodes: Sequence[Node]) -> list[str]:
        on_term = 'touch "$0/told"; until [ -e "$0/go" ]; do sleep 0.05; done; exit 0'
        return ["sh", "-c", f"trap '{on_term}' TERM; echo $$ >> \"$0/lives\"; sleep 200 & wait", node.data_dir]

    async def connect(self, node: Node, nodes: Sequence[Node]) -> Connection:
        return Nowhere()


@pytest.mark.slow
@pytest.mark.asyncio
async def test_healing_restarts_a_node_whose_stop_was_interrupted(tmp_path: Path) -> None:
    target = build(ClusterSpec(system=Lingering, nodes=1, port_offset=int(PORT_OFFSET)), tmp_path / "cluster")
    await target.system.start()
    try:
        lives, told, go = (target.system.layout[0].file(name) for name in ("lives", "told", "go"))
        await until(lives.exists)
        fault = asyncio.create_task(target.system.terminate(["n1"]))
        await until(told.exists)
        fault.cancel()
        asyncio.get_running_loop().call_later(0.5, go.touch)
        await target.world(time.monotonic).heal_all()
        assert go.exists(), "healed while the node was still on its way out"
        await until(lambda: len(lives.read_text().split()) == 2)
    finally:
        await target.system.stop()
    assert target.system.crashes() == []


@pytest.mark.slow
@pytest.mark.asyncio
async def test_the_error_for_a_node_that_cannot_start_has_its_exit_code_and_output(tmp_path: Path) -> None:
    adapter = Etcd(["sh", "-c", "echo no such flag; exit 5"])
    system = AdaptedSystem(
        adapter, RunDir(tmp_path / "cluster"), ClusterSpec(system="broken", nodes=1, port_offset=int(PORT_OFFSET))
    )
    with pytest.raises(NodeDied, match=r"(?s)exit code 5.*no such flag"):
        await system.start()


@pytest.mark.slow
@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("error", "raised"), [(Unsupported("only echo"), Refused), (NotApplied("no leader"), Undecided)]
)
async def test_a_failing_or_slow_system_start_reports_the_reason(
    error: NotApplied, raised: type[Exception], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Refusing(Lingering):
        def command(self, node: Node, nodes: Sequence[Node]) -> list[str]:
            return ["sleep", "200"]

        async def status(self, node: Node, nodes: Sequence[Node]) -> Status:
            return Status(Role.MEMBER)

        async def connect(self, node: Node, nodes: Sequence[Node]) -> Connection:
            if said:
                monkeypatch.setattr(AwakeDeadline, "is_over", True)
            raise error

    monkeypatch.setattr(adapted, "WRITE_S", 0.01)
    monkeypatch.setattr(adapted, "SAY_EVERY_S", 0.0)
    system, said = (
        AdaptedSystem(Refusing(), RunDir(tmp_path), ClusterSpec(system="mine", nodes=2, port_offset=int(PORT_OFFSET))),
        list[str](),
    )
    system.say = said.append
    with pytest.raises(raised, match=error.code):
        await system.start()
    assert [words.endswith("ended with no leader") for words in said[:1]] == [True] * (raised is Undecided)


def test_an_adapter_is_found_through_the_entry_point_of_an_installed_package(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (package := tmp_path / "mine-1.dist-info").mkdir()
    (package / "METADATA").write_text("Name: mine\nVersion: 1\n")
    (package / "entry_points.txt").write_text("[dkv_harness.systems]\nmine = dkv_harness.systems.etcd:Etcd\n")
    monkeypatch.setattr(sys, "path", [*sys.path, str(tmp_path)])
    assert registry.find("mine") is Etcd
    with pytest.raises(UsageError, match="maelstrom, mine, or your own"):
        registry.find("yours")


@pytest.mark.parametrize(
    ("fields", "workload", "kind", "told"),
    [
        ({"operations": ("read",)}, "register", UsageError, "must have read and write"),
        ({"abilities": frozenset({Ability.DISK})}, "register", UsageError, "has disk, which only dkv"),
        ({}, "set", UsageError, "needs a cas"),
        ({"program": ("store-of-my-dreams",)}, "register", Refused, "program store-of-my-dreams not found"),
    ],
)
def test_an_unusable_adapter_or_unsupported_workload_is_refused(
    fields: dict[str, Any], workload: str, kind: type[Exception], told: str
) -> None:
    with pytest.raises(kind, match=told):
        adapter_for(type("Mine", (Scripted,), fields), workload, None)
