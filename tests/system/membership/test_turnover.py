"""Nodes that join and leave leave nothing behind but their files. ``tests.benchmarks.size`` has the long form."""

import pytest

from tests.benchmarks import callers, size
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def test_joins_and_leaves_leak_no_resources_in_the_supervisor_or_a_remaining_node():
    with callers.running(1) as cluster:
        testbed = cluster.testbed
        before = size.holdings(testbed)
        for _ in range(2):
            size.join_and_leave(testbed)
        eventually(lambda: {name: now for name, now in size.holdings(testbed).items() if now > before[name]}, {})
        assert "ready" in testbed.run_dir.log("n2").read_text()
