"""Each detector of a fleet reports what a store has done wrong, and nothing that a correct store may do."""

import math
from random import Random
from types import SimpleNamespace

import pytest
from dkv_harness.load.fleet import detectors
from dkv_harness.load.fleet.detectors import Changes, Discoveries, Expiries, Leadership, Presence, Report
from dkv_harness.load.fleet.shape import Series, parse_value, shape_of

FLAG = Series("flag", ("f",), 1.0)
DEPLOY = Series("deploy", ("a", "b", "c"), 1.0)
MISSED, REPEATED = "EVENT_MISSED", "EVENT_REPEATED"
SETTINGS = {"ttl_s": 10, "changes_per_s": 5, "deploy_keys": 2, "deploy_period_s": 3, "value_bytes": 100}
SETTINGS |= {"contenders": 3, "death_period_s": 2, "overdue_s": 15}
SETTINGS |= {"takeover_period_s": None, "discovery_period_s": None}


def codes_of(deliveries, series=FLAG, opened_s=-5.0):
    """Change n is due at n s. A delivery is a key, a revision and a number."""
    changes = Changes(series, opened_s)
    reports = [each for key, revision, n in deliveries for each in changes.heard(key, revision, n, n, n + 0.5)]
    return [report.code for report in reports]


@pytest.mark.parametrize(
    ("deliveries", "opened_s", "codes"),
    [
        pytest.param([(1, 0), (2, 1), (9, 2)], -5, ["", "", ""], id="in order"),
        pytest.param([(1, 0), (4, 3)], -5, ["", MISSED, MISSED, ""], id="a gap"),
        pytest.param([(1, 0), (2, 1), (2, 1)], -5, ["", "", REPEATED], id="twice"),
        pytest.param([(1, 0), (2, 0), (3, 1), (4, 0), (5, 2)], -5, ["", "", ""], id="a write that was applied again"),
        pytest.param([(8, 7), (9, 8)], 6.5, ["", ""], id="a late start"),
        pytest.param([(9, 8)], 6.5, [MISSED, ""], id="a gap before the first delivery"),
        pytest.param([(9, 8)], 6.9, [""], id="a change just after the opening"),
        pytest.param([(4, 3), (8, 7)], 6.5, [""], id="a change from before the opening"),
    ],
)
def test_each_sequence_of_feature_flag_deliveries_gives_the_expected_error_codes(deliveries, opened_s, codes):
    assert codes_of([("f", *each) for each in deliveries], FLAG, opened_s) == codes


def test_the_delivery_delay_of_a_change_to_several_keys_ends_when_the_last_key_arrives():
    changes = Changes(DEPLOY, 0)
    assert changes.heard("a", 1, 1, 1.0, 1.1) + changes.heard("b", 1, 1, 1.0, 1.2) == []
    assert changes.heard("c", 1, 1, 1.0, 3.0) == [Report("deploy", 2.0)]
    assert changes.waiting_since_s == 2.0


def by_groups(rng, lost=None):
    """Interleave the keys' changes at random. Each key has revisions of its own."""
    queues = {key: [(key, base + n, n) for n in range(20)] for key, base in zip("abc", (1000, 1, 50), strict=True)}
    order = [key for key in queues for _ in range(20)]
    rng.shuffle(order)
    return [delivery for key in order if (delivery := queues[key].pop(0))[::2] != lost]


@pytest.mark.parametrize("seed", range(20))
def test_deliveries_from_several_raft_groups_are_checked_separately_for_each_key(seed):
    rng = Random(seed)
    assert codes_of(by_groups(rng), DEPLOY) == [""] * 20
    codes = codes_of(by_groups(rng, lost=(rng.choice("abc"), rng.randrange(19))), DEPLOY)
    assert [code for code in codes if code] == [MISSED]


def test_an_overdue_change_is_reported_once_per_timeout_period():
    changes = Changes(FLAG, -5)
    changes.heard("f", 1, 0, 0.0, 0.1)
    found = [report for now_s in range(25) for report in changes.overdue(now_s, 10)]
    assert found == [Report("flag", 11, "EVENT_TIMEOUT"), Report("flag", 22, "EVENT_TIMEOUT")]


@pytest.mark.parametrize("is_watch_first", [True, False])
def test_a_lost_registration_counts_as_one_failure_and_registering_again_as_one_success(is_watch_first):
    presence = Presence(0)
    assert presence.registered(0, 0.5) == []
    assert presence.registered(5, 1) == [Report("registration", 1)]
    assert presence.registered(5, 2) == []
    steps = [lambda: presence.removed(7, 3), lambda: presence.registered(9, 3)]
    first, second = steps if is_watch_first else steps[::-1]
    assert [report.code for report in first() + second()] == ["REGISTRATION_LOST", ""]
    assert presence.waiting_since_s == math.inf


def test_a_lost_lock_counts_as_one_failure_and_the_time_until_the_next_holder_is_reported():
    leadership, held = Leadership(), {"a": True}
    leadership.joined("a", 0)
    leadership.joined("b", 1)
    assert leadership.acquired("a", lambda: held["a"], 2) == [Report("lock", 2)]
    assert (leadership.check(3), leadership.waiting_since_s) == ([], math.inf)
    held["a"] = False
    assert leadership.check(4) + leadership.check(5) == [Report("lock", 0, "LOCK_LOST")]
    assert leadership.acquired("b", lambda: True, 7) == [Report("lock", 3)]


@pytest.mark.parametrize(
    ("is_held", "has_resigned", "codes"),
    [(True, False, ["TWO_LEADERS"]), (False, False, ["LOCK_LOST", ""]), (True, True, [""])],
)
def test_a_second_lock_holder_is_an_error_only_while_the_first_still_holds_the_lock(is_held, has_resigned, codes):
    leadership = Leadership()
    leadership.joined("a", 0)
    leadership.acquired("a", lambda: is_held, 1)
    if has_resigned:
        leadership.resigned("a", 2)
    assert [report.code for report in leadership.acquired("b", lambda: True, 3)] == codes


@pytest.mark.parametrize(("removed_s", "took_s", "code"), [(12, 1, ""), (10.99, 0, ""), (10.9, 0, "EXPIRED_EARLY")])
def test_the_expiry_delay_is_measured_from_the_end_of_the_ttl(removed_s, took_s, code):
    expiries = Expiries(15)
    expiries.sent("k", 10, 1)
    assert expiries.removed("k", removed_s) + expiries.removed("k", 99) == [Report("expiry", took_s, code)]


def test_the_oldest_unexpired_key_is_forgotten_when_too_many_are_tracked():
    expiries = Expiries(15)
    for number in range(detectors.DEAD_KEYS_MAX + 1):
        expiries.sent(str(number), 10, 0)
    assert (len(expiries.removed("0", 20)), len(expiries.removed("1", 20))) == (0, 1)


def test_fleet_settings_come_from_the_user_class_and_the_change_rate_from_the_flag():
    shape = shape_of(SimpleNamespace(__name__="Mine", **SETTINGS), "t", 50)
    assert [(each.name, len(each.keys), each.period_s) for each in shape.series] == [
        ("flag", 1, 0.02),
        ("deploy", 2, 3),
    ]
    value = shape.value_of(7, 1234.5)
    assert (len(value), parse_value(value)) == (100, (7, 1234.5))


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("ttl_s", 0),
        ("ttl_s", "10s"),
        ("deploy_keys", 1001),
        ("contenders", 1.5),
        ("ttl_s", None),
        ("takeover_period_s", 0),
    ],
)
def test_an_invalid_class_attribute_is_refused_with_its_name(name, value):
    with pytest.raises(ValueError, match=rf"Mine\.{name} is .*: expected a"):
        shape_of(SimpleNamespace(__name__="Mine", **SETTINGS | {name: value}), "t", None)


def test_only_acknowledged_keys_under_an_uninterrupted_watch_are_reported_as_expiring_late():
    expiries = Expiries(15)
    for key in ("stays", "expires", "refused"):
        expiries.sent(key, 10, 0)
    expiries.acknowledged("stays", 10)
    expiries.acknowledged("expires", 10)
    expiries.removed("expires", 11)
    assert expiries.due_s() == [10]
    expiries.interrupted()
    assert expiries.due_s() == []


@pytest.mark.parametrize(
    ("restarts_ttls", "granted_s", "leaderless_s", "elections_s", "overdue_at_s"),
    [
        pytest.param(False, 10, (), (), [26], id="a calm store"),
        pytest.param(False, 12, (), (), [28], id="a longer TTL was granted"),
        pytest.param(False, 10, range(5, 35), (), [56], id="all nodes were paused"),
        pytest.param(False, 10, (), (5, 10, 15), [29], id="each failover adds a second"),
        pytest.param(True, 10, (), (20,), [47], id="etcd restarts the TTL"),
        pytest.param(True, 10, (), range(5, 100, 5), [], id="repeated kills on etcd"),
    ],
)
def test_a_key_fails_once_when_it_is_later_than_its_store_allows(
    restarts_ttls, granted_s, leaderless_s, elections_s, overdue_at_s
):
    expiries = Expiries(15, restarts_ttls=restarts_ttls)
    expiries.sent("k", 10, 0)
    expiries.acknowledged("k", granted_s)
    found = []
    for now_s in range(100):
        elections = sum(at_s <= now_s for at_s in elections_s)
        reports = expiries.overdue(now_s, is_serving=now_s not in leaderless_s, elections=elections)
        found += [(now_s, report) for report in reports]
    assert found == [(at_s, Report("expiry", at_s - granted_s, "EXPIRED_LATE")) for at_s in overdue_at_s]


def test_a_pause_of_locust_makes_no_key_overdue():
    expiries = Expiries(15)
    expiries.sent("k", 10, 0)
    expiries.acknowledged("k", 10)
    assert not any(expiries.overdue(now_s, is_serving=True, elections=0) for now_s in (0, 100))


def test_a_fleet_without_the_opt_in_rows_keeps_its_description():
    def description(**more):
        return shape_of(SimpleNamespace(__name__="Mine", **SETTINGS | more), "t", None).description

    assert description().endswith("contenders 3, death_period_s 2, overdue_s 15")
    assert description(takeover_period_s=4) == f"{description()}, takeover_period_s 4"


def discoveries_of(*instances):
    discoveries = Discoveries(period_s=10, overdue_s=15)
    for instance in instances:
        discoveries.opened(instance, 0)
    return discoveries


def test_a_discovery_lasts_until_the_last_instance_that_was_watching_has_seen_it():
    discoveries = discoveries_of("quick", "slow", "stopping")
    discoveries.opened("starting", 10)
    discoveries.heard("quick", 1, 10, 10.5)
    discoveries.left("stopping")
    assert (discoveries.check(11), discoveries.due_s()) == ([], [10])
    discoveries.heard("slow", 1, 10, 12)
    discoveries.heard("quick", 1, 10, 13)
    assert (discoveries.check(14), discoveries.check(15)) == ([Report("discovery", 2)], [])


def test_a_registration_that_no_instance_sees_fails_once():
    discoveries = discoveries_of("cut off")
    discoveries.heard("cut off", 1, 10, 11)
    reports = [report for now_s in range(11, 40) for report in discoveries.check(now_s)]
    assert reports == [Report("discovery", 1), Report("discovery", 16, "EVENT_TIMEOUT")]
    assert discoveries.due_s() == [20, 30]
