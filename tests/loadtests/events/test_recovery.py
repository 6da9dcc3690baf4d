"""An event's recovery: which disturbances count during its command, after it, and beside failures that are usual."""

import math
from dataclasses import replace

import pytest
from dkv_harness.results.event_costs import costs
from dkv_harness.results.event_result import EventWindow
from dkv_harness.results.folded_table import FoldedTable
from dkv_harness.results.request_log import Request

PER_S = 200
COMMAND_S = 5
END_S = 15


def requests(stalls=(), failed_s=()):
    """Requests of 2 ms. Times count from the command. Each of ``stalls`` is when it begins and ends."""
    found = [Request(step / PER_S, 0.002, True, "") for step in range(END_S * PER_S)]
    for from_s, to_s in stalls:
        for step in range(round((COMMAND_S + from_s) * PER_S), round((COMMAND_S + to_s) * PER_S)):
            found[step] = found[step]._replace(took_s=COMMAND_S + to_s - step / PER_S + 0.002)
    for at_s in failed_s:
        step = round((COMMAND_S + at_s) * PER_S)
        found[step] = found[step]._replace(code="BUSY")
    return found


def windows(command_s):
    return [EventWindow("quiet", 0, 0, 4.75), EventWindow("add", 4.75, COMMAND_S, END_S, done_s=COMMAND_S + command_s)]


def recovery_s(command_s, found):
    return costs(found, windows(command_s))[1].recovery_ms / 1e3


@pytest.mark.parametrize(
    ("command_s", "stalls", "expected_s"),
    [
        pytest.param(5, [], 0, id="no disturbance"),
        pytest.param(5, [(3, 3.6)], 3.6, id="during the command"),
        pytest.param(5, [(0, 0.2), (6, 6.3)], 6.3, id="soon after the command"),
        pytest.param(5, [(3, 3.6), (7.5, 7.8)], 3.6, id="a pause after two normal seconds"),
        pytest.param(0, [(3, 3.6)], 0, id="a pause long after a short command"),
    ],
)
def test_the_stable_period_needed_for_recovery_starts_when_the_event_command_ends(command_s, stalls, expected_s):
    assert recovery_s(command_s, requests(stalls)) == pytest.approx(expected_s, abs=0.01)


@pytest.mark.parametrize(
    ("stalls", "failed_s", "expected_s"),
    [
        pytest.param([], [6], 6, id="one failure"),
        pytest.param([], [0.1 * tenth for tenth in range(9)], 0.8, id="nine scattered failures"),
        pytest.param([], [-3, 6], 0, id="one, and one before the event"),
        pytest.param([(6, 6.3)], [-3, 6.1], 0, id="one in a pause, and one before the event"),
        pytest.param([(6, 6.3)], [-3, 6.1, 6.2], 6.3, id="two in a pause, and one before the event"),
        pytest.param([], [0.2 * step + 0.1 for step in range(50)], math.inf, id="a few until the end"),
    ],
)
def test_a_single_failure_extends_the_recovery_time_only_if_the_baseline_had_no_failures(stalls, failed_s, expected_s):
    assert recovery_s(0, requests(stalls, failed_s)) == pytest.approx(expected_s, abs=0.01)


@pytest.mark.parametrize("command_s", [0, 5, 20])
def test_a_permanent_slowdown_gives_an_infinite_recovery_time(command_s):
    slowed = [each._replace(took_s=0.02) if each.began_s > COMMAND_S + 1 else each for each in requests()]
    assert recovery_s(command_s, slowed) == math.inf


def test_recovery_time_is_correct_if_requests_are_aggregated_while_the_command_runs():
    found = requests([(3, 3.6)])
    quiet, done = windows(5)
    table = FoldedTable(float)
    for second in range(END_S):
        table.set_windows([quiet, done if second >= done.done_s else replace(done, done_s=0)])
        table.add(found[second * PER_S : (second + 1) * PER_S], second + 1)
    assert table.finish([quiet, done])[1].recovery_ms == pytest.approx(3600, abs=10)
