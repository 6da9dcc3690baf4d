"""The default rate is lowered if the quiet window leaves no room for events."""

import pytest
from dkv_harness.load.events.quiet import is_strained
from dkv_harness.results.request_log import Request


@pytest.mark.parametrize(
    ("slow", "core_share", "idle_latency_s", "wanted"),
    [
        (range(0, 1000, 200), 0.5, 0, False),
        (range(0, 1000, 20), 0.5, 0, True),
        (range(400, 600), 0.5, 0, False),
        (range(1000), 0.5, 0.07, False),
        ((), 0.9, 0, True),
    ],
    ids=["a few slow", "many slow", "one pause", "distant", "busy generator"],
)
def test_a_high_p99_or_a_busy_load_generator_counts_as_overload(slow, core_share, idle_latency_s, wanted):
    requests = [Request(number / 250, 0.08 if number in slow else 0.005, True, "") for number in range(1000)]
    assert is_strained(requests, core_share, idle_latency_s) is wanted
