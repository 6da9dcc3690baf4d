"""Each detector of a fleet reports what a store has done wrong, and nothing that a correct store may do."""

import math
from random import Random
from types import SimpleNamespace

import pytest
from dkv_harness.load.fleet import detectors
from dkv_harness.load.fleet.detectors import Changes, Expiries, Leadership, Presence, Report
from dkv_harness.load.fleet.shape import Series, parse_value, shape_of

FLAG = Series("flag", ("f",), 1.0)
DEPLOY = Series("deploy", ("a", "b", "c"), 1.0)
MISSED, REPEATED = "EVENT_MISSED", "EVENT_REPEATED"
SETTINGS = {"ttl_s": 10, "changes_per_s": 5, "deploy_keys": 2, "deploy_period_s": 3, "value_bytes": 100}
SETTINGS |= {"contenders": 3, "death_period_s": 2, "overdue_s": 15}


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
    expiries = Expiries(10)
    expiries.sent("k", 1)
    assert expiries.removed("k", removed_s) + expiries.removed("k", 99) == [Report("expiry", took_s, code)]


def test_the_oldest_unexpired_key_is_forgotten_when_too_many_are_tracked():
    expiries = Expiries(10)
    for number in range(detectors.DEAD_KEYS_MAX + 1):
        expiries.sent(str(number), 0)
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
    ("name", "value"), [("ttl_s", 0), ("ttl_s", "10s"), ("deploy_keys", 1001), ("contenders", 1.5)]
)
def test_an_invalid_class_attribute_is_refused_with_its_name(name, value):
    with pytest.raises(ValueError, match=rf"Mine\.{name} is .*: expected a"):
        shape_of(SimpleNamespace(__name__="Mine", **SETTINGS | {name: value}), "t", None)


def test_only_acknowledged_keys_under_an_uninterrupted_watch_are_reported_as_expiring_late():
    expiries = Expiries(10)
    for key in ("stays", "expires", "refused"):
        expiries.sent(key, 0)
    expiries.acknowledged("stays")
    expiries.acknowledged("expires")
    expiries.removed("expires", 11)
    assert expiries.outlived_s(15) == [5]
    expiries.interrupted()
    assert expiries.outlived_s(15) == []
