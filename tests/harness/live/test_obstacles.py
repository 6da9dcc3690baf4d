"""Which changes of members the page offers."""

from dataclasses import replace

import pytest
from dkv_harness.cluster.access.links import around
from dkv_harness.live.obstacles import obstacles
from dkv_harness.survey.survey import State, Survey

from tests.harness.live.polls import NAMES, poll, status

CASES = {
    "healthy": (poll(1).survey, "add, leave n1, leave n2, remove n2, leave n3, remove n3"),
    "dead node": (poll(1, ended={"n3": State.DEAD}).survey, "add, remove n3"),
    "cut off": (poll(1, cuts=around(["n3"], NAMES)).survey, "add, remove n3"),
    "election": (poll(1, None).survey, ""),
    "leader without a quorum": (poll(1, ended={"n2": State.KILLED, "n3": State.PAUSED}).survey, ""),
    "last node": (poll(1, names=("n1",), statuses={"n1": status("n1", "n1", voters=("n1",))}).survey, "add"),
    "another system": (replace(poll(1).survey, is_adapted=True), ""),
    "no cluster": (Survey(()), ""),
}


@pytest.mark.parametrize("case", CASES)
def test_the_page_offers_add_leave_and_remove_only_if_the_cluster_status_allows_them(case: str) -> None:
    survey, offered = CASES[case]
    commands = ["add", *(f"{verb} {name}" for name in survey.names for verb in ("leave", "remove"))]
    assert ", ".join(command for command in commands if command not in obstacles(survey)) == offered
