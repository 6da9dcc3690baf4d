"""Whoever names the leader in the middle of an election means the one who comes out of it."""

import random
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from dkv_harness.cluster import operator
from dkv_harness.cluster.access.links import Broken, both_ways
from dkv_harness.cluster.cluster import Cluster
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.verbs import membership
from dkv_harness.errors import NodeDied, Refused, Undecided
from dkv_harness.survey.status import Trouble
from dkv_harness.survey.survey import State, Survey

from tests.harness.survey.members import ELECTING, WHOLE, member

LED = Survey((ELECTING.members[0], member(2, "leader", 8), member(3, term=8)))
LOST = Survey((*ELECTING.members[:2], member(3, None, state=State.KILLED, pid=None)))


class Scripted(Cluster):
    """It stands as ``surveys`` tell, one after the other; the last one stays."""

    def __init__(self, *surveys: Survey, election_s: float = 60.0) -> None:
        self.told: list[str] = []
        super().__init__(RunDir(Path("nowhere")), random.Random(0), self.told.append, election_s)
        self.surveys = list(surveys)

    def survey(self, *, detailed: bool = False, kept: object = None) -> Survey:
        return self.surveys.pop(0) if len(self.surveys) > 1 else self.surveys[0]


@pytest.fixture
def asked(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Whom the supervisor is asked to send signals to."""
    names: list[Any] = []

    def ask(_: RunDir, verb: str, *__: float, **arguments: Any) -> dict[str, Any]:
        if verb != "state":
            names.append(arguments["names"])
        return {"nodes": []}

    monkeypatch.setattr(operator, "ask", ask)
    return names


@pytest.mark.parametrize("verb", ["kill", "pause"])
def test_the_leader_selector_waits_for_an_election_to_finish(asked: list[Any], verb: str) -> None:
    cluster = Scripted(ELECTING, ELECTING, LED)
    told = cluster.kill("leader", 9) if verb == "kill" else cluster.pause("leader")
    assert asked == [["n2"]]
    assert "n2 (pid 102, leader)" in told[0]
    assert cluster.told == ["there is no leader just now: waiting for the election"] * 2


def test_a_wait_that_times_out_names_the_cut_links(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Scripted(WHOLE)
    with pytest.raises(Undecided, match="status` shows more"):
        cluster.wait(lambda _: False, 0, "n3 to be ready")
    monkeypatch.setattr(cluster.operator.links, "current", lambda: Broken(both_ways(["n1"], ["n3"])))
    with pytest.raises(Undecided, match=r"Links are cut: n1 ↮ n3; `dkv-harness heal`"):
        cluster.wait(lambda _: False, 0, "n3 to be ready")


def test_the_follower_selector_does_not_pick_the_winner_of_a_running_election(asked: list[Any]) -> None:
    Scripted(ELECTING, LED).kill("follower", 9)
    assert asked == [["n3"]]


def test_selecting_a_node_by_name_does_not_wait_for_an_election(asked: list[Any]) -> None:
    cluster = Scripted(ELECTING, WHOLE)
    cluster.kill("n3", 9)
    assert (asked, cluster.told) == ([["n3"]], [])


@pytest.mark.parametrize("survey", [LOST, ELECTING], ids=["nobody can", "nobody comes to"])
def test_commands_that_need_the_leader_are_refused_when_there_is_none(asked: list[Any], survey: Survey) -> None:
    cluster = Scripted(survey, election_s=60.0 if survey is LOST else 0.1)
    with pytest.raises(Refused, match="there is no leader"):
        cluster.kill("leader", 9)
    with pytest.raises(Refused, match="there is no leader"):
        membership.transfer(cluster, None)
    assert asked == []
    assert survey is ELECTING or cluster.told == [], "it waited, though nobody can lead"


def test_the_start_command_reports_a_missing_majority_instead_of_waiting_for_the_node(asked: list[Any]) -> None:
    with pytest.raises(Undecided, match="until a majority of the voters is running"):
        Scripted(LOST).start_named(["n2"])
    assert asked == [["n2"]]


@pytest.mark.parametrize(("free_bytes", "told"), [(0, "the disk of .* is full"), (1 << 30, "timed out")])
def test_the_start_command_reports_a_full_disk_at_once_unless_it_is_an_injected_fault(
    asked: list[Any], monkeypatch: pytest.MonkeyPatch, free_bytes: int, told: str
) -> None:
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=free_bytes))
    monkeypatch.setattr("dkv_harness.cluster.cluster._soon_ready", lambda *_: False)
    monkeypatch.setattr("dkv_harness.cluster.cluster.READY_S", 0)
    *others, last = WHOLE.members
    status = msgspec.structs.replace(last.status, troubles=(Trouble("disk_full", "its disk is full", "disk"),))
    with pytest.raises(Undecided, match=told):
        Scripted(Survey((*others, replace(last, status=status)))).start_named([last.name])


def test_the_start_command_reports_a_nodes_exit_rather_than_the_resulting_loss_of_majority(
    tmp_path: Path, asked: list[Any]
) -> None:
    cluster = Scripted(Survey((*LOST.members[:2], member(3, None, state=State.DEAD, pid=None, exit_code=3))))
    cluster.run_dir = RunDir(tmp_path)
    with pytest.raises(NodeDied, match="n3 ended with exit code 3"):
        cluster.start_named(["n3"])
