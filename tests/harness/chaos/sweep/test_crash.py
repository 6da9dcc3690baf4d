"""Who dies, and who is silent before and after."""

import pytest
from dkv_harness.chaos.sweep.crash import assign_roles
from dkv_harness.chaos.sweep.findings import Crash


@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("count", [3, 4, 5, 7])
def test_the_crashed_node_is_needed_for_the_majority_before_and_after_the_crash(role: str, count: int) -> None:
    nodes = [f"n{number}" for number in range(1, count + 1)]
    for former in nodes:
        roles = assign_roles(Crash("fsync", 1, role, "kill"), "n2", nodes, {former: 1})
        majority = count // 2 + 1
        before = {*nodes} - {*roles.idle}
        after = {*nodes} - {*roles.ahead}
        assert (roles.victim == "n2") == (role == "leader")
        assert len(before) >= majority <= len(after)
        assert roles.victim in before & after
        assert role == "leader" or roles.victim != former
        if count % 2:
            assert len(before) == len(after) == majority, "nobody can be spared"
            assert before & after == {roles.victim}, "nobody else knows"
