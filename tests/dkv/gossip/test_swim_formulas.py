"""memberlist's arithmetic: retransmissions, intervals, suspicions, health. Numbers from the specification."""

import pytest

from dkv.gossip.memberlist.awareness import Awareness
from dkv.gossip.memberlist.claims import Suspicion, confirmations_wanted, suspicion_min_s
from dkv.gossip.memberlist.profiles import LAN, LOCAL, PROFILES, WAN, Profile


@pytest.mark.parametrize(
    ("profile", "members", "sends"),
    [(LAN, 1, 4), (LAN, 9, 4), (LAN, 10, 8), (LAN, 99, 8), (LAN, 100, 12), (LAN, 999, 12), (LOCAL, 3, 2)],
)
def test_the_retransmit_limit_depends_on_the_network_profile_and_the_member_count(
    profile: Profile, members: int, sends: int
) -> None:
    assert profile.retransmit_limit(members) == sends


@pytest.mark.parametrize(
    ("members", "seconds"), [(1, 30), (32, 30), (33, 60), (64, 60), (65, 90), (128, 90), (1000, 180)]
)
def test_full_state_exchanges_become_less_frequent_as_the_cluster_grows(members: int, seconds: float) -> None:
    assert LAN.scaled_push_pull_s(members) == seconds


@pytest.mark.parametrize(
    ("profile", "members", "seconds"),
    [(LAN, 0, 4.0), (LAN, 10, 4.0), (LAN, 30, 5.908), (LAN, 100, 8.0), (WAN, 5, 30.0), (LOCAL, 3, 3.0)],
)
def test_the_minimum_suspicion_timeout_depends_on_the_network_profile_and_the_member_count(
    profile: Profile, members: int, seconds: float
) -> None:
    assert suspicion_min_s(profile, members) == pytest.approx(seconds)


@pytest.mark.parametrize(
    ("profile", "members", "wanted"),
    [(LAN, 2, 0), (LAN, 3, 0), (LAN, 4, 2), (LAN, 1000, 2), (LOCAL, 2, 0), (LOCAL, 3, 1), (WAN, 5, 0), (WAN, 6, 4)],
)
def test_suspicion_confirmations_are_expected_only_if_there_are_enough_members(
    profile: Profile, members: int, wanted: int
) -> None:
    assert confirmations_wanted(profile, members) == wanted


@pytest.mark.parametrize(
    ("profile", "members", "totals"),
    [(LAN, 5, [24.0, 11.381, 4.0]), (LOCAL, 3, [18.0, 3.0]), (LOCAL, 2, [3.0]), (LAN, 3, [4.0])],
)
def test_each_independent_confirmation_shortens_the_suspicion_timeout(
    profile: Profile, members: int, totals: list[float]
) -> None:
    suspicion = Suspicion(profile, members, "first", now=100.0)
    assert suspicion.due == pytest.approx(100.0 + totals[0])
    assert not suspicion.confirm("first"), "the accuser confirmed himself"
    for number, total in enumerate(totals[1:]):
        assert suspicion.confirm(f"other{number}")
        assert not suspicion.confirm(f"other{number}"), "one accuser counts once"
        assert suspicion.due == pytest.approx(100.0 + total)
    assert not suspicion.confirm("one too many")


def test_the_local_health_score_stays_within_bounds_and_lengthens_timeouts() -> None:
    awareness = Awareness(8)
    awareness.change(-1)
    assert (awareness.score, awareness.scale_s(1.0)) == (0, 1.0)
    awareness.change(3)
    assert awareness.scale_s(0.5) == 2.0
    awareness.change(99)
    assert (awareness.score, awareness.scale_s(1.0)) == (7, 8.0)


@pytest.mark.parametrize("profile", PROFILES.values(), ids=PROFILES)
def test_probe_timeout_and_gossip_interval_fit_within_the_probe_interval(profile: Profile) -> None:
    assert profile.probe_timeout_s < profile.probe_interval_s
    assert profile.gossip_interval_s <= profile.probe_interval_s
