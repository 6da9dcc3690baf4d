"""When a request should wait for a leader."""

from types import SimpleNamespace

import pytest

from dkv.raft.freshness import Freshness
from dkv.raft.options import Options
from tests.dkv.raft.doubles import A, B, FakeLibrary, log_of

pytestmark = pytest.mark.plain

ELECTION_S = 2 * Options().election_timeout_max_s


@pytest.mark.parametrize(
    ("leader", "silent_s", "up", "is_expected"),
    [
        pytest.param(B, 0.0, [B], True, id="follows"),
        pytest.param(A, 10 * ELECTION_S, [B], True, id="has led for long"),
        pytest.param(None, ELECTION_S - 0.01, [B], True, id="an election is running"),
        pytest.param(None, ELECTION_S, [B], False, id="the election takes too long"),
        pytest.param(None, 0.0, [], False, id="no links to a majority"),
    ],
)
def test_a_leader_is_expected_only_with_links_to_a_majority_and_for_the_time_of_an_election(
    leader, silent_s, up, is_expected
):
    freshness = Freshness(
        me=A,
        log=log_of(1),
        library=FakeLibrary(A, term=1, leader=leader),
        elections=SimpleNamespace(hears_leader=lambda now: leader is not None),
        follower=SimpleNamespace(heard_at=-silent_s),
        leadership=None,
        up=up,
        clock=SimpleNamespace(now=lambda: 0.0),
        options=Options(),
    )
    assert freshness.expects_leader is is_expected
