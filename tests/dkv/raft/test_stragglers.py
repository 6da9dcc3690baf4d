"""Which followers a leader names as falling behind. It commits one entry a second."""

import pytest

from dkv.raft.status import PeerProgress
from dkv.raft.stragglers import Stragglers

FOLLOWERS = {
    "a second behind": (lambda now: PeerProgress(now - 1, 0), []),
    "dead": (lambda now: PeerProgress(0, now), []),
    "back after long, with a snapshot": (lambda now: PeerProgress(now * (now > 140), now * (now < 100)), []),
    "narrow link": (lambda now: PeerProgress(now * 4 // 5, 4), [90, 120, 150]),
    "link that was widened": (lambda now: PeerProgress(now * (now > 100), 0), [90]),
}


@pytest.mark.parametrize("name", FOLLOWERS)
def test_only_a_follower_that_answers_but_stays_behind_is_listed_as_a_straggler(name):
    progress_at, expected = FOLLOWERS[name]
    stragglers = Stragglers()
    named_at = []
    for now in range(151):
        if now >= stragglers.due:
            stragglers.observe({"n2": progress_at(now)}, (), now, now)
        if now % 30 == 0 and stragglers.at(now):
            named_at.append(now)
    assert named_at == expected


def test_a_follower_is_listed_as_a_straggler_while_one_append_takes_minutes():
    stragglers = Stragglers()
    for now in range(0, 91, 3):
        stragglers.observe({"n2": PeerProgress(0, now)}, ["n2"], 5, now)
    assert stragglers.at(90) == ("n2",)
