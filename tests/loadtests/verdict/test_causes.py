"""The rule that names where a test's time went, and what the verdict says about it."""

import pytest
from dkv_harness.load.counters.ledger import Ledger
from dkv_harness.load.counters.resources import Quantity, Reading
from dkv_harness.load.counters.timeline import Usage
from dkv_harness.load.options.flags import Plan
from dkv_harness.load.verdict import profile_text
from dkv_harness.load.verdict.judging import Happened, judge
from dkv_harness.results.causes import Concentration, Fault, Limiter, NodeProfile, Profile, SlowRequests
from dkv_harness.results.diagnosis.order import diagnose

IDLE = {"cpu": 0.2, "core_wait": 0.01, "fsync_ms": 0.6, "round_trip_ms": 0.3, "loop_lag_ms": 0.2}
STARVED = {"core_wait": 0.45, "fsync_ms": 8.3, "round_trip_ms": 2.3, "loop_lag_ms": 2.5}
BUSY_LOOPS = {"other_programs": 0.7, "machine_busy": 1.0}
LOSS = BUSY_LOOPS | {"faults": (Fault("20% of the messages are lost", Limiter.NETWORK),)}
AT_QUOTA = {"cpu": 0.148, "cpu_limit": 0.15, "throttled": 0.8, "fsync_ms": 30}
IN_CONTAINER = STARVED | {"cpu": 0.1, "quota": 0.4, "quota_throttled": 0.6}
LOCUST_IN_CONTAINER = {"locust_quota": 0.2, "locust_quota_throttled": 0.6}


def diagnosis(write_ms, nodes, machine, *, last=None, read_ms=0.6, at=None):
    profiles = {
        "n1": NodeProfile(**IDLE | nodes, commit_ms=write_ms),
        "n2": NodeProfile(**IDLE | nodes),
        "n3": NodeProfile(**IDLE | nodes | (last or {})),
    }
    profile = Profile(nodes=profiles, **{"locust_cpu": 0.2, "other_programs": 0} | machine)
    if write_ms is None:
        slow = SlowRequests(requests="reads", latency_ms=read_ms, waits_for=frozenset({Limiter.NETWORK}))
    else:
        both = frozenset({Limiter.DISK, Limiter.NETWORK})
        node = Concentration(at, 0.8) if at else None
        slow = SlowRequests(requests="writes", latency_ms=write_ms, waits_for=both, node=node)
    return diagnose(profile, slow, mean_ms=slow.latency_ms)


@pytest.mark.parametrize(
    ("write_ms", "nodes", "machine", "cause"),
    [
        pytest.param(1.7, {}, {}, "unclear", id="nothing is slow"),
        pytest.param(9.7, {"fsync_ms": 6}, {}, "disk", id="slow flush"),
        pytest.param(12.4, {"round_trip_ms": 11.1}, {}, "network", id="distance"),
        pytest.param(26, {"round_trip_ms": 11.1}, {}, "network", id="distance and forwarding"),
        pytest.param(100, {"fsync_ms": 6}, {}, "unclear", id="the disk explains little"),
        pytest.param(18, STARVED, BUSY_LOOPS, "other-programs", id="busy loops inflate the fsync"),
        pytest.param(18, STARVED, BUSY_LOOPS | {"locust_late_ms": 9}, "other-programs", id="and make Locust late"),
        pytest.param(310, STARVED | {"fsync_ms": 208}, BUSY_LOOPS, "disk", id="but not by 200 ms"),
        pytest.param(210, STARVED | {"round_trip_ms": 439}, LOSS, "network", id="loss, with a long mean round trip"),
        pytest.param(3000, STARVED | {"round_trip_ms": 439}, LOSS, "network", id="loss, with a queue"),
        pytest.param(5, {"round_trip_ms": 186}, LOSS, "unclear", id="the requests have not met the fault"),
        pytest.param(18, STARVED, LOSS, "other-programs", id="loss on links that no majority needs"),
        pytest.param(9.7, {"fsync_ms": 6}, {"other_programs": 0.5}, "disk", id="other programs on spare cores"),
        pytest.param(50, {}, {"locust_late_ms": 45, "locust_blocked": 0.3}, "load-generator", id="blocked at a rate"),
        pytest.param(50, {}, {"locust_late_ms": 45}, "unclear", id="late because a stall holds all users"),
        pytest.param(50, {}, {"locust_blocked": 0.3}, "load-generator", id="blocked in a closed loop"),
        pytest.param(50, {}, {"locust_cpu": 0.95}, "load-generator", id="Locust uses its core"),
        pytest.param(60, AT_QUOTA, {}, "node-cpu", id="throttling inflates the fsync"),
        pytest.param(60, AT_QUOTA | {"cpu": 0.11, "throttled": 0.5}, {}, "node-cpu", id="the leadership has moved"),
        pytest.param(60, AT_QUOTA | {"cpu": 0.07, "throttled": 0.1}, {}, "disk", id="seldom throttled"),
        pytest.param(60, AT_QUOTA, BUSY_LOOPS | {"locust_core_wait": 0.3}, "node-cpu", id="the quota was used in full"),
        pytest.param(60, {"cpu": 0.95, "cpu_limit": 2}, {}, "node-cpu", id="a node uses one core"),
        pytest.param(18, STARVED, {"machine_busy": 0.97}, "node-cpu", id="the test fills the machine"),
        pytest.param(18, STARVED, BUSY_LOOPS | {"other_programs": None}, "unclear", id="unseen programs fill it"),
        pytest.param(18, STARVED, {"machine_busy": 0.9, "stolen": 0.4}, "disk", id="steal is not the nodes' CPU"),
        pytest.param(18, {}, {"stolen": 0.4}, "other-programs", id="only steal stands out"),
        pytest.param(90, {"throttled": 0.7}, {}, "node-cpu", id="slow-cpu"),
        pytest.param(
            60,
            AT_QUOTA,
            BUSY_LOOPS | {"locust_core_wait": 0.6, "locust_blocked": 0.2},
            "node-cpu",
            id="Locust only waits for a core",
        ),
        pytest.param(90, STARVED | {"throttled": 0.7}, BUSY_LOOPS, "node-cpu", id="slow-cpu beside other programs"),
        pytest.param(18, IN_CONTAINER, {"locust_blocked": 0.4}, "node-cpu", id="a container's quota"),
        pytest.param(
            18,
            IN_CONTAINER | {"quota": 2},
            BUSY_LOOPS | {"locust_core_wait": 0.3},
            "other-programs",
            id="others use up the quota",
        ),
        pytest.param(18, {}, LOCUST_IN_CONTAINER, "load-generator", id="only Locust has a quota"),
        pytest.param(18, STARVED, {"node_cores": 1, "node_cores_busy": 0.97}, "node-cpu", id="the nodes share a core"),
        pytest.param(18, {"fsync_ms": 8, "loop_lag_ms": 7}, {}, "unclear", id="unseen throttling inflates the fsync"),
    ],
)
def test_the_diagnosis_names_the_cause_that_the_node_and_machine_metrics_indicate(write_ms, nodes, machine, cause):
    assert diagnosis(write_ms, nodes, machine).cause == cause


def test_the_diagnosis_message_includes_the_measured_values():
    sentence = diagnosis(9.7, {"fsync_ms": 6}, {}).sentence
    assert (
        sentence
        == "writes spend most of their time on the disk: mean fsync 6.00 ms, time-weighted median latency 9.70 ms"
    )


@pytest.mark.parametrize(
    ("write_ms", "last", "cause"),
    [
        pytest.param(60, {"fsync_ms": 28}, "disk", id="its disk is slow"),
        pytest.param(60, {"round_trip_ms": 30}, "network", id="its links are slow"),
        pytest.param(200, {"fsync_ms": 28}, "unclear", id="its slow disk explains little"),
        pytest.param(18, {"fsync_ms": 11}, "node-cpu", id="it is like the others"),
    ],
)
def test_the_diagnosis_on_a_fully_loaded_machine_names_the_node_with_slow_writes(write_ms, last, cause):
    found = diagnosis(write_ms, STARVED, {"machine_busy": 0.97}, last=last | {"commit_ms": 30}, at="n3")
    assert (found.cause, found.node) == (cause, "n3")


def test_a_slow_disk_outside_the_majority_is_not_diagnosed_as_the_cause():
    assert diagnosis(9, {}, {}, last={"fsync_ms": 8}).cause == "unclear"


@pytest.mark.parametrize("inflated", ["round_trip_ms", "fsync_ms"])
def test_a_pause_of_a_former_leader_is_not_diagnosed_as_a_slow_network_or_disk(inflated):
    assert diagnosis(4.9, {}, {}, last={"commit_ms": 9, inflated: 4.6}).cause == "unclear"


def test_network_latency_is_still_diagnosed_as_the_cause_after_a_failover():
    assert diagnosis(12.4, {"round_trip_ms": 11.1}, {}, last={"commit_ms": 12, "round_trip_ms": 90}).cause == "network"


@pytest.mark.parametrize(("read_ms", "cause"), [(11.5, "network"), (0.4, "unclear")])
def test_the_disk_is_not_diagnosed_as_the_cause_of_slow_reads(read_ms, cause):
    assert diagnosis(None, {"round_trip_ms": 11, "fsync_ms": 11.2}, {}, read_ms=read_ms).cause == cause


def remote_test(other_programs):
    ledger = Ledger(0)
    for at_s in (0, 10):
        readings = [Reading(Quantity.OTHER_PROGRAMS, other_programs * at_s, at_s)]
        ledger.used(at_s, {"db1:1": Usage(at_s / 10, 1)}, readings)
    ledger.note(1, 0.01, "POST", "kv:set", "")
    ledger.window.cpu_s[""] = 1
    ledger.window.core_wait_s[""] = 4
    ledger.advance(10)
    return judge(ledger, Happened(has_cluster=True), Plan())


def test_cpu_use_by_other_programs_causes_a_warning_but_does_not_change_the_exit_code():
    verdict = remote_test(0.8)
    (warning,) = verdict.warnings
    assert warning.startswith("other programs took 80% of the machine's CPU, and the test waited for a core 40%")
    assert verdict.exit_code == 0
    assert not remote_test(0.1).warnings


def test_the_terminal_output_names_the_resources_that_could_not_be_measured():
    cause, unseen = (line.text for line in profile_text.terminal_lines(remote_test(0).result))
    assert cause == "cause: unclear"
    assert unseen.startswith("not seen: the disk and network of db1:1")
    assert "on the nodes' hosts" in unseen


def test_the_diagnosis_shows_fsync_time_and_latency_side_by_side_even_if_fsync_is_larger():
    sentence = diagnosis(55, {"fsync_ms": 67.5}, {}).sentence
    assert sentence.endswith("mean fsync 67.5 ms, time-weighted median latency 55.0 ms")
