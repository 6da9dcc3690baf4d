"""``compare`` of load tests whose requests came from different generators, as after an upgrade."""

from dataclasses import replace
from pathlib import Path
from random import Random

import msgspec
import pytest
from dkv_harness.compare import comparison, curves, trend
from dkv_harness.measure.files import SEARCH
from dkv_harness.results.changes import DEFAULTS, Change
from dkv_harness.results.load_record import LoadGenerator, LoadRecord, Observed

from tests.harness.compare.load_tests import judged, load_test, search


def light(run):
    load = LoadRecord(observed=Observed(generator=LoadGenerator.LIGHT))
    return replace(run, results=(msgspec.structs.replace(run.results[0], load=load),))


@pytest.mark.parametrize(
    ("before", "after", "code"),
    [
        (load_test(10), load_test(40), 0),
        (search(3_000), search(1_000), 0),
        (search(1_000), search(3_000), 0),
        (load_test(), load_test(failed=40), 1),
        (load_test(), load_test(rate_per_s=50), 1),
        (load_test(stall_s=0.2), load_test(stall_s=2), 1),
    ],
)
def test_limits_and_latencies_are_only_shown_and_the_rest_is_judged(before, after, code):
    found = comparison.compare(before, light(after), Random(0))
    assert found.exit_code == code
    shown = [row for row in found.rows if row.unit == "ms p50" or row.kind == "limit"]
    assert {row.verdict for row in shown} == {Change.SHOWN}
    assert any("Locust's users → light" in warning for warning in found.warnings)
    history = judged(before, before, light(after))
    assert history.exit_code == code, trend.text(history)


@pytest.mark.parametrize(("make", "old", "new", "worse"), [(load_test, 50, 10, 30), (search, 1_000, 3_000, 2_000)])
def test_the_first_test_with_a_new_generator_is_the_baseline_of_the_next(make, old, new, worse):
    history = judged(make(old), make(old), light(make(new)), light(make(worse)))
    assert (history.baseline, history.exit_code) == ((2,), 1)


@pytest.mark.parametrize(("has_search", "failed", "code"), [(True, 0, 0), (True, 40, 1), (False, 0, 2)])
def test_curves_may_have_other_rates_only_if_another_generator_has_found_their_limits(
    has_search, failed, code, monkeypatch
):
    def at(rate_per_s, run):
        cell = msgspec.structs.replace(run.samples[0].cell, offered_per_s=rate_per_s)
        return replace(run, samples=tuple(msgspec.structs.replace(each, cell=cell) for each in run.samples))

    rounds = {"a": at(500, load_test()), "b": at(1_500, light(load_test(failed=failed)))}
    searches = {"a": search(1_000), "b": light(search(3_000))} if has_search else {}
    monkeypatch.setattr(curves, "_joined", lambda path, kind: (searches if kind == SEARCH else rounds).get(path.name))
    assert max(found.exit_code for found in curves._of_value(Path("a"), Path("b"), Random(0), DEFAULTS)) == code
