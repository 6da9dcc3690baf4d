"""As of when a follower's state is current."""

import random
from math import inf

import pytest

from dkv.raft.lag import Lag


@pytest.mark.parametrize(("applied_index", "current_at"), [(89, -inf), (90, 1), (99, 1), (100, 2)])
def test_a_followers_state_is_current_as_of_the_last_commit_index_it_has_applied(applied_index, current_at):
    lag = Lag()
    lag.heard(90, 0, 1.0)
    lag.heard(100, 0, 2.0)
    assert lag.current_at(applied_index) == current_at


@pytest.mark.parametrize("seed", range(10))
def test_a_lagging_follower_estimates_its_staleness_conservatively_but_closely(seed):
    rng = random.Random(seed)
    lag = Lag()
    commits = [0, 0, 0]
    for now in range(3, 200):
        commits.append(commits[-1] + rng.randrange(3))
        applied_index = commits[now - 3]
        lag.heard(commits[now], applied_index, float(now))
        if now >= 6:
            assert lag.current_at(applied_index) > now - 6
            assert commits[int(lag.current_at(applied_index))] <= applied_index


@pytest.mark.parametrize(
    ("times", "since"),
    [
        ([1.0, 1.1, 1.2], inf),
        ([1.0, 7.0, 7.01], 1.0),
        ([1.0, 7.0, 9.0], 1.0),
        ([1.0, 7.0, 7.25, 7.5, 7.75, 8.0, 8.25], inf),
    ],
    ids=["heartbeats", "after a cut", "after two cuts", "heartbeats again"],
)
def test_messages_arriving_after_a_gap_in_leader_contact_are_assumed_to_be_as_old_as_the_gap(
    times: list[float], since: float
) -> None:
    lag = Lag()
    for now in times:
        lag.heard(10, 10, now)
    assert lag.backlog_since == since


def test_time_spent_as_leader_does_not_count_as_a_gap_in_leader_contact() -> None:
    lag = Lag()
    lag.heard(10, 10, 1.0)
    lag.deposed(90, 90, 60.0)
    assert (lag.current_at(90), lag.backlog_since) == (60.0, inf)
