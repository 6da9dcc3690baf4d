"""When ``compare`` changes the order of a history."""

import json
from dataclasses import replace

import pytest
from dkv_harness.compare.ordering import by_number

from tests.harness.compare.load_tests import compare, keep, load_test


@pytest.mark.parametrize(
    ("names", "dates", "places"),
    [
        ("10 8 9", "c,a,b", [1, 2, 0]),
        ("v1-b10 v1-b8 v1-b9", "b,a,a", [1, 2, 0]),
        ("10-x 1-x 9-x", "c,a,", [1, 2, 0]),
        ("10 8 9", ",a,b", [1, 2, 0]),
        ("10 8 9", ",b,a", None),
        ("7 8 9", ",a,b", None),
        ("10 8 9", "a,b,c", None),
        ("10 8 9", "a,a,a", None),
        ("10 8 9", "b,c,a", None),
        ("10 9 8", "c,b,a", None),
        ("1 2 3", "c,b,a", None),
        ("a10 b8 b9", "c,a,b", None),
        ("1-10 2-8 2-9", "c,a,b", None),
        ("x x x", "c,a,b", None),
    ],
)
def test_only_an_alphabetical_order_that_numbers_and_dates_contradict_is_changed(names, dates, places):
    assert by_number(names.split(), dates.split(",")) == places


def test_build_10_without_a_result_is_not_passed_over(tmp_path):
    for number in (8, 9):
        keep(tmp_path / f"build-{number}", load_test())
    (tmp_path / "build-10").mkdir()
    done = compare(*sorted(tmp_path.iterdir()))
    assert done.exit_code == 3
    assert "build-10" in done.output


def test_build_10_is_judged_as_the_last_one(tmp_path):
    for number, latency_ms in ((8, 10), (9, 10), (10, 50)):
        run = load_test(latency_ms)
        keep(tmp_path / str(number), replace(run, manifest=run.manifest | {"began": f"2027-01-05T02:43:{number:02}"}))
    paths = sorted(tmp_path.iterdir())
    done = compare(*paths)
    assert (done.exit_code, "sorted by the numbers" in done.stdout) == (1, True)
    assert [run["name"] for run in json.loads(compare(*paths, "-o", "json").stdout)["runs"]] == ["8", "9", "10"]
    done = compare(*reversed(paths))
    assert "judged in the order given" in done.stdout
