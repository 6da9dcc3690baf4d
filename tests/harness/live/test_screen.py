"""The terminal's frame has room where there is little."""

import msgspec
import pytest
from dkv_harness.cluster.access import links
from dkv_harness.live.screen import FOOT, frame
from dkv_harness.live.timeline import Timeline
from dkv_harness.survey.status import NodeStatus, Trouble
from dkv_harness.survey.survey import State
from rich.cells import cell_len

from tests.harness.live.polls import NAMES, poll, status


def drawn(width: int, height: int, nodes: int = 3, cut_off: str = "n2") -> list[str]:
    names = tuple(f"n{number}" for number in range(1, nodes + 1))
    ended = {"n1": State.KILLED}
    timeline = Timeline()
    timeline.see(poll(1_000_000, names=names))
    for at_s in range(1_000_002, 1_000_051, 2):
        timeline.see(poll(at_s, None, ended=ended, names=names))
    behind = {"n3": status("n3", "n2", 8, applied_index=40)}
    cuts = links.around([cut_off], names)
    dashboard = timeline.see(poll(1_000_051, "n2", 8, ended=ended, names=names, cuts=cuts, statuses=behind))
    return [line.plain for line in frame(dashboard, width, height)]


@pytest.mark.parametrize("nodes", [3, 9, 40])
@pytest.mark.parametrize(("width", "height"), [(80, 24), (100, 30), (120, 40), (60, 15), (200, 60)])
def test_the_frame_fits_the_width_and_height_of_the_terminal(width: int, height: int, nodes: int) -> None:
    lines = drawn(width, height, nodes)
    assert len(lines) <= height
    assert max(map(len, lines)) <= width
    assert lines[0].startswith(("DEGRADED", "NO QUORUM"))
    assert lines[-1][:50] == FOOT[:50]
    assert any(line.startswith("n2 ") for line in lines)


def test_the_row_of_a_node_shows_its_state_log_bar_and_leadership_timeline() -> None:
    rows = {line[:2]: line for line in drawn(100, 30, cut_off="n1") if line[:2] in NAMES}
    assert rows["n1"].split()[:3] == ["n1", "killed", "–"]
    assert "━" in rows["n1"]
    assert "×" in rows["n1"]
    assert rows["n2"].split()[:6] == ["n2", "running", "leader", "alive", "8", "0"]
    assert "██████████████" in rows["n2"]
    assert "█████▒" in rows["n3"]
    assert "█" not in {line[:2]: line for line in drawn(80, 24)}["n3"]


def test_the_frame_shows_the_time_without_a_leader_and_the_newest_event_first() -> None:
    lines = drawn(100, 30)
    assert "without a leader: 51.0 s (0 s ago)" in lines
    feed = [line[10:] for line in lines if line[2:3] == ":"]
    assert feed[0] == "cut: n1 ↮ n2, n2 ↮ n3"
    assert feed[-1].startswith("first poll: HEALTHY")


FULL = Trouble(code="disk_full", message="n2's disk is full: writes are refused", check="disk")


def troubled(name: str) -> NodeStatus:
    return status(name, None, troubles=(FULL,))


@pytest.mark.parametrize("width", [80, 120])
def test_the_headline_and_the_event_feed_name_the_cause_of_a_degraded_cluster(width: int) -> None:
    timeline = Timeline()
    timeline.see(poll(1_000_000))
    dashboard = timeline.see(poll(1_000_001, statuses={"n2": troubled("n2")}))
    lines = [line.plain for line in frame(dashboard, width, 24)]
    assert dashboard.health == "degraded"
    assert lines[0].startswith("DEGRADED · leader n1")
    assert FULL.message in " · ".join(lines[:2]).split(" · ")
    assert lines[-2 - len(dashboard.happenings[:-1]) :][0].endswith(FULL.message)


def test_long_or_unusual_node_names_are_shown_in_full_and_keep_columns_aligned() -> None:
    """What turns a line round or moves the cursor is made visible; a combining mark takes no cell of its own."""
    names = ("n1", "no\u0308de-with-a-long-name", "n3\u202e\x1b[2J")
    dashboard = Timeline().see(poll(1_000_000))
    cards = [msgspec.structs.replace(card, name=name) for card, name in zip(dashboard.cards, names, strict=True)]
    rows = frame(msgspec.structs.replace(dashboard, cards=tuple(cards)), 80, 24)
    shown = [line.plain for line in rows if " running " in line.plain]
    assert [line.split()[0] for line in shown] == ["n1", names[1], "n3\ufffd\ufffd[2J"]
    assert len({cell_len(line[: line.index("running")]) for line in shown}) == 1
    assert max(cell_len(line.plain) for line in rows) <= 80


@pytest.mark.parametrize("width", [40, 60, 80])
def test_long_messages_are_wrapped_instead_of_truncated(width: int) -> None:
    names = tuple(f"n{number}" for number in range(1, 7))
    timeline = Timeline()
    timeline.see(poll(1_000_000, names=names))
    dashboard = timeline.see(
        poll(1_000_001, names=names, cuts=links.around(["n6"], names), statuses={"n2": troubled("n2")})
    )
    (cut,) = dashboard.broken
    text = " ".join(line.plain for line in frame(dashboard, width, 100))
    assert " ".join(text.split()).count(cut) == 2, "above the nodes, and in the feed"
    assert FULL.message in " ".join(text.split())


def test_the_leader_and_failed_nodes_are_shown_when_not_all_nodes_fit_the_screen() -> None:
    names = tuple(f"n{number}" for number in range(1, 26))
    dashboard = Timeline().see(poll(1_000_000, "n24", ended={"n20": State.KILLED}, names=names))
    lines = [line.plain for line in frame(dashboard, 80, 24)]
    assert [word for line in lines if (word := line.partition(" ")[0]) in names] == [*names[:10], "n20", "n24"]
    assert "… and 13 nodes more: 13 well" in lines
