"""The default rate is lowered if the quiet window leaves no room for events."""

import pytest
from dkv_harness.load.events.quiet import is_strained
from dkv_harness.measures.request_log import Request


@pytest.mark.parametrize(("slow", "core_share", "wanted"), [(5, 0.5, False), (50, 0.5, True), (0, 0.9, True)])
def test_a_slow_p99_or_a_busy_generator_is_strain(slow, core_share, wanted):
    requests = [Request(0.0, 0.08 if number < slow else 0.005, True, "") for number in range(1000)]
    assert is_strained(requests, core_share) is wanted
