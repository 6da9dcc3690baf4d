"""Which restored node yields."""

import random

import pytest

from dkv.cluster.restores import RESUME_S, LoneRestore, Rival, YieldRule

ORIGINAL = "000000000001aaaaaaaa"
A, B, C = (f"00000000000{age}{str(age) * 8}-from-aaaaaaaa" for age in (2, 3, 4))


def lone(cluster, writes=0, yields_to=""):
    return Rival(cluster, True, LoneRestore(writes, yields_to))


@pytest.mark.parametrize(
    ("writes", "rivals", "yields_to"),
    [
        pytest.param(0, [], "", id="alone"),
        pytest.param(0, [lone(A), lone(C)], A, id="the oldest serves"),
        pytest.param(0, [lone(C)], "", id="it is the oldest"),
        pytest.param(1, [lone(A)], "", id="it has writes"),
        pytest.param(1, [lone(A), lone(C, 2)], C, id="another has more"),
        pytest.param(0, [lone(A, 5, B)], "", id="the other yields already"),
        pytest.param(9, [Rival(C, True)], C, id="a cluster with members"),
        pytest.param(9, [Rival(ORIGINAL, True)], ORIGINAL, id="the original"),
        pytest.param(9, [Rival(ORIGINAL, False)], ORIGINAL, id="the original, still starting"),
        pytest.param(9, [lone(ORIGINAL)], ORIGINAL, id="the original, itself a lone restored node"),
        pytest.param(0, [Rival(A, False)], "", id="a starting node may be alone"),
    ],
)
def test_a_restored_node_stops_serving_if_it_finds_the_original_or_a_higher_priority_cluster(writes, rivals, yields_to):
    rule = YieldRule(B)
    rule.decide(writes, rivals, 0)
    assert rule.yields_to == yields_to


def test_a_restored_node_resumes_serving_once_the_original_cluster_has_long_been_silent():
    rule = YieldRule(B)
    rule.decide(0, [Rival(ORIGINAL, True)], 0)
    rule.decide(0, [], RESUME_S - 1)
    assert rule.yields_to == ORIGINAL
    rule.decide(0, [lone(C, 0, ORIGINAL)], RESUME_S)
    assert rule.yields_to == ""


@pytest.mark.parametrize("cluster", [ORIGINAL, C])
@pytest.mark.parametrize("others", [[], [lone(A)]], ids=["alone", "beside a lone node"])
def test_a_restored_node_does_not_resume_serving_while_a_node_of_the_preferred_cluster_is_starting(cluster, others):
    rule = YieldRule(B)
    rule.decide(9, [Rival(cluster, True)], 0)
    rule.decide(9, [Rival(cluster, False), *others], 1000)
    rule.decide(9, [], 1000 + RESUME_S - 1)
    assert rule.yields_to == cluster


@pytest.mark.parametrize("rival", [Rival(ORIGINAL, True), Rival(C, True), lone(C, 1)])
@pytest.mark.parametrize("older_ones", [[], [A]])
def test_a_restored_node_reconsiders_whether_to_serve_once_the_preferred_cluster_is_gone(rival, older_ones):
    rule = YieldRule(B)
    rule.decide(0, [rival], 0)
    rule.decide(0, [lone(each, 0, rival.cluster) for each in older_ones], 1, is_gone=True)
    assert rule.yields_to == (A if older_ones else "")


def test_a_restored_node_does_not_resume_serving_while_the_preferred_restored_node_is_down():
    rule = YieldRule(B)
    rule.decide(0, [lone(A)], 0)
    rule.decide(0, [lone(C, 0, A)], 1000)
    assert rule.yields_to == A


def test_exactly_one_restored_node_ends_up_serving_despite_outdated_replies():
    for seed in range(300):
        rng = random.Random(seed)
        rules = {cluster: YieldRule(cluster) for cluster in (A, B, C)}
        writes = dict.fromkeys(rules, 0)
        answers = {cluster: [] for cluster in rules}
        for step in range(12):
            for cluster in rng.sample(list(rules), 3):
                rules[cluster].decide(writes[cluster], answers[cluster], step)
                if not rules[cluster].yields_to:
                    writes[cluster] += rng.randrange(3)
                others = [each for each in rules if each != cluster and (step > 2 or rng.random() < 0.5)]
                answers[cluster] = [lone(each, writes[each], rules[each].yields_to) for each in others]
        assert [rule.yields_to for rule in rules.values()].count("") == 1, seed
