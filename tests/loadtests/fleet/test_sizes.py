"""The headline has a fleet's present size, and says if it had another."""

import pytest
from dkv_harness.load.fleet.sizes import Sizes
from dkv_harness.results.load_record import Observed


@pytest.mark.parametrize(
    ("reached", "running", "is_over", "expected"),
    [
        ([], 7, False, "7 instances"),
        ([1200, 1200], 1200, False, "1,200 instances"),
        ([1200], 1100, True, "1,200 instances"),
        ([1200, 50], 50, False, "50 instances (1,200 before)"),
        ([1200, 50], 50, True, "50 instances (1,200 before)"),
        ([50, 1200, 50], 50, True, "50 instances (1,200 before)"),
        ([50, 20, 100, 1200], 1200, True, "1,200 instances (20 to 100 before)"),
    ],
)
def test_a_resized_fleet_is_described_with_its_earlier_sizes(reached, running, is_over, expected):
    sizes = Sizes()
    for size in reached:
        sizes.note_spawned(size)
    sizes.running = running
    observed = Observed(fleets={"FleetUser": ""}, instances=1200, changes_per_s=5)
    assert sizes.describe(observed, is_over=is_over) == f"a fleet of {expected}, 5 changes per second"


def test_a_test_without_a_fleet_has_no_description():
    assert Sizes().describe(Observed(), is_over=False) == ""
