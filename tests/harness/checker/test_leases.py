"""Which promises of a lock overlap, and which faults excuse that."""

from math import inf

import pytest
from dkv_harness.chaos.side_clients import wrong_clock_spans
from dkv_harness.checker.leases import Lease, Leases
from dkv_harness.faults.fault import Fault
from dkv_harness.history.records import FaultRecord, Phase


def lease(holder, token, answered_s, until_s, lock="job"):
    return Lease(lock, holder, token, answered_s - 0.5, answered_s, until_s)


def judged(steps, excused=()):
    """A step is a lease, or the name of a holder that sends its release."""
    leases = Leases()
    for step in steps:
        if isinstance(step, str):
            leases.release("job", step)
        else:
            leases.clock = lambda step=step: step.answered_s
            leases.grant(step)
    return leases.check(excused).validity


ANN = lease("ann", 1, 10, 13)
HISTORIES = {
    "nothing granted": ([], "unknown"),
    "granted during a promise": ([ANN, lease("bob", 2, 12.9, 16)], "invalid"),
    "granted under the same token": ([ANN, lease("bob", 1, 11, 16)], "invalid"),
    "granted after the expiry": ([ANN, lease("bob", 2, 13, 16)], "valid"),
    "granted after the release": ([ANN, "ann", lease("bob", 2, 11, 14)], "valid"),
    "released by another": ([ANN, "cat", lease("bob", 2, 11, 14)], "invalid"),
    "another lock": ([ANN, lease("bob", 2, 11, 14, "other")], "valid"),
    "renewed": ([ANN, lease("ann", 1, 12, 15)], "valid"),
    "granted anew during its own promise": ([ANN, lease("ann", 2, 12, 15)], "invalid"),
    "granted anew after its own expiry": ([ANN, lease("ann", 2, 13, 16)], "valid"),
    "granted during a renewal": ([ANN, lease("ann", 1, 12, 15), lease("bob", 2, 14, 17)], "invalid"),
    "a shorter answer takes nothing back": ([ANN, lease("ann", 1, 11, 12), lease("bob", 2, 12.5, 17)], "invalid"),
    "a late answer with time left": ([lease("bob", 2, 8, 11), "bob", ANN], "invalid"),
    "a late answer without": ([lease("bob", 2, 8, 11), lease("ann", 1, 10, 7)], "valid"),
}


@pytest.mark.parametrize(("steps", "validity"), HISTORIES.values(), ids=HISTORIES)
def test_overlapping_leases_of_two_holders_are_a_violation(steps, validity):
    assert judged(steps) == validity


@pytest.mark.parametrize(
    ("span", "validity"), [((0, 9), "invalid"), ((0, 9.6), "valid"), ((11, inf), "valid"), ((12.1, inf), "invalid")]
)
def test_overlapping_leases_are_tolerated_only_if_a_clock_fault_was_active_at_the_time(span, validity):
    assert judged([ANN, lease("bob", 2, 12, 15)], [span]) == validity


def test_a_clock_counts_as_wrong_only_while_a_monotonic_clock_fault_is_active():
    kinds = enumerate(("clock-jump", "clock-rate", "hasty-leader", "wall-jump", "pause"))
    faults = [Fault(number=at, kind=kind, start_s=at, duration_s=1, targets=(), parameters={}) for at, kind in kinds]
    phases = enumerate(((Phase.HEAL, None), (Phase.INJECT, False), (Phase.INJECT, None)))
    records = [FaultRecord(fault=at, kind="", phase=its[0], fired=its[1], began_s=6, ended_s=7) for at, its in phases]
    assert wrong_clock_spans(faults, records) == [(0, 7), (1, 7), (2, inf)]


@pytest.mark.parametrize(
    ("later", "validity"),
    [
        pytest.param(["ann", lease("bob", 1, 11, 14)], "invalid", id="after the release"),
        pytest.param([lease("bob", 1, 14, 17)], "invalid", id="after the expiry"),
        pytest.param([lease("bob", 2, 14, 17), lease("cat", 1, 18, 16)], "invalid", id="in a late answer"),
        pytest.param([lease("bob", 1, 11, 14, "other")], "valid", id="of another lock"),
    ],
)
def test_a_repeated_fencing_token_is_a_violation_even_during_a_clock_fault(later, validity):
    assert judged([ANN, *later], [(0, inf)]) == validity


@pytest.mark.parametrize(("token", "answered_s"), [(2, 12), (1, 14)], ids=["overlap", "same token"])
def test_a_lease_violation_lists_both_grants_with_times_relative_to_the_run_start(token, answered_s):
    leases = Leases()
    leases.clock = lambda: answered_s - 9
    leases.grant(ANN)
    leases.grant(lease("bob", token, answered_s, 16))
    first, second = leases.check(()).last_operations
    assert first == "0.500 to 1.000 s  a node grants job to ann → token 1, until 4.000 s"
    assert f"bob → token {token}" in second
