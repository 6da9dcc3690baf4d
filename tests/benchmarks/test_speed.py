"""The marks in the README's speed table."""

from types import SimpleNamespace

import pytest
from dkv_harness.bench.overview import LOADS

from tests.benchmarks import speed


def rounds(name, values):
    return [SimpleNamespace(name=name, part=1, round=number, value=value) for number, value in enumerate(values)]


@pytest.mark.parametrize(
    ("name", "values", "cell"),
    [
        ("busy-set-rate", [300, 300, 300, 300], "300"),
        ("busy-set-rate", [100, 100, 100, 100], "**100**"),
        ("busy-set-p99", [300, 300, 300, 300], "**300**"),
        ("busy-set-p99", [100, 100, 100, 100], "100"),
        ("busy-set-p99", [190, 300, 300, 300], "≈ 300"),
        ("busy-set-p99", [204, 204, 204, 204], "≈ 204"),
        ("busy-set-p99", [300, 300], "≈ 300"),
    ],
)
def test_a_speed_table_cell_is_bold_only_if_it_is_clearly_worse_than_the_baseline(name, values, cell):
    assert speed.marked(rounds(name, values), rounds(name, [200] * 4)) == cell


def test_the_speed_table_has_a_row_for_every_measurement():
    assert list(speed.ROWS) == [f"{name}-{figure}" for name, load in LOADS.items() for figure in load.figures]
