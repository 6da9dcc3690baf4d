"""A fault for each alert: the catalog's where it has one, else what a user or an operator would do wrong."""

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, ExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Any

from dkv_harness.cluster.file_damage.damage import Aim, DamageKind
from dkv_harness.faults.fault import ClusterShape, Draft, Family, Fault, Injection, Kind
from dkv_harness.faults.kinds.disks import DiskKind
from dkv_harness.faults.plan.drawing import WARM_UP_S
from dkv_harness.faults.world import World

from dkv.client import AsyncClient, DkvError, Retry
from dkv.errors import NoSpace
from dkv.store.versions_quota import SHARE
from tests.alerts.node import DISAGREE, FILES_MAX, STATE_BYTES_MAX
from tests.alerts.trial import FIRING_S, POLL_S, Stage, Trial
from tests.pki import Pki
from tests.system.commands import dkv
from tests.system.processes import PATIENCE_S

Lasting = Callable[..., AbstractAsyncContextManager[None]]
"""Takes the stage and the names of the nodes that are hit. The fault lasts while it is entered."""


class Mistake(Kind):
    """A kind of fault that is written as a context manager."""

    does = "makes the mistake of a user or an operator"
    family = Family.CLIENTS

    def __init__(self, lasting: Lasting, stage: Stage) -> None:
        self._lasting, self._stage, self._stack = lasting, stage, AsyncExitStack()

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        raise NotImplementedError("a trial plans its faults itself")

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        await self._stack.enter_async_context(self._lasting(self._stage, *nodes))
        return Injection(nodes, at_s=world.clock())

    async def probe(self, world: World, fault: Fault, injection: Injection) -> bool | None:
        """The mistake was made, or ``inject`` would have raised. Its effect is the alert, which the trial demands."""
        return True

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        await self._stack.aclose()


class DiskLow(DiskKind):
    """Leaves a disk little room. No write fails, so the only effect is the alert, which the trial demands."""

    async def probe(self, world: World, fault: Fault, injection: Injection) -> bool | None:
        return True


@asynccontextmanager
async def repeated(action: Callable[[], Awaitable[object]]) -> AsyncIterator[None]:
    async def repeat() -> None:
        for _ in range(round(FIRING_S / POLL_S)):
            with suppress(DkvError):
                await action()
            await asyncio.sleep(POLL_S)

    async with asyncio.TaskGroup() as group:
        task = group.create_task(repeat())
        yield
        task.cancel()


@asynccontextmanager
async def filled(stage: Stage, percent: int) -> AsyncIterator[None]:
    async with stage.system.session(stage.system.nodes, PATIENCE_S) as client:
        with suppress(NoSpace):
            for number in range(percent):
                await client.set(f"ballast/{number}", "v" * (STATE_BYTES_MAX // 100))
        yield
        await client.delete_prefix("ballast/")


@asynccontextmanager
async def filled_history(stage: Stage, percent: int) -> AsyncIterator[None]:
    async with stage.system.session(stage.system.nodes, PATIENCE_S) as client:
        await client.keep_history("ballast/", 3600)
        with suppress(NoSpace):
            for number in range(percent // 2):
                await client.set("ballast/key", str(number).ljust(int(STATE_BYTES_MAX * SHARE / 50)))
        yield
        await client.purge_history("ballast/key")


@asynccontextmanager
async def certified(stage: Stage, name: str, **validity: float) -> AsyncIterator[None]:
    stage.pki.issue(name, **validity)
    yield
    stage.pki.issue(name)


@asynccontextmanager
async def misconfigured(stage: Stage, **settings: Any) -> AsyncIterator[None]:
    addresses = [node.rest for node in stage.system.roster.nodes]
    client = AsyncClient(addresses, retry=Retry(max_attempts=1), **settings)
    async with client, repeated(partial(client.get, "key")):
        yield


@asynccontextmanager
async def leaking(stage: Stage, name: str) -> AsyncIterator[None]:
    host, _, port = stage.system.roster.node(name).rest.rpartition(":")

    async def leak() -> None:
        _, writer = await asyncio.wait_for(asyncio.open_connection(host, int(port)), PATIENCE_S)
        stack.callback(writer.close)
        writer.write(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")

    with ExitStack() as stack:
        for _ in range(FILES_MAX // 2):
            await leak()
        async with repeated(leak):
            yield


@asynccontextmanager
async def upgraded(stage: Stage, name: str) -> AsyncIterator[None]:
    async def restart() -> None:
        await stage.system.terminate([name])
        await stage.system.launch([name])

    marker = stage.pki.directory / f"{name}.upgraded"
    marker.touch()
    await restart()
    yield
    marker.unlink()
    await restart()


@asynccontextmanager
async def damaged(stage: Stage, name: str, *away: str) -> AsyncIterator[None]:
    await stage.system.kill([name, *away])
    await stage.system.corrupt(name, Aim(DamageKind.LOSE_FILE, "journal"), random.Random(0))
    await stage.system.launch([name])
    yield
    await stage.system.launch(away)


@asynccontextmanager
async def restored(stage: Stage, name: str) -> AsyncIterator[None]:
    data = stage.system.run_dir.data(name)
    await stage.system.terminate([name])
    kept = data.rename(stage.pki.directory / "kept")
    dkv("restore", kept, "--data-dir", data, "--id", name)
    await stage.system.launch([name])
    yield
    await stage.system.terminate([name])
    data.rename(stage.pki.directory / "restored")
    kept.rename(data)
    await stage.system.launch([name])


@asynccontextmanager
async def disagreeing(stage: Stage) -> AsyncIterator[None]:
    marker = stage.pki.directory / DISAGREE
    marker.touch()
    yield
    marker.unlink()


def planned(kind: str, *targets: str, times: int = 1, **parameters: Any) -> tuple[Fault, ...]:
    """One a second. They take no time in the plan, because the last one lasts until the alerts fire."""
    return tuple(
        Fault(number=n + 1, kind=kind, start_s=WARM_UP_S + n, duration_s=0.0, targets=targets, parameters=parameters)
        for n in range(times)
    )


def mistake(lasting: Lasting, **arguments: Any) -> Callable[[Stage], Kind]:
    return partial(Mistake, partial(lasting, **arguments))


TRIALS = {
    "kill": Trial("a follower dies", {"DkvNodeDown"}, planned("kill-follower", "follower")),
    "majority": Trial("both followers die", {"DkvMajorityLost"}, planned("kill", "follower", "follower")),
    "all": Trial("all nodes die", {"DkvMajorityLost"}, planned("kill-all", "all")),
    "isolate": Trial(
        "a follower is cut off",
        {"DkvNoLeader", "DkvVoterUnreachable", "DkvFollowerBehind"},
        planned("isolate-follower", "follower"),
    ),
    "link": Trial(
        "the link between the followers is cut", {"DkvLinkDown"}, planned("partition-bridge", "leader", "follower")
    ),
    "slow": Trial(
        "the followers' links take 150 ms",
        {"DkvWritesSlow"},
        planned("delay", "follower", "follower", shape={"delay_s": 0.15}),
    ),
    "transfers": Trial(
        "the leadership is handed on 10 times", {"DkvLeaderChanges"}, planned("transfer", "follower", times=10)
    ),
    "disk-full": Trial("a disk is full", {"DkvDiskFull"}, planned("disk-full", "follower", full=True)),
    "disk-slow": Trial(
        "each fsync of a node takes 0.2 s",
        {"DkvDiskSlow", "DkvNodeSlow"},
        planned("slow-fsync", "follower", fsync_delay_s=0.2),
    ),
    "group": Trial(
        "a node dies under 4 groups of 2 replicas",
        {"DkvGroupNoLeader", "DkvShardsUnsettled"},
        planned("kill-group-leader", "group-leader"),
        groups=4,
        replicas=2,
    ),
    "disk-low": Trial(
        "a disk has 200 MB left",
        {"DkvDiskLow"},
        planned("disk-low", "follower", free_bytes=200_000_000),
        lambda _: DiskLow(),
    ),
    "damage": Trial(
        "a follower loses a file", {"DkvDamageMended"}, planned("lost-journal", "follower"), mistake(damaged)
    ),
    "damage-waits": Trial(
        "a follower loses a file while the other is down",
        {"DkvNodeDamaged"},
        planned("lost-journal", "follower", "follower"),
        mistake(damaged),
    ),
    "restore": Trial(
        "a follower is restored beside its cluster",
        {"DkvRestoredNodeYields"},
        planned("restore", "follower"),
        mistake(restored),
        is_judged=False,
    ),
    "digests": Trial(
        "each node tells digests of its own", {"DkvDigestsDiffer"}, planned("other-digests"), mistake(disagreeing)
    ),
    "nearly-full": Trial(
        "values fill 85 % of the store", {"DkvMemoryNearlyFull"}, planned("ballast"), mistake(filled, percent=85)
    ),
    "full": Trial(
        "values fill the store", {"DkvMemoryFull", "DkvRequestsFail"}, planned("ballast"), mistake(filled, percent=101)
    ),
    "history-nearly-full": Trial(
        "versions fill 80 % of their memory",
        {"DkvHistoryNearlyFull"},
        planned("ballast"),
        mistake(filled_history, percent=80),
    ),
    "history-full": Trial(
        "versions fill their memory",
        {"DkvHistoryFull"},
        planned("ballast"),
        mistake(filled_history, percent=110),
    ),
    "expiry": Trial(
        "a certificate has 20 s left",
        {"DkvCertificateExpiring", "DkvCertificateExpired"},
        planned("short-certificate", "follower"),
        mistake(certified, days=20 / 86_400),
    ),
    "renewal": Trial(
        "a certificate is replaced by an expired one",
        {"DkvCertificateUnusable"},
        planned("expired-certificate", "follower"),
        mistake(certified, made_in_days=-2, days=1),
    ),
    "authority": Trial(
        "a client believes another authority",
        {"DkvHandshakesFail"},
        planned("wrong-authority"),
        mistake(lambda stage: misconfigured(stage, ca=Pki(stage.pki.directory / "other").ca)),
    ),
    "token": Trial(
        "a client has an unknown token",
        {"DkvAccessDenied"},
        planned("wrong-token"),
        mistake(misconfigured, token="x" * 32),
    ),
    "leak": Trial(
        "a client never closes its connections", {"DkvClientsTurnedAway"}, planned("leak", "follower"), mistake(leaking)
    ),
    "version": Trial(
        "a node restarts with another version number",
        {"DkvVersionsDiffer"},
        planned("other-version", "follower"),
        mistake(upgraded),
    ),
}
