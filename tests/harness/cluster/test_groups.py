"""How a sharded cluster is asked for, chosen from and shown."""

import dataclasses
import random
from pathlib import Path
from unittest.mock import Mock

import pytest
from dkv_harness.cluster.cluster import Cluster
from dkv_harness.cluster.configuration import layout, roster
from dkv_harness.cluster.configuration.layout import ONE_GROUP, UNSAID, Layout
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.selectors import select
from dkv_harness.cluster.verbs import moves
from dkv_harness.cluster.verbs.moves import is_settled
from dkv_harness.cluster.views import placement
from dkv_harness.errors import Refused, UsageError
from dkv_harness.live.polls import Poll
from dkv_harness.live.screen import frame
from dkv_harness.live.timeline import Timeline
from dkv_harness.survey import shards
from dkv_harness.survey.shards import Decision, Group, Move
from dkv_harness.survey.status import Digest
from dkv_harness.survey.survey import Member, Survey, serves
from dkv_harness.survey.wording import changes, headline
from msgspec.structs import replace

from tests.harness.sharded import NODES, TABLE, survey


@pytest.mark.parametrize(
    ("dead", "said"),
    [
        ((), "HEALTHY · 4 groups · can lose 1 more of 5"),
        (("n5",), "DEGRADED · 4 groups · can lose 0 more of 5"),
        (("n2",), "NO LEADER · in group 2, with 64 of 256 slots · an election"),
        (("n2", "n4"), "NO QUORUM · in groups 2, 4, with 128 of 256 slots · 1 of 5 voters must come back"),
    ],
)
def test_the_least_healthy_group_determines_the_clusters_health(dead: tuple[str, ...], said: str) -> None:
    assert headline(survey(dead)).startswith(said)
    assert serves(survey(dead)) is not said.startswith("NO")


def test_a_cluster_that_is_creating_a_new_group_counts_as_serving_but_not_as_settled() -> None:
    growing = survey(table=replace(TABLE, groups=(*TABLE.groups, Group(5, replicas=("n1",)))))
    assert (serves(growing), growing.can_lose, is_settled(growing)) == (True, 1, False)
    assert (is_settled(survey(), 4), is_settled(survey(), 5)) == (True, False)


def test_groups_are_shown_as_a_table_with_a_column_for_each_node() -> None:
    groups = (TABLE.groups[0], replace(TABLE.groups[1], adding=("n1",), removing=("n4",)), *TABLE.groups[2:])
    table = replace(TABLE, settled=False, groups=groups, move=Move((3, 4, 5, 9), 1, 2, "group 1 is hot"))
    shown = placement.placement(survey(["n5"], table))
    assert shown is not None
    assert placement.lines(shown, NODES)[:3] == [
        "group  leader  term  slots  keys  lag  can lose  n1  n2  n3  n4  n5",
        "    1      n1     1     64     3    0         1   L   o   o   o   x",
        "    2      n2     1     64     3    0         1   +   L   o   -",
    ]
    assert shown.moving[0] == "moving slots 3-5,9 from group 1 to group 2, because group 1 is hot"


def test_status_changes_include_group_leader_changes_and_placement_decisions() -> None:
    after = survey(["n3"], replace(TABLE, decisions=(Decision("noon", "replace n3", "it failed"),)))
    assert changes(survey(), after)[1:3] == [
        "no leader of group 3 is known (it was n3)",
        "replace n3, because it failed",
    ]


def test_a_small_screen_still_shows_the_unhealthy_group() -> None:
    lines = [line.plain for line in frame(Timeline().see(Poll(1.0, survey(["n4"]))), 100, 18)]
    assert any(line.split()[:2] == ["4", "–"] for line in lines)
    assert any("3 groups more" in line for line in lines)


def test_digests_are_compared_within_a_group() -> None:
    def seen(digest: str) -> tuple[str, ...]:
        told = {"n2": "b", "n3": digest}
        digests = {node: Digest(7, "a", groups=(Digest(7, "a", 1), Digest(7, its, 2))) for node, its in told.items()}
        members = tuple(dataclasses.replace(each, digest=digests.get(each.name)) for each in survey().members)
        return Timeline().see(Poll(1.0, dataclasses.replace(survey(), members=members))).disagreements

    assert seen("b") == ()
    assert seen("c")[0].startswith("DIFFERENT DATA at index 7 of group 2: n2 / n3")


def test_the_leader_of_a_group_can_be_selected() -> None:
    def chosen(selector: str) -> list[str]:
        return select(selector, NODES, "n1", random.Random(0), None, survey(["n2"]).group_leaders)

    assert chosen("leader:4,leader:1") == ["n1", "n4"]
    with pytest.raises(Refused, match="no leader of group 2"):
        chosen("leader:2")
    with pytest.raises(UsageError, match="there is no group 9"):
        chosen("leader:9")


@pytest.mark.parametrize("text", ["", "256", "5-3", "1,,2", "-1", "a", "²"])
def test_an_invalid_slot_list_is_refused(text: str) -> None:
    with pytest.raises(UsageError, match="0 to 255"):
        shards.parse_slots(text)


@pytest.mark.parametrize(("groups", "zones"), [("0", None), ("65", None), ("many", None), ("6", "a,"), ("6", "3")])
def test_invalid_group_or_zone_options_are_refused(groups: str, zones: str | None) -> None:
    with pytest.raises(UsageError):
        layout.parse(groups, None, zones)


def test_the_group_count_of_a_saved_cluster_layout_can_grow_but_not_shrink() -> None:
    made = dataclasses.replace(roster.new_roster(3, 0, ("dkv",)), layout=layout.parse("6", 3, "a,b"))
    kept = roster.decode(roster.encode(made)).layout.changed_by(UNSAID)
    assert kept.flags("n3") == ["--groups", "6", "--replicas", "3", "--zone", "a"]
    assert kept.changed_by(Layout(8)) == Layout(8, 3, ("a", "b"))
    with pytest.raises(Refused, match="groups cannot be reduced"):
        kept.changed_by(Layout(2))


def test_a_single_group_cluster_is_configured_by_an_environment_variable_rather_than_by_flags() -> None:
    assert (ONE_GROUP.flags("n1"), ONE_GROUP.environment) == ([], {"DKV_GROUPS": "1"})


@pytest.fixture
def command(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Takes the place of the request to the leader of group 1."""
    monkeypatch.setattr(moves, "command", command := Mock(return_value=TABLE))
    return command


def cluster_with(seen: Survey, path: Path) -> Cluster:
    cluster = Cluster(RunDir(path), random.Random(0), lambda _: None, election_s=0)
    cluster.survey = lambda **_: seen
    return cluster


def lagging(name: str) -> Survey:
    """The replicas of this node have applied fewer entries than all others."""

    def member(each: Member) -> Member:
        if each.name != name:
            return each
        replicas = tuple(replace(replica, applied_index=3) for replica in each.status.groups)
        return dataclasses.replace(each, status=replace(each.status, groups=replicas))

    return dataclasses.replace(survey(), members=tuple(map(member, survey().members)))


@pytest.mark.parametrize(
    ("seen", "name", "target"),
    [
        (lagging("n1"), None, "n5"),
        (lagging("n5"), None, "n1"),
        (lagging("n5"), "n5", "n5"),
        (survey(["n5"]), None, "n1"),
        (survey(["n5"]), "follower", "n1"),
    ],
)
def test_a_groups_leadership_moves_to_the_chosen_node_or_else_to_its_most_advanced_follower(
    seen: Survey, name: str | None, target: str, command: Mock, tmp_path: Path
) -> None:
    said = moves.move_leader(cluster_with(seen, tmp_path), 3, name)
    assert [call.args[1:4] for call in command.call_args_list] == [
        ("POST", "/v1/shards/moves", {"group": 3, "leader": target})
    ]
    assert said[0].startswith(f"moved the leadership of group 3 to {target} in ")


@pytest.mark.parametrize(
    ("group", "why"), [(2, "group 2 has no other voter that could lead"), (9, "there is no group 9")]
)
def test_a_leadership_move_is_refused_if_the_group_is_unknown_or_has_no_follower(
    group: int, why: str, command: Mock, tmp_path: Path
) -> None:
    with pytest.raises(Refused, match=why):
        moves.move_leader(cluster_with(survey(["n3", "n4"]), tmp_path), group, None)
    command.assert_not_called()
