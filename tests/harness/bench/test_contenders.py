"""What a contender makes of its system: who leads, when a write was first acknowledged, when a node serves again."""

import itertools
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from dkv_harness.bench import contenders, costs
from dkv_harness.bench.contenders import Contender, Leader
from dkv_harness.bench.systems.adapted_nodes import AdaptedNodes
from dkv_harness.bench.systems.dkv_nodes import DkvNodes
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.errors import NodeDied, Undecided
from dkv_harness.history.records import NodeSample
from dkv_harness.survey.survey import Survey

from tests.harness.surveys import survey_from

pytestmark = pytest.mark.asyncio


class Told:
    """A system whose nodes have these roles. A role that ends with ? knows no leader."""

    nodes = ("n1", "n2", "n3")

    def __init__(self, path: Path, roles: Sequence[str]) -> None:
        self.run_dir, self.roles, self.observed = RunDir(path), roles, 0

    def facts(self, name: str) -> dict[str, Any]:
        return {"rest": name, "exit_code": 1 if self.roles[self.nodes.index(name)] == "dead" else None}

    async def survey(self) -> Survey:
        self.observed += 1
        samples = [
            NodeSample(
                time_s=0, node=name, process="running", role=role.strip("?"), term=7, leader="" if "?" in role else "x"
            )
            for name, role in zip(self.nodes, self.roles, strict=True)
        ]
        return survey_from(samples, is_adapted=self.is_adapted)

    async def kill(self, names: Sequence[str]) -> None: ...

    async def launch(self, names: Sequence[str]) -> None:
        self.observed = 0


def contender(path: Path, roles: str, kind: type[Contender] = DkvNodes) -> Any:
    made: Any = kind.__new__(kind)
    made.name, made.system = "fake", Told(path, roles.split())
    made.system.is_adapted = kind is AdaptedNodes
    return made


@pytest.mark.parametrize(
    ("kind", "roles", "leader"),
    [
        (DkvNodes, "follower leader follower", "n2"),
        (DkvNodes, "follower? leader follower", None),
        (DkvNodes, "leader leader follower", None),
        (DkvNodes, "follower follower follower", None),
        (DkvNodes, "candidate follower follower", None),
        (AdaptedNodes, "follower? leader follower?", "n2"),
        (AdaptedNodes, "? leader follower", None),
        (AdaptedNodes, "member member member", "n1"),
    ],
)
async def test_a_node_counts_as_leader_only_if_all_other_nodes_are_followers(
    tmp_path: Path, kind: type[Contender], roles: str, leader: str | None
) -> None:
    assert await contender(tmp_path, roles, kind).leader() == (leader and Leader(leader, 7))


async def test_waiting_for_the_first_acknowledged_write_ends_at_once_without_polling_node_roles(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(contenders, "CHECK_S", 60.0)
    nodes, acknowledged_s = contender(tmp_path, "dead follower follower"), list[float]()
    attempts = itertools.count(1)

    def acknowledges(address: str, timeout_s: float) -> bool:
        if is_served := address == "n3" and next(attempts) == 3:
            acknowledged_s.append(time.monotonic())
        return is_served

    nodes.acknowledges = acknowledges
    stopped_s = await nodes.first_acknowledged(["n2", "n3"], 0.001)
    assert acknowledged_s[0] <= stopped_s <= time.monotonic()
    assert nodes.system.observed == 0


async def test_waiting_for_the_first_acknowledged_write_sends_new_attempts_while_older_ones_hang(
    tmp_path: Path,
) -> None:
    nodes, attempts, served = contender(tmp_path, "dead follower follower"), itertools.count(1), threading.Event()
    blind = list[int]()

    def acknowledges(address: str, timeout_s: float) -> bool:
        if (number := next(attempts)) == 40:
            served.set()
        elif not served.wait(30):
            blind.append(number)
        return number == 40

    nodes.acknowledges = acknowledges
    await nodes.first_acknowledged(["n2"], 0.01)
    assert blind == []


async def test_an_exception_in_a_write_attempt_is_raised_to_the_waiting_caller(tmp_path: Path) -> None:
    nodes = contender(tmp_path, "dead follower follower")
    nodes.acknowledges = lambda *_: 1 / 0
    with pytest.raises(ZeroDivisionError):
        await nodes.first_acknowledged(["n2"], 0.01)


@pytest.mark.parametrize(("names", "error"), [(["n1", "n2"], NodeDied), (["n2", "n3"], Undecided)])
async def test_waiting_for_the_first_acknowledged_write_fails_if_no_write_succeeds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, names: list[str], error: type[Exception]
) -> None:
    monkeypatch.setattr(contenders, "CHECK_S", 0.001)
    monkeypatch.setattr(contenders, "SERVE_S", 0.01)
    nodes = contender(tmp_path, "dead follower follower")
    nodes.acknowledges = lambda *_: False
    with pytest.raises(error):
        await nodes.first_acknowledged(names, 0.001)


async def test_a_restart_is_complete_when_the_node_has_the_last_key_and_is_a_follower(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(contenders, "STEADY_S", 0.0)
    nodes = contender(tmp_path, "leader follower follower")
    steps = [(False, "follower"), (True, "follower?"), (True, "follower")]

    def holds(address: str, key: str) -> bool:
        has_key, role = steps.pop(0)
        nodes.system.roles = ["leader", role, "follower"]
        return has_key

    nodes.acknowledges, nodes.holds = lambda *_: True, holds
    await costs._restart(nodes, "last")
    assert (steps, nodes.system.observed) == ([], 2), "the others are asked only once the key is there"
