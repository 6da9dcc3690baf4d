"""Which clicked commands wait for others."""

import pytest
from dkv_harness.live.clicks import conflict
from dkv_harness.live.dashboard import Command


@pytest.mark.parametrize(
    ("clicked", "running", "waits"),
    [
        ("add", "add", True),
        ("join", "add", True),
        ("leave n1", "add", True),
        ("remove n1", "leave n2", True),
        ("restart n1", "restart n1", True),
        ("restart n1", "leave n1", True),
        ("restart n1", "restart n2", False),
        ("restart n1", "add", False),
        ("kill n1", "leave n1", False),
        ("heal", "add", False),
    ],
)
def test_a_clicked_command_waits_only_for_a_running_command_that_conflicts_with_it(
    clicked: str, running: str, waits: bool
) -> None:
    one, other = (Command(verb, tuple(nodes)) for verb, *nodes in (clicked.split(), running.split()))
    assert conflict(one, [other]) == (f"`{running}` is still running" if waits else "")
