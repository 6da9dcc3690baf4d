"""Red is for trouble, and the leader is seen at a glance."""

import colorsys
import re
from dataclasses import replace
from importlib import resources

import pytest
from dkv_harness.live.dashboard import Condition, cards
from dkv_harness.live.polls import Poll
from dkv_harness.live.screen import table
from dkv_harness.live.timeline import Timeline
from dkv_harness.report import theme
from dkv_harness.survey.status import Trouble
from dkv_harness.survey.survey import State

from tests.harness.live.polls import poll, status


def with_n3(**fields: object) -> Poll:
    seen = poll(10)
    *others, last = seen.survey.members
    return replace(seen, survey=replace(seen.survey, members=(*others, replace(last, **fields))))


def troubled(code: str, *, serves: bool) -> Poll:
    return with_n3(status=status("n3", "n1", troubles=(Trouble(code, "n3 has it", None if serves else "disk"),)))


@pytest.mark.parametrize(
    ("seen", "standing", "trouble"),
    [
        (poll(10), Condition.WELL, ""),
        (poll(10, ended={"n3": State.DEAD}), Condition.FAILING, ""),
        (poll(10, ended={"n3": State.KILLED}), Condition.FAILING, ""),
        (poll(10, ended={"n3": State.STOPPED}), Condition.IMPAIRED, ""),
        (poll(10, ended={"n3": State.PAUSED}), Condition.IMPAIRED, ""),
        (with_n3(status=None, damage="a block is wrong"), Condition.FAILING, ""),
        (troubled("disk_full", serves=False), Condition.FAILING, "disk full"),
        (troubled("slow_disk", serves=True), Condition.IMPAIRED, "slow disk"),
        (troubled("no_vote", serves=False), Condition.IMPAIRED, "no vote"),
    ],
)
def test_only_the_row_of_a_failing_node_is_red(seen: Poll, standing: Condition, trouble: str) -> None:
    well = (Condition.WELL, "")
    assert [(card.standing, card.trouble) for card in cards(seen)] == [well, well, (standing, trouble)]
    rows = table(Timeline().see(seen), 100, 5)[1:4]
    is_red = [any(span.style == "red" for span in row.spans) for row in rows]
    assert is_red == [False, False, standing is Condition.FAILING]


@pytest.mark.parametrize(("role", "standing"), [("leader", Condition.FAILING), ("follower", Condition.IMPAIRED)])
def test_a_node_that_knows_no_leader_is_red_only_if_the_cluster_has_a_leader(role: str, standing: Condition) -> None:
    seen = troubled("no_leader", serves=False)
    first, *others = seen.survey.members
    members = (replace(first, status=status("n1", None, role=role)), *others)
    assert cards(replace(seen, survey=replace(seen.survey, members=members)))[2].standing is standing


def test_a_leader_of_an_older_term_is_not_shown_as_the_leader() -> None:
    seen = poll(10, "n2", 8, statuses={"n1": status("n1", "n1", 7)})
    assert [card.name for card in cards(seen) if card.leads] == ["n2"]


@pytest.mark.parametrize("package", ["live", "report"])
def test_no_raft_term_is_drawn_in_a_colour_near_red_or_amber(package: str) -> None:
    assets = resources.files(f"dkv_harness.{package}") / "assets"
    colours = re.findall(r"--term-\d: #(\w{6});", theme.stylesheet())
    assert any(f"TERM_COLOURS = {len(colours)};" in each.read_text() for each in assets.iterdir())
    for colour in colours:
        hue, _, _ = colorsys.rgb_to_hls(*(part / 255 for part in bytes.fromhex(colour)))
        assert 90 < hue * 360 < 270, f"#{colour} is red, amber or near them"
