"""A kept load test: what ``compare`` reads of it, and its page."""

import json
import re
from argparse import Namespace
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest
from dkv_harness.compare import comparison
from dkv_harness.errors import Refused
from dkv_harness.load.options import flags
from dkv_harness.load.pages import results
from dkv_harness.load.pages.page import section
from dkv_harness.load.verdict.verdict import Cause, Reason
from dkv_harness.report import files as reports
from dkv_harness.results import recording, wording
from dkv_harness.results.event_costs import costs
from dkv_harness.results.event_result import EventWindow
from dkv_harness.results.load_record import LoadRecord, Observed
from dkv_harness.results.request_log import Request

from tests import results_index
from tests.loadtests.pages.outcomes import outcome


@pytest.mark.parametrize(
    ("began_s", "ended_s", "lengths"), [(0.5, 1.9, []), (0.5, 4.1, [1, 1, 1]), (0, 25, [2, 3] * 5)]
)
def test_a_run_is_split_into_intervals_that_cover_each_whole_second_once(
    began_s: float, ended_s: float, lengths: list[int]
) -> None:
    made = results.stretches(began_s, ended_s)
    assert [len(each) for each in made] == lengths
    assert [at_s for each in made for at_s in each] == [at_s for at_s in range(30) if began_s <= at_s <= ended_s - 1]


@pytest.mark.slow
def test_two_saved_load_tests_can_be_compared(tmp_path: Path) -> None:
    results.write(tmp_path / "a", outcome(2, Reason(Cause.CRASH, "n1", "<script> MISSED")))
    results.write(tmp_path / "b", outcome(4, dkv_zipf=0.5))
    a, b = recording.read(tmp_path / "a"), recording.read(tmp_path / "b")
    assert (sum(sample.completed for sample in a.samples), {sample.server_cores for sample in a.samples}) == (
        240,
        {0.5},
    )
    found = comparison.compare(a, b, Random(0))
    assert [(row.unit, row.is_regression) for row in found.rows] == [
        ("/s", False),
        ("ms p50", True),
        ("% failed", False),
    ]
    assert (found.rows[1].a, found.rows[1].b) == pytest.approx((2, 4), rel=0.01)
    told = " ".join(found.warnings)
    assert all(words in told for words in ("zipf 0.99 → 0.5", "In A and B 1 request failed"))

    page = (tmp_path / "a" / results.PAGE).read_text()
    assert "<script>" not in page
    assert all(words in page for words in ("&lt;script&gt; killed", "CPU, % of a core", "Memory", "percentiles"))
    seconds = [json.loads(line) for line in (tmp_path / "a" / results.SECONDS).read_text().splitlines()]
    assert [(row["at_s"], row["conditions"]) for row in seconds if row["failed"]] == [(5, ["<script> killed"])]
    assert "20 requests per second offered" in results_index.index(tmp_path)

    assert page.index("FAILED") < page.index("&lt;script&gt; MISSED") < page.index("<svg")
    assert "(a/summary.md) | FAILED." in results_index.index(tmp_path)
    assert "A FAILED: <script> MISSED" in told
    assert [comparison.compare(run, run, Random(0)).exit_code for run in (a, b)] == [2, 0]
    with pytest.raises(Refused, match="holds a load test"):
        reports.write(tmp_path / "a")


def test_a_run_is_never_overwritten(tmp_path: Path) -> None:
    results.reserve(out := tmp_path / "new" / "out")
    assert results.free_place(out) == out
    (out / recording.MANIFEST).touch()
    assert results.free_place(out).name == "out-2"
    for taken, told in ((out, "holds a run already"), (out / recording.MANIFEST / "below", "Not a directory")):
        with pytest.raises(ValueError, match=told):
            results.reserve(taken)


def test_different_workloads_skews_and_ramps_give_different_load_definitions() -> None:
    def definition(*rates: str, **options: object) -> str:
        return str(results.definition_of(flags.completed(Namespace(**options)), flags.Plan(), rates))

    assert definition() == definition(dkv_zipf=0.5) == "{}", "as in runs that note none"
    others = definition(dkv_workload="ycsb-a"), definition(dkv_workload="ycsb-a", dkv_zipf=0.5), definition("5s:9")
    assert len({"{}", *others}) == 4


def test_the_set_up_section_lists_the_conditions_request_mix_value_size_and_keys() -> None:
    made = outcome(2, dkv_value_size="5000", dkv_keys=70)
    made.manifest["conditions"] = "production, flush 2 ms"
    set_up = results.page(made, {}).partition("Set-up")[2]
    for fact in ("production, flush 2 ms", "100% &lt;script&gt;", "5,000 bytes", "70, with a skew of 0.99"):
        assert f"<dd>{fact}</dd>" in set_up


def test_the_set_up_section_names_the_model_of_the_cpu() -> None:
    made = outcome(2)
    made.manifest["host"] = {**made.manifest["host"], "cpu_model": "Xeon 8488C"}
    assert "<dd>Xeon 8488C</dd>" in results.page(made, {}).partition("Set-up")[2]


def test_only_table_cells_with_failures_are_marked_as_failed() -> None:
    requests = [Request(101, 0.01, True, ""), Request(105, 0.01, True, "BUSY")]
    rows = costs(requests, [EventWindow("quiet", 100, 100, 104), EventWindow("kill", 104, 104, 108)])
    assert re.findall(r'<td class="failed">(.*?)<', section(outcome(2).timeline, rows)) == ["1 BUSY"]


@pytest.mark.parametrize(("kv_classes", "label"), [((), "MixedUser by"), (("MixedUser",), "linearizable MixedUser by")])
def test_the_label_of_a_saved_run_shows_key_value_settings_only_if_a_key_value_user_ran(
    tmp_path: Path, kv_classes: tuple, label: str
) -> None:
    """Runs before 0.17 have those settings in their files in any case, as this one does."""
    old = outcome(1)
    load = LoadRecord(observed=Observed(kv_classes=kv_classes))
    results.write(tmp_path, replace(old, verdict=replace(old.verdict, load=load)))
    place = wording.place(recording.read(tmp_path).samples[0].cell)
    assert place.startswith(label)
    assert ("100 B" in place, "10k keys" in place) == (bool(kv_classes),) * 2
