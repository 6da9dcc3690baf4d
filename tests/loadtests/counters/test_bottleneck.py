"""What limited a test without a rate."""

import pytest
from dkv_harness.load.counters import bottleneck
from dkv_harness.load.counters.window import Window

FIND = "--dkv-find-limit finds the highest throughput"


def line(users, in_flight, generator_share, has_our_users=True, succeeded=1, failed=0, waiting=0, machine=0, **more):
    window = Window(100.0)
    window.core_wait_s[""] = 10 * waiting
    window.machine_busy_s[""] = 10 * machine
    for _ in range(succeeded):
        window.latencies.succeeded("kv:get", 0.001)
    for _ in range(failed):
        window.latencies.failed("kv:get", "NO_LEADER")
    window.ended_s, window.user_s, window.cpu_s[""] = 110.0, 10 * users, 10 * generator_share
    return bottleneck.line(window, users, 10 * in_flight, has_our_users=has_our_users, **more).removeprefix(
        "limited by "
    )


@pytest.mark.parametrize(
    ("users", "in_flight", "generator_share", "told"),
    [
        (1, 0.14, 0.05, f"the users' number and pauses: 1 user, waiting for answers 14% of the time; {FIND}"),
        (100, 20, 0.4, f"the users' number and pauses: 100 users, waiting for answers 20% of the time; {FIND}"),
        (2, 1.9, 0.3, f"the users' number: 2 users, with one request at a time each; {FIND}"),
        (100, 90, 0.4, f"the cluster: 100 users, waiting for answers 90% of the time; {FIND}"),
        (100, 90, 0.97, f"the load generator, which took 97% of a core; with --processes, {FIND}"),
    ],
)
def test_the_bottleneck_line_names_the_limiting_component_and_the_flag_to_use(users, in_flight, generator_share, told):
    assert line(users, in_flight, generator_share) == told


@pytest.mark.parametrize(
    ("succeeded", "failed", "told"),
    [
        (0, 0, "the cluster: no request was answered, so "),
        (1, 2, "the cluster: 2 of 3 requests failed, so "),
        (2, 1, "the users' number: "),
    ],
)
def test_the_cluster_is_named_as_the_bottleneck_if_most_requests_fail_or_get_no_answer(succeeded, failed, told):
    assert line(1, 0.99, 0.1, succeeded=succeeded, failed=failed).startswith(told)


def test_the_bottleneck_message_for_an_application_does_not_suggest_the_find_limit_flag():
    assert line(50, 45, 0.1, False).startswith("the application: 50 users")
    assert not any("--dkv-find-limit" in line(50, in_flight, share, False) for in_flight in (1, 45) for share in (0, 1))


@pytest.mark.parametrize(
    ("in_flight", "conditions", "told"),
    [
        (100, {"waiting": 0.45, "machine": 0.99}, "the machine, "),
        (240, {"waiting": 0.2, "machine": 0.99}, "the machine, "),
        (100, {"waiting": 0.45, "machine": 0.6}, "the load generator, "),
        (100, {"may_pause": False}, "the load generator, "),
        (20, {"waiting": 0.2, "machine": 0.99}, "the users' number and pauses"),
    ],
)
def test_a_load_generator_waiting_for_cpu_is_diagnosed_even_if_it_uses_only_half_a_core(in_flight, conditions, told):
    assert line(256, in_flight, 0.5, **conditions).startswith(told)
