"""When a fleet's start counts as over."""

import pytest
from dkv_harness.load.counters.ledger import Users, Wait
from dkv_harness.load.events import fleet_start


@pytest.mark.parametrize(
    ("method", "name", "age_s", "is_over"),
    [
        ("FLEET", "flag", 0.01, True),
        ("FLEET", "flag", 2, False),
        ("FLEET", "write", 2, False),
        ("FLEET", "registration", 0.01, False),
        ("GET", "registration", 2, True),
    ],
)
def test_the_startup_phase_lasts_until_all_instances_have_registered_and_caught_up(method, name, age_s, is_over):
    assert fleet_start.is_over([Users(), Users([Wait(0, age_s, method, name)])]) is is_over
