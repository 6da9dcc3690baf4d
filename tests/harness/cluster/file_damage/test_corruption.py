"""The verb ``corrupt`` on a cluster that is down, and how a damaged node that waits is shown."""

import random
from dataclasses import replace
from pathlib import Path

import pytest
from dkv_harness.cluster.configuration import roster
from dkv_harness.cluster.configuration.layout import Layout
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.file_damage import corruption
from dkv_harness.cluster.file_damage.damage import Aim
from dkv_harness.errors import Refused, UsageError
from dkv_harness.survey.status import Damage, NodeStatus
from dkv_harness.survey.survey import Member, State, Survey, quorum_runs
from dkv_harness.survey.wording import changes, headline


def stopped(path: Path, count: int, layout: Layout) -> RunDir:
    run_dir, made = RunDir(path), replace(roster.new_roster(count, 0, ("node",)), layout=layout)
    run_dir.save(made)
    for name in made.names:
        run_dir.data(name).mkdir(parents=True)
        (run_dir.data(name) / "log").write_bytes(b"data")
    return run_dir


def corrupt(run_dir: RunDir, name: str, *, force: bool = False) -> list[str]:
    return corruption.corrupt(run_dir, name, Aim(offset=3), 1, force=force)[1]


@pytest.mark.parametrize(
    ("count", "layout", "spare"),
    [
        (1, Layout(), 0),
        (2, Layout(), 0),
        (4, Layout(), 1),
        (5, Layout(), 2),
        (5, Layout(4, 3), 1),
        (5, Layout(4, 2), 0),
    ],
)
def test_corrupting_more_than_a_minority_of_any_group_requires_force(
    tmp_path: Path, count: int, layout: Layout, spare: int
) -> None:
    run_dir, last = stopped(tmp_path, count, layout), f"n{spare + 1}"
    for number in range(1, spare + 1):
        assert "WARNING" not in " ".join(corrupt(run_dir, f"n{number}"))
    with pytest.raises(Refused, match=r"no healthy majority.*--force"):
        corrupt(run_dir, last)
    assert (run_dir.data(last) / "log").read_bytes() == b"data"
    assert corrupt(run_dir, last, force=True)[1].startswith("WARNING")
    assert (run_dir.data(last) / "log").read_bytes() != b"data"


def test_a_corrupted_node_that_became_ready_again_no_longer_counts_as_damaged(tmp_path: Path) -> None:
    run_dir = stopped(tmp_path, 3, Layout())
    corrupt(run_dir, "n1")
    with run_dir.out("n1").open("a") as out:
        out.write('{"event": "ready"}\n')
    assert corrupt(run_dir, "n2")[0].startswith("n2: ")


def test_corrupt_refuses_a_missing_cluster_or_an_unknown_node(tmp_path: Path) -> None:
    with pytest.raises(Refused, match="there is no cluster"):
        corrupt(RunDir(tmp_path), "n1")
    with pytest.raises(UsageError, match="no node is called n4"):
        corrupt(stopped(tmp_path, 3, Layout()), "n4")


def voter(name: str, role: str = "follower", identity: str = "") -> Member:
    status = NodeStatus(role, 7, 10, 10, ("n1", "n2", "n3"), identity=identity)
    return Member(name, "127.0.0.1:1", State.RUNNING, pid=1, status=status)


def test_a_damaged_node_is_shown_as_damaged_and_does_not_count_towards_the_majority() -> None:
    damaged = replace(voter("n3"), status=None, damage=str(Damage("a bad block", "no leader")))
    survey = Survey((voter("n1", "leader"), voter("n2"), damaged))
    assert survey.role(damaged) == "damaged"
    assert headline(survey).endswith("can lose 0 more of 3 · n3 is damaged: a bad block; it waits to rejoin: no leader")
    assert quorum_runs(survey)
    assert not quorum_runs(Survey((voter("n1"), Member("n2", "", State.KILLED), damaged)))


def test_a_node_that_rejoins_with_a_new_identity_is_reported_as_a_change() -> None:
    before, after = (Survey((voter("n1", "leader"), voter("n2"), voter("n3", identity=i))) for i in ("n3.a", "n3.b"))
    assert changes(before, after) == ["n3 has rejoined as n3.b"]


def test_damage_hits_the_checkpoint_that_the_node_will_read(tmp_path: Path) -> None:
    run_dir = stopped(tmp_path, 1, Layout())
    for name, size_bytes in {"checkpoint-1-part-0": 300, "checkpoint-1-99": 200, "checkpoint-1-100": 100}.items():
        (run_dir.data("n1") / name).write_bytes(b"x" * size_bytes)
    for aim, hit in (
        (Aim(preferred="checkpoint"), "checkpoint-1-100"),
        (Aim(file="checkpoint-1-99"), "checkpoint-1-99"),
    ):
        assert corruption.damage_node(run_dir, "n1", aim, random.Random(1)).file.name == hit
