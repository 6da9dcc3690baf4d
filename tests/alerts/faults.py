"""A fault for each alert: the testbed's own where it has one, else what a user or an operator would do wrong."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any

from dkv_harness.systems.fault_port import FaultPorts

from dkv.client import Client, DkvError, Retry
from dkv.errors import NoSpace
from tests.alerts.node import FILES_MAX, STATE_BYTES_MAX
from tests.alerts.trial import Again, Fault, Stage
from tests.pki import Pki
from tests.system.processes import eventually


@contextmanager
def verbs(breaking: str, mending: str, stage: Stage) -> Iterator[Again]:
    stage.testbed.verb(*breaking.split())
    yield None
    stage.testbed.verb(*mending.split())


@contextmanager
def disk(stage: Stage, **state: Any) -> Iterator[Again]:
    roster, leader = stage.testbed.run_dir.load(), stage.testbed.healthy().name
    assert roster is not None
    follower = next(node for node in roster.nodes if node.name != leader)
    asyncio.run(FaultPorts(lambda _: follower.fault).disk(follower.name, state))
    yield None
    stage.testbed.verb("heal")


@contextmanager
def transfers(stage: Stage) -> Iterator[Again]:
    def again() -> None:
        with suppress(DkvError):
            stage.client.transfer()

    yield again


@contextmanager
def filled(percent: int, stage: Stage) -> Iterator[Again]:
    with suppress(NoSpace):
        for number in range(percent):
            stage.client.set(f"ballast/{number}", "v" * (STATE_BYTES_MAX // 100))
    yield None
    stage.client.delete_prefix("ballast/")


@contextmanager
def ageing(stage: Stage) -> Iterator[Again]:
    stage.pki.issue("n3", days=20 / 86_400)
    yield None
    stage.pki.issue("n3")


@contextmanager
def misrenewed(stage: Stage) -> Iterator[Again]:
    stage.pki.bad_files("n3", "expired")
    yield None
    stage.pki.issue("n3")


@contextmanager
def misconfigured(stage: Stage, **settings: Any) -> Iterator[Again]:
    def again() -> None:
        with suppress(DkvError):
            client.get("key")

    with Client(stage.testbed.addresses, retry=Retry(max_attempts=1), **settings) as client:
        yield again


@contextmanager
def leaking(stage: Stage) -> Iterator[Again]:
    host, _, port = stage.testbed.addresses[-1].rpartition(":")

    def again() -> None:
        stack.enter_context(socket.create_connection((host, int(port)), 10)).sendall(
            b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n"
        )

    with ExitStack() as stack:
        for _ in range(FILES_MAX // 2):
            again()
        yield again


@contextmanager
def upgraded(stage: Stage) -> Iterator[Again]:
    mark = stage.pki.directory / "n3.upgraded"
    mark.touch()
    stage.testbed.verb("restart", "n3")
    yield None
    mark.unlink()
    stage.testbed.verb("restart", "n3")


@contextmanager
def group_lost(stage: Stage) -> Iterator[Again]:
    """The home group keeps its majority. The cluster stays sharded, so this fault comes last."""
    stage.client.set_shards(groups=4, replicas=2)
    eventually(lambda: len((table := stage.client.shards())["groups"]) == 4 and table["settled"], True)
    with verbs("kill n3", "start n3", stage):
        yield None


FAULTS = {
    "kill": Fault("`kill n3`", {"DkvNodeDown"}, partial(verbs, "kill n3", "start n3")),
    "majority": Fault("`kill n2,n3`", {"DkvMajorityLost"}, partial(verbs, "kill n2,n3", "start n2,n3")),
    "all": Fault("`kill all`", {"DkvMajorityLost"}, partial(verbs, "kill all", "start all")),
    "isolate": Fault(
        "`isolate follower`",
        {"DkvNoLeader", "DkvVoterUnreachable", "DkvFollowerBehind"},
        partial(verbs, "isolate follower", "heal"),
    ),
    "slow": Fault("`slow leader 150ms`", {"DkvWritesSlow"}, partial(verbs, "slow leader 150ms", "heal")),
    "transfers": Fault("the leadership is handed on and on", {"DkvLeaderChanges"}, transfers),
    "disk-low": Fault("a disk has 200 MB left", {"DkvDiskLow"}, partial(disk, free_bytes=200_000_000)),
    "disk-full": Fault("a disk is full", {"DkvDiskFull"}, partial(disk, full=True)),
    "disk-slow": Fault("each fsync of a node takes 0.2 s", {"DkvDiskSlow"}, partial(disk, fsync_delay_s=0.2)),
    "nearly-full": Fault("values fill 85 % of the store", {"DkvMemoryNearlyFull"}, partial(filled, 85)),
    "full": Fault("values fill the store", {"DkvMemoryFull", "DkvRequestsFail"}, partial(filled, 101)),
    "expiry": Fault("a certificate has 20 s left", {"DkvCertificateExpiring", "DkvCertificateExpired"}, ageing),
    "renewal": Fault("a certificate is replaced by an expired one", {"DkvCertificateUnusable"}, misrenewed),
    "authority": Fault(
        "a client believes another authority",
        {"DkvHandshakesFail"},
        lambda stage: misconfigured(stage, ca=Pki(stage.pki.directory / "other").ca),
    ),
    "token": Fault("a client has an unknown token", {"DkvAccessDenied"}, partial(misconfigured, token="x" * 32)),
    "leak": Fault("a client never closes its connections", {"DkvClientsTurnedAway"}, leaking),
    "version": Fault("a node restarts with another version number", {"DkvVersionsDiffer"}, upgraded),
    "group": Fault("`kill n3`, with groups of two", {"DkvGroupNoLeader", "DkvShardsUnsettled"}, group_lost),
}
