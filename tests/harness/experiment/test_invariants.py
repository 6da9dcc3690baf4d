"""What nodes say of themselves: one seeded violation of each kind, and none where there is none."""

from typing import Any

import pytest
from dkv_harness.chaos.triage import Known
from dkv_harness.experiment.invariants import (
    COMMIT,
    COMPLETE,
    DURABLE,
    ELECTION,
    GONE,
    PREFIX,
    PRESERVED,
    STUCK,
    Invariants,
    is_at_rest,
)
from dkv_harness.history.records import NodeSample, ReplicaSample, Validity


def sample(time_s: float, node: str, role: str = "follower", **more: Any) -> NodeSample:
    return NodeSample(
        **{"time_s": time_s, "node": node, "process": "running", "role": role, "term": 1, "last": 20, **more}
    )


HEALTHY = [
    (sample(0.1, "n1", "leader", term=1, commit=5, applied=5, digest="a"), 0),
    (sample(0.1, "n2", term=1, commit=4, applied=5, digest="a"), 0),
    (sample(0.2, "n2", term=1, commit=9, applied=8, digest="b"), 0),
    (sample(0.3, "n2", "", term=0), 0),  # it did not answer
    (sample(0.4, "n2", "leader", term=2, commit=3, applied=3, digest="c"), 1),  # another life
    (sample(0.5, "n1", "leader", term=1, commit=6, applied=5), 0),  # it does not know better
    (sample(0.6, "n1", term=2, commit=9, applied=8, digest="b"), 0),
]
LAST = [sample(1.0, "n1", "leader", commit=9, applied=9), sample(1.0, "n2", commit=9, applied=9)]

VOTED = (sample(0.6, "n4", term=3, vote="n1", commit=7, last=9), 0)
VIOLATIONS: dict[str, list[tuple[NodeSample, int]]] = {
    ELECTION: [(sample(0.7, "n3", "leader", term=2), 0)],
    COMPLETE: [(sample(0.7, "n3", "leader", term=3, commit=8, last=8), 0)],
    COMMIT: [(sample(0.7, "n1", term=2, commit=8), 0)],
    PREFIX: [(sample(0.7, "n3", term=2, commit=8, applied=8, digest="z"), 0)],
    f"{DURABLE}: term": [VOTED, (sample(0.7, "n4", term=2, commit=7, last=9), 1)],
    f"{DURABLE}: vote": [VOTED, (sample(0.7, "n4", term=3, vote="n2", commit=7, last=9), 1)],
    f"{DURABLE}: no vote": [VOTED, (sample(0.7, "n4", term=3, vote="", commit=7, last=9), 1)],
    f"{DURABLE}: log": [VOTED, (sample(0.7, "n4", term=3, vote="n1", commit=0, last=6), 1)],
    PRESERVED: [(sample(0.7, "n3", term=2, commit=10, applied=10), 0)],
}


def judged(samples: list[tuple[NodeSample, int]], invariants: Invariants | None = None) -> Invariants:
    invariants = invariants or Invariants()
    for one, life in samples:
        invariants.feed(one, life)
    invariants.finish(LAST)
    return invariants


def test_samples_of_a_healthy_cluster_pass_all_invariant_checks() -> None:
    assert {check.validity for check in judged(HEALTHY).checks()} == {Validity.VALID}


@pytest.mark.parametrize("name", list(VIOLATIONS))
def test_each_seeded_violation_fails_only_its_own_invariant_check(name: str) -> None:
    checks = {check.name: check for check in judged([*HEALTHY, *VIOLATIONS[name]]).checks()}
    name = name.partition(":")[0]
    assert {check.name for check in checks.values() if check.validity is Validity.INVALID} == {name}
    assert checks[name].sentence
    assert checks[name].time_s is not None


def test_leaders_are_counted_by_role_changes_if_the_system_reports_no_exact_terms() -> None:
    roles = ["n1 leader", "n1 leader", "n2 leader", "n1 leader", "n1 follower", "n2 follower", "n1 leader"]
    samples = [(sample(time_s, *told.split(), term=0), 0) for time_s, told in enumerate(roles)]
    invariants = judged(samples, Invariants(exact_terms=False))
    assert [*invariants.leaders.values()] == [("n1", 0), ("n2", 2), ("n1", 6)]


def test_election_invariants_are_skipped_if_the_system_reports_no_exact_terms() -> None:
    invariants = judged([*HEALTHY, *VIOLATIONS[ELECTION]], Invariants(exact_terms=False))
    checks = invariants.checks()
    assert invariants.leaders, "they are counted all the same"
    assert not {ELECTION, COMPLETE, DURABLE} & {check.name for check in checks}
    assert {check.validity for check in checks} == {Validity.VALID}


def test_a_commit_missing_from_a_later_leaders_log_violates_leader_completeness() -> None:
    invariants = Invariants()
    for late in (sample(0.7, "n4", term=1, commit=21, last=21), sample(0.8, "n2", term=2, commit=30, last=30)):
        for one, life in (*HEALTHY, (late, 0)):
            invariants.feed(one, life)
    assert COMPLETE in invariants.violations, "the leader of term 2 began with a log that ended at 20"
    assert "index 21 committed" in invariants.violations[COMPLETE].sentence


def test_losing_unflushed_state_in_a_restart_is_not_a_violation() -> None:
    unsettled = sample(0.6, "n4", term=3, vote="n1", commit=7, last=9, settled=False)
    again = sample(0.7, "n4", term=2, vote="n2", commit=7, last=8)
    checks = judged([*HEALTHY, (unsettled, 0), (again, 1)]).checks()
    assert {check.validity for check in checks} == {Validity.VALID}


def test_invariants_are_unknown_if_no_node_reported_its_state() -> None:
    invariants = Invariants()
    invariants.feed(NodeSample(time_s=0, node="n1", process="dead"), 0)
    assert {check.validity for check in invariants.checks()} == {Validity.UNKNOWN}


def replica_of(node, role, commit, applied):
    return sample(1.0, node, replicas=(ReplicaSample(group=2, role=role, commit=commit, applied=applied),))


@pytest.mark.parametrize(
    ("poll", "expected"),
    [
        (LAST, True),
        ([sample(1.0, "n1", "leader", commit=400, applied=399)], False),
        ([replica_of("n1", "leader", 8, 7)], False),
        ([replica_of("n1", "leader", 7, 7), replica_of("n2", "follower", 8, 8)], False),
        ([replica_of("n1", "leader", 8, 8), replica_of("n2", "follower", 2, 1)], True),
    ],
)
def test_a_cluster_is_not_idle_while_it_applies_an_internal_entry(poll, expected):
    assert is_at_rest(poll) == expected


@pytest.mark.parametrize(("applied", "finding"), [((9, 9, 4), STUCK), ((9, 4, 4), GONE), ((4, 4, 4), GONE)])
def test_committed_entries_are_reported_as_lost_only_if_no_majority_has_applied_them(
    applied: tuple[int, ...], finding: str
) -> None:
    invariants = Invariants()
    invariants.feed(sample(0.1, "n1", "leader", commit=9, applied=9), 0)
    invariants.finish([sample(1.0, f"n{place + 1}", applied=index) for place, index in enumerate(applied)])
    violation = invariants.violations[PRESERVED]
    assert violation.sentence.endswith(finding)
    assert Known(name="old", checks=(PRESERVED,), sentence="committed entries are gone").covers(violation)


@pytest.mark.parametrize(
    ("samples", "last", "not_run"),
    [
        (HEALTHY, LAST, set()),
        (HEALTHY, [], {PRESERVED}),
        (HEALTHY[:3], LAST, {COMPLETE}),
        (HEALTHY[:1], LAST, {ELECTION, COMPLETE, PREFIX}),
    ],
)
def test_an_invariant_without_samples_to_compare_counts_as_not_run(samples, last, not_run) -> None:
    invariants = Invariants()
    for each, life in samples:
        invariants.feed(each, life)
    if last:
        invariants.finish(last)
    assert {check.name for check in invariants.checks() if check.why_not_run} == not_run
