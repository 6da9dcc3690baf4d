"""The rules of the history never claim more than is stored."""

import random

import pytest
from msgspec.structs import replace

from dkv.errors import BadRequest, TooLarge
from dkv.kv.commands import KEY_BYTES_MAX, VALUE_BYTES_MAX, VERSION_PREFIX
from dkv.kv.versions import rules
from dkv.kv.versions.rules import EARLIER_MAX, PURGES_MAX, RULES_MAX, Purge, Rule, Rules, Subject
from tests.tiers import scaled

KEPT = Rules({"c/": Rule(1000, 50)})


@pytest.mark.parametrize(
    ("keep_ms", "rule"), [(999, Rule(999, 50)), (1000, Rule(1000, 50)), (1001, Rule(1001, None, ((1000, 50),)))]
)
def test_only_a_longer_retention_needs_a_new_start(keep_ms, rule):
    assert KEPT.with_retention("c/", keep_ms).by_prefix == {"c/": rule}


@pytest.mark.parametrize(("now_us", "from_us"), [(900, 50), (1300, 300), (1800, 500), (5600, 600)])
def test_times_before_a_longer_retention_stay_complete_for_the_old_one(now_us, from_us):
    raised = replace(Rule(1, 50).with_retention(5), since_us=500)
    assert raised.complete_from_us(now_us) == from_us
    assert raised.not_before(400).complete_from_us(now_us) == max(400, from_us)


@pytest.mark.parametrize("seed", range(scaled(50)))
def test_no_sequence_of_retentions_claims_a_version_that_has_expired(seed):
    rng = random.Random(seed)
    rule = Rule(5, 0)
    expiries_us = {}
    for now_us in range(0, 40_000, 500):
        before = rule
        if rng.random() < 0.3:
            rule = rule.with_retention(rng.randint(1, 20))
            assert (
                rule.keep_ms < before.keep_ms
                or len(before.earlier) == EARLIER_MAX
                or (rule.complete_from_us(now_us) == before.complete_from_us(now_us))
            )
        if rule.since_us is None and rng.random() < 0.7:
            rule = replace(rule, since_us=now_us)
        # Until a longer retention has its start, a node may still record with any earlier one.
        known_ms = rule.keep_ms if rule.since_us is not None else rule.earlier[-1][0]
        expiries_us[now_us] = now_us + 1000 * known_ms
        from_us = rule.complete_from_us(now_us)
        assert all(expiry_us >= now_us for time_us, expiry_us in expiries_us.items() if time_us >= from_us)
        assert len(rule.earlier) <= EARLIER_MAX


@pytest.mark.parametrize(("rule", "from_us"), [(Rule(1), None), (Rule(1, 4500), 4500), (Rule(1, 50), 4000)])
def test_a_history_is_complete_from_its_start_and_within_its_retention(rule, from_us):
    assert rule.complete_from_us(5000) == from_us


@pytest.mark.parametrize("prefix", ["c", "c/a"])
def test_rules_may_not_overlap(prefix):
    with pytest.raises(BadRequest, match="overlaps the kept prefix 'c/'"):
        KEPT.with_retention(prefix, 1000)


def test_the_largest_rules_fit_into_one_system_row_and_one_more_is_refused():
    full = Rules()
    for number in range(RULES_MAX):
        full = full.with_retention(f"{number:02}".ljust(KEY_BYTES_MAX, "k"), 1000)
    for number in range(2 * PURGES_MAX):
        full = full.with_purge(Purge(Subject(f"{number:03}".ljust(KEY_BYTES_MAX, "k"), False)), 0)
    assert len(rules.encode(full)) < VALUE_BYTES_MAX
    assert rules.decode(rules.encode(full)) == full
    assert rules.KEY < VERSION_PREFIX
    with pytest.raises(TooLarge):
        full.with_retention("another", 1000)


def test_a_purge_replaces_those_that_it_covers_and_is_forgotten_when_it_no_longer_matters():
    key, longer, prefix = (Purge(Subject(*each), 60) for each in (("c/a", False), ("c/ab", False), ("c/a", True)))
    both = KEPT.with_purge(longer, 60).with_purge(key, 60)
    assert both.purges == [longer, key]
    assert both.with_purge(prefix, 60).purges == [prefix]
    assert both.with_purge(Purge(Subject("not kept", False), 60), 60) == both
    unfinished = Purge(Subject("c/b", False))
    assert both.with_purge(unfinished, 2_000_000).purges == [unfinished]


def test_a_purge_that_is_forgotten_for_lack_of_space_moves_the_start_of_its_rule():
    found = Rules({"c/": Rule(1000, 50), "d/": Rule(1000, 50)})
    for number in range(PURGES_MAX + 1):
        found = found.with_purge(Purge(Subject(f"c/{number}", False), 60 + number), 500)
    assert (found.by_prefix, len(found.purges)) == ({"c/": Rule(1000, 60), "d/": Rule(1000, 50)}, PURGES_MAX)
