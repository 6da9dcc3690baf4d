"""The marks in the README's speed table."""

from types import SimpleNamespace

import pytest
from dkv_harness.bench.overview import LOADS

from tests.benchmarks import speed


def rounds(name, values, system="dkv"):
    return [
        SimpleNamespace(system=system, name=name, part=1, round=number, value=value)
        for number, value in enumerate(values)
    ]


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


@pytest.mark.parametrize(
    ("name", "ours", "theirs", "cell"),
    [
        ("busy-set-rate", [300, 300, 300], [200, 200, 200], "1.50"),
        ("busy-set-rate", [100, 100, 100], [200, 200, 200], "**0.50**"),
        ("busy-set-p99", [100, 100, 100], [200, 200, 200], "2.00"),
        ("busy-set-p99", [400, 400, 400], [200, 200, 200], "**0.50**"),
        ("busy-set-rate", [204, 204, 204], [200, 200, 200], "≈ 1.02"),
        ("busy-set-rate", [200, 300, 800], [100, 250, 400], "2.00"),
        ("busy-set-rate", [300], [200], "≈ 1.50"),
    ],
)
def test_a_ratio_is_the_median_of_the_rounds_and_above_1_if_dkv_is_ahead(name, ours, theirs, cell):
    assert speed.marked_ratio(rounds(name, ours), rounds(name, theirs)) == cell


def site(our_value, cpu_model):
    """A run in which each of dkv's results is ``our_value``, and each of etcd's is 100."""
    figures = []
    for system, value in (("dkv", our_value), ("etcd-grpc", 100)):
        for name in speed.ROWS:
            figures += rounds(name, [value] * 3, system)
    manifest = {"versions": {"dkv": "dkv 1.0, Python 3.15", "etcd-grpc": "etcd 3.5"}}
    return SimpleNamespace(figures=figures, manifest=manifest, cpu_model=cpu_model)


def test_the_page_has_the_ratios_of_each_site_and_names_the_processor():
    page = speed.page({"loopback": site(200, "Z80"), "tls": site(125, "Z80"), "zones": site(50, "Z80")})
    assert "|  | loopback | tls | zones |\n" in page
    assert "| Write throughput | 2.00 | 1.25 | **0.50** |\n" in page
    assert "| Write latency (p99) | **0.50** | **0.80** | 2.00 |\n" in page
    assert "Processor: Z80.\n" in page


def test_the_processor_of_each_site_is_named_if_they_differ():
    runs = {"loopback": site(1, "Z80"), "tls": site(1, "")}
    assert speed.processor(runs) == "Z80 for `loopback`; not recorded for `tls`"
