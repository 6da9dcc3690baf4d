"""What becomes of looks: timelines, gaps, the feed, disagreements."""

import asyncio
import math
from dataclasses import replace

import pytest
from dkv_harness.cluster.access import links
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.live.dashboard import NOTHING, Dashboard
from dkv_harness.live.meters import Meters
from dkv_harness.live.monitor import Monitor
from dkv_harness.live.polls import KEPT_S, Poll
from dkv_harness.live.timeline import Timeline
from dkv_harness.survey.status import Digest
from dkv_harness.survey.survey import State, Survey

from tests.harness.live.polls import poll, status

KILLED = {"n1": State.KILLED}


def seen(*polls: Poll) -> Dashboard:
    timeline = Timeline()
    return [timeline.see(one) for one in polls][-1]


def each_second(first_s: int, last_s: int, *arguments, **fields) -> list[Poll]:
    return [poll(at_s, *arguments, **fields) for at_s in range(first_s, last_s + 1)]


def gaps(dashboard: Dashboard) -> list[tuple[float, float, bool, bool]]:
    return [(round(gap.since_s, 3), round(gap.until_s, 3), gap.seen, gap.open) for gap in dashboard.gaps]


FOLLOWERS = {name: status(name, "n1", contact_s=0.4) for name in ("n2", "n3")}
DEAF = {name: status(name, None) for name in ("n2", "n3")}
AROUND_N1, CLAIMING = links.around(["n1"], ["n1", "n2", "n3"]), {"n1": status("n1", "n1", contact_s=0.0)}


@pytest.mark.parametrize(
    ("polls", "found"),
    [
        ([poll(10), poll(11)], []),
        # The followers heard the dead leader 0.4 s before this look: the gap began then.
        ([poll(10), poll(11, "n1", ended=KILLED, statuses=FOLLOWERS)], [(10.6, 11.0, True, True)]),
        ([poll(10), poll(11, None, ended=KILLED), poll(12, None, ended=KILLED)], [(10.0, 12.0, True, True)]),
        ([poll(10), poll(11, None, ended=KILLED), poll(11.2, "n2", 8, ended=KILLED)], [(10.0, 11.2, True, False)]),
        ([poll(10), poll(10.5, "n2", 8)], [(10.0, 10.5, False, False)]),
        ([poll(10), poll(10.5, "n2", 8, ended=KILLED, ends={"n1": 10.45})], [(10.45, 10.5, False, False)]),
        (
            [
                poll(10),
                poll(10.5, statuses=CLAIMING | FOLLOWERS, cuts=AROUND_N1),
                poll(11.2, "n2", 8, statuses=CLAIMING, cuts=AROUND_N1),
            ],
            [(10.1, 11.2, True, False)],
        ),
        ([poll(10), poll(11, None, statuses=DEAF), poll(12)], []),
        ([poll(10), *each_second(11, 16, None, statuses=DEAF), poll(17)], [(10.0, 17.0, True, False)]),
        (
            [poll(10), *each_second(11, 16, None, statuses=DEAF), poll(17, None, ended=KILLED, ends={"n1": 16.9})],
            [(10.0, 17.0, True, True)],
        ),
        ([poll(10, None)], []),
        ([poll(10), poll(11, "n2", 8), poll(12 + KEPT_S, "n2", 8)], []),
    ],
    ids=[
        "one leader",
        "heard of",
        "nobody leads",
        "seen",
        "between two looks",
        "its end was heard",
        "cut off, and still claiming to lead",
        "it came back",
        "it came back after a long pause",
        "its process ended after a long pause",
        "never",
        "long ago",
    ],
)
def test_periods_without_a_leader_are_derived_from_the_polls(
    polls: list[Poll], found: list[tuple[float, float, bool, bool]]
) -> None:
    assert gaps(seen(*polls)) == found


@pytest.mark.parametrize(
    ("now_s", "found"), [(135, [(10, 40, True, False)]), (159, [(10, 40, True, False)]), (161, [])]
)
def test_an_outage_stays_while_any_of_it_is_on_the_chart(now_s, found) -> None:
    dashboard = seen(poll(10), *each_second(11, 39, None, ended=KILLED), *each_second(40, now_s, "n2", 8, ended=KILLED))
    assert gaps(dashboard) == found
    assert [leadership.leader for leadership in dashboard.reigns] == ["n2"]


DIED_UNSEEN = {"ended": KILLED, "ends": {"n1": 29.99}}
"""A monitor that hung learns of a process's end only when it resumes."""


@pytest.mark.parametrize(
    ("before", "after", "led", "leaderless"),
    [
        (poll(11), each_second(30, 31), [("n1", 10, 11), ("n1", 30, 31)], []),
        (poll(11), each_second(30, 31, "n2", 8, **DIED_UNSEEN), [("n1", 10, 11), ("n2", 30, 31)], []),
        (poll(11), each_second(30, 31, None, **DIED_UNSEEN), [("n1", 10, 11)], [(30, 31, True)]),
        (poll(11, None), each_second(30, 31, "n2", 8), [("n1", 10, 10), ("n2", 30, 31)], [(10, 11, False)]),
        (poll(11, None), each_second(30, 31, None), [("n1", 10, 10)], [(10, 11, False), (30, 31, True)]),
    ],
    ids=["the same leader", "another leader", "an outage began", "an outage ended", "an outage went on"],
)
def test_the_time_in_which_the_monitor_hung_stays_blank(before, after, led, leaderless) -> None:
    dashboard = seen(poll(10), before, *after)
    assert [(each.leader, each.since_s, each.until_s) for each in dashboard.reigns] == led
    assert [(gap.since_s, gap.until_s, gap.open) for gap in dashboard.gaps] == leaderless
    assert all(gap.is_partial for gap in dashboard.gaps)
    assert [(period.since_s, period.until_s) for period in dashboard.watched] == [(10, 11), (30, 31)]
    assert [step.load for step in dashboard.steps if step.since_s < 30 and step.until_s > 11] == [None]
    assert any(entry.text.startswith("no polls for 19.0 s") for entry in dashboard.happenings)


def test_a_poll_in_which_the_monitor_hung_is_repeated(tmp_path, monkeypatch) -> None:
    monitor = Monitor(RunDir(tmp_path))
    polls = [poll(30, None, statuses=DEAF), poll(30.1)]

    async def poll_once() -> Poll:
        return polls.pop(0)

    monkeypatch.setattr(monitor, "_now_s", lambda: 10)
    monkeypatch.setattr(monitor, "_poll_once", poll_once)
    assert asyncio.run(monitor.poll()).at_s == 30.1
    monitor.close()


def test_a_new_term_starts_a_new_leadership_period_even_with_the_same_leader() -> None:
    dashboard = seen(poll(10), poll(11), poll(12, "n1", 8), poll(13, "n2", 9))
    assert [(r.leader, r.term, r.since_s, r.until_s) for r in dashboard.reigns] == [
        ("n1", 7, 10, 11),
        ("n1", 8, 12, 12),
        ("n2", 9, 13, 13),
    ]


def test_the_event_feed_lists_kills_leader_changes_and_link_faults_in_time_order() -> None:
    cut = links.both_ways(["n2"], ["n3"])
    dashboard = seen(
        poll(10),
        poll(11, None, ended=KILLED),
        poll(12, "n2", 8, ended=KILLED),
        poll(13, "n2", 8, ended=KILLED, cuts=cut),
        poll(14, "n2", 8, ended=KILLED),
    )
    assert [(happening.at_s, happening.kind, happening.text) for happening in dashboard.happenings] == [
        (10, "watch", "first poll: HEALTHY · leader n1 · term 7 · can lose 1 more of 3"),
        (11, "killed", "n1 was killed"),
        (11, "leader", "no leader is known (it was n1)"),
        (12, "leader", "n2 leads now (term 8)"),
        (13, "links", "cut: n2 ↮ n3"),
        (14, "links", "all link faults are cleared"),
    ]


def test_the_event_feed_reports_added_and_removed_members_and_voters() -> None:
    four = ("n1", "n2", "n3", "n4")
    votes = {"n1": status("n1", "n1", voters=four)}
    dashboard = seen(poll(10), poll(11, names=four), poll(12, names=four, statuses=votes), poll(13))
    assert [happening.text for happening in dashboard.happenings[1:]] == [
        "n4 was added",
        "n4 votes now",
        "n4 is no longer part of this cluster",
        "n4 is no longer a voter",
    ]


def test_a_disagreement_about_leader_or_voters_is_reported_only_if_it_persists() -> None:
    behind = {"n3": status("n3", "n2", 6), "n2": status("n2", "n2", 6)}
    assert seen(poll(10, statuses=behind)).disagreements == ()
    assert seen(poll(10, statuses=behind), poll(11), poll(12, statuses=behind)).disagreements == ()
    assert seen(poll(10, statuses=behind), poll(11, statuses=behind), poll(12, statuses=behind)).disagreements == (
        "n1 leads term 7, but n2 leads as well (term 6)",
        "n1 leads term 7, but n3 considers n2 the leader (term 6)",
    )
    alone = {"n3": status("n3", "n1", voters=("n1", "n3"))}
    assert seen(poll(10, statuses=alone), poll(12, statuses=alone)).disagreements == (
        "n1 leads term 7, but n3 counts other voters (n1, n3)",
    )


def test_nodes_with_different_data_digests_at_one_index_are_reported_at_once() -> None:
    one, other, later = Digest(5, "aa"), Digest(5, "bb"), Digest(6, "cc")
    agreed = seen(poll(10, digests={"n1": one, "n2": later}), poll(11, digests={"n1": later, "n2": later}))
    assert agreed.disagreements == ()
    differing = seen(poll(10, digests={"n1": one, "n2": one}), poll(11, digests={"n3": other}), poll(12))
    assert [told.partition(";")[0] for told in differing.disagreements] == ["DIFFERENT DATA at index 5: n1,n2 / n3"]


def test_the_dashboard_reports_that_no_cluster_runs_or_that_it_was_stopped() -> None:
    nothing = Poll(11, Survey(()))
    assert seen(nothing).headline == NOTHING
    assert [happening.text for happening in seen(poll(10), nothing, nothing).happenings[1:]] == [
        "the cluster was stopped"
    ]


def test_the_dashboard_shows_the_state_of_each_node_and_each_link() -> None:
    behind = {"n3": status("n3", "n1", 6, applied_index=90, last_index=95)}
    dashboard = seen(poll(10, statuses=behind, ended={"n2": State.DEAD}, cuts=frozenset({("n1", "n3")})))
    cards = {card.name: card for card in dashboard.cards}
    assert (cards["n3"].term, cards["n3"].lag, cards["n3"].applied, cards["n3"].last) == (6, 10, 90, 95)
    assert (cards["n2"].state, cards["n2"].term, cards["n2"].lag) == ("dead", None, None)
    wires = {(wire.source, wire.target): wire for wire in dashboard.wires}
    assert len(wires) == 6
    assert wires["n1", "n3"].cut
    assert not wires["n3", "n1"].cut
    assert wires["n3", "n1"].rtt_s == 0.001
    assert not wires["n2", "n1"].up


def test_the_write_rate_stays_unchanged_when_a_poll_has_no_new_counters_from_the_leader():
    def read(at_s, commits):
        return Meters(at_s, {}, {}, {math.inf: commits})

    leader = {"n1": read(11, 50)}
    readings = [{"n1": read(10, 0)}, leader, leader | {"n4": read(11.2, 0)}, leader | {"n4": read(11.4, 0)}, leader, {}]
    timeline = Timeline()
    shown = [timeline.see(replace(poll(10 + step), meters=meters)) for step, meters in enumerate(readings)]
    assert [dashboard.traffic.writes.per_s for dashboard in shown] == [0, 50, 50, 50, 50, 0]


def test_the_headline_shows_the_commit_rate_only_after_two_readings_of_the_leader() -> None:
    def read(at_s: float, leader: str, term: int, read_s: float) -> Poll:
        return replace(poll(at_s, leader, term), meters={"n1": Meters(read_s), "n2": Meters(read_s)})

    timeline = Timeline()
    polls = [read(10, "n1", 7, 10), read(12, "n1", 7, 12), read(13, "n2", 8, 12), read(14, "n2", 8, 14)]
    assert ["commits 0/s" in timeline.see(one).headline for one in polls] == [False, True, False, True]
