"""``compare`` of a history: which runs count, when the last is a regression, and what is shown."""

import json
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest
from dkv_harness.compare import charts, pooling, trend
from dkv_harness.compare.history import Status
from dkv_harness.results import statistics
from dkv_harness.results.changes import Thresholds
from dkv_harness.results.kept_events import EventRow

from tests.harness.compare.load_tests import (
    BROKEN,
    BUSY_GENERATOR,
    BUSY_MACHINE,
    FAILED,
    compare,
    judged,
    keep,
    kept,
    kill,
    load_test,
    search,
)


@pytest.fixture(autouse=True)
def _fast(monkeypatch):
    monkeypatch.setattr(statistics, "RESAMPLES", 400)


@pytest.mark.parametrize(
    ("make", "values", "code"),
    [
        (load_test, (10, 11, 9, 10), 0),
        (load_test, (10, 11, 9, 16), 1),
        (load_test, (10, 11, 9, 14), 0),
        (load_test, (20, 10, 10, 19), 0),
        (load_test, (20, 10, 10, 25), 1),
        (load_test, (60, 10, 10, 10, 10, 25), 0),
        (load_test, (60, 10, 10, 10, 10, 10, 25), 1),
        (lambda stall_s: load_test(stall_s=stall_s), (3, 0.2, 0.2, 0.2, 0.2, 0.2, 1), 1),
        (search, (500, 1000, 1000, 1000, 1000, 1000, 800), 1),
        (load_test, (14, 10, 17), 0),
        (load_test, (14, 10, 19), 1),
        (lambda rate: load_test(rate_per_s=rate), (100, 101, 99, 90), 1),
        (lambda rate: load_test(rate_per_s=rate), (89, 100, 100, 90), 0),
        (lambda rate: load_test(rate_per_s=rate), (100, 100, 200, 97), 0),
        (lambda stall_s: load_test(stall_s=stall_s), (0.2, 0.3, 0.2, 1), 1),
        (lambda stall_s: load_test(stall_s=stall_s), (1.1, 0.3, 0.2, 1), 0),
        (lambda failed: load_test(failed=failed), (0, 0, 1, 40), 1),
        (lambda failed: load_test(failed=failed), (45, 0, 0, 0, 0, 40), 0),
        (search, (1000, 1100, 1000, 800), 1),
        (search, (700, 1100, 1000, 800), 0),
        (search, (1000, 1000, 1100, 900), 0),
    ],
)
def test_a_run_regresses_only_if_worse_than_the_latest_five_runs_and_well_beyond_their_median(make, values, code):
    found = judged(*map(make, values))
    assert found.baseline == tuple(range(len(values) - 1)), trend.text(found)
    assert found.exit_code == code, trend.text(found)


def test_an_explicit_tolerance_replaces_the_default_regression_threshold():
    assert judged(*map(load_test, (10, 11, 9, 14)), thresholds=Thresholds(0.1)).exit_code == 1


def test_a_slowdown_is_reported_as_a_regression_in_every_run_until_it_is_fixed():
    nights = [*map(load_test, (10, 11, 9, 31, 30, 32, 29, 30, 10))]
    assert [judged(*nights[:count]).exit_code for count in range(3, 10)] == [0, 1, 1, 1, 1, 1, 0]
    assert judged(*nights[:8]).baseline == (0, 1, 2)


def test_an_accepted_slower_run_becomes_the_new_baseline():
    nights = [*map(load_test, (10, 11, 30, 31, 30, 90))]
    assert [judged(*nights[:count], accepted=4).exit_code for count in range(3, 7)] == [1, 0, 0, 1]
    assert judged(*nights, accepted=4).baseline == (3, 4)


def test_a_run_that_violated_a_guarantee_fails_even_if_it_is_accepted_as_the_baseline():
    assert judged(load_test(), load_test(**BROKEN), accepted=2).exit_code == 1


def with_load(run, **load):
    return replace(run, manifest={**run.manifest, "load": load})


@pytest.mark.parametrize(
    ("earlier", "status"),
    [
        (load_test(40, **BUSY_MACHINE), Status.DISTURBED),
        (load_test(40, **BUSY_GENERATOR), Status.DISTURBED),
        (load_test(14, **FAILED), Status.FAILED),
        (load_test(14, **BROKEN), Status.REGRESSION),
        (load_test(stretches_ms=[10, 10, 18, 18, 18]), Status.SUSPECT),
        (load_test(40, users=64), Status.OTHER_SETTINGS),
        (load_test(40, stall_s=0.1), Status.OTHER_SETTINGS),
        (with_load(load_test(40), zipf=0), Status.OTHER_SETTINGS),
        (None, Status.NO_RESULT),
    ],
)
def test_a_failed_or_disturbed_run_is_excluded_from_the_baseline(earlier, status):
    found = judged(load_test(), earlier, load_test(16))
    assert (found.entries[1].status, found.baseline, found.exit_code) == (status, (0,), 1)


def with_event(run, command, *, is_first=False):
    """Return the test with one more row in its table of events, after the others or before them."""
    quiet, event = kill(0.5)
    costs = [row.cost for row in run.events[1:]]
    costs.insert(0 if is_first else len(costs), replace(event.cost, window=replace(event.cost.window, command=command)))
    listed = msgspec.structs.replace(quiet.events, commands=tuple(cost.command for cost in costs))
    rows = (EventRow(listed, "dkv", 1, number, cost) for number, cost in enumerate([quiet.cost, *costs]))
    return replace(run, events=tuple(rows))


@pytest.mark.parametrize("command", ["n2 takes the lead", "n2 falls silent", "n2 answers again", "n2 dies"])
def test_a_spontaneous_event_does_not_hide_a_slowdown(command):
    found = judged(load_test(), with_event(load_test(), command), with_event(load_test(30), command))
    assert (found.baseline, found.exit_code) == ((0, 1), 1)


@pytest.mark.parametrize("is_first", [False, True])
@pytest.mark.parametrize(("stall_s", "code"), [(0.2, 0), (1, 1)])
def test_a_stall_is_judged_although_the_runs_had_different_spontaneous_events(is_first, stall_s, code):
    earlier = with_event(load_test(stall_s=0.2), "n2 takes the lead", is_first=is_first)
    last = with_event(load_test(stall_s=stall_s), "n3 takes the lead", is_first=is_first)
    found = judged(load_test(stall_s=0.2), earlier, last)
    assert (found.baseline, found.exit_code) == ((0, 1), code)


def test_a_command_by_hand_is_another_setting():
    found = judged(with_event(load_test(), "kill n1, by hand"), load_test(), load_test())
    assert found.entries[0].status is Status.OTHER_SETTINGS


def test_a_last_test_that_failed_at_once_keeps_the_earlier_ones_in_the_trend():
    found = judged(load_test(stall_s=0.1), load_test(stall_s=0.1), replace(load_test(**FAILED), samples=()))
    assert [entry.status for entry in found.entries] == [Status.FIRST, Status.FINE, Status.FAILED]


def test_a_run_stays_in_the_baseline_if_its_older_version_did_not_record_a_setting():
    assert judged(with_load(load_test()), load_test(), load_test()).baseline == (0, 1)


@pytest.mark.parametrize(
    ("runs", "code", "reason"),
    [
        ([load_test(), load_test(), load_test(30, **BUSY_MACHINE)], 2, "slower, but disturbed: p50 of all requests"),
        ([load_test(), load_test(), load_test(**BUSY_MACHINE)], 0, ""),
        (
            [load_test(), load_test(), load_test(30, failed=50, **BUSY_MACHINE)],
            1,
            "failures of all requests: 0% → 9.1%",
        ),
        ([load_test(**BUSY_GENERATOR)] * 3, 2, "no baseline, and was disturbed: the load generator"),
        ([load_test(), load_test(), load_test(**FAILED)], 2, "failed: requirement MISSED"),
        ([load_test(), load_test(), load_test(users=64)], 2, "first baseline"),
        ([load_test(**BROKEN)], 1, "two leaders"),
    ],
)
def test_the_last_line_gives_the_reason_for_the_exit_code(runs, code, reason):
    found = judged(*runs)
    assert found.exit_code == code
    assert reason in trend.text(found).splitlines()[-1]


def test_a_downsampled_baseline_keeps_samples_from_throughout_the_test_duration():
    run = pooling.thinned(pooling.joined([load_test(stretches_ms=range(1, 11))] * 20), 20)
    assert len(run.samples) == len(run.results) == 20
    assert len({sample.round for sample in run.samples}) >= 8


def test_the_trend_charts_mark_regressions_and_omit_runs_with_different_settings():
    found = judged(load_test(stall_s=0.1), load_test(users=1), load_test(stall_s=0.1), load_test(30, stall_s=1))
    latency, throughput, failures, stalls = charts.of_history(found)
    assert [label for _, label in throughput.ticks] == [f"{number}: 01-05\n0.17.0" for number in (1, 3, 4)]
    p99, _, regressions = latency.lines
    assert [(point.x, point.y.median) for point in p99.points] == [(1, 10), (3, 10), (4, 30)]
    assert {point.x for point in regressions.points} == {4}
    assert [point.y.median for point in failures.lines[0].points] == [0, 0, 0]
    assert stalls.lines[0].system == "event 1, kill leader"
    assert [point.y.median for point in stalls.lines[0].points] == pytest.approx([100, 100, 1000])


def test_the_compare_command_prints_a_row_for_each_run_and_marks_an_accepted_run(tmp_path):
    nights = kept(tmp_path, 10, 10, 30)
    (tmp_path / "empty").mkdir()
    done = compare(tmp_path / "empty", *nights, "-o", "json")
    verdicts = [run["verdict"] for run in json.loads(done.stdout)["runs"]]
    assert (done.exit_code, verdicts) == (1, ["no result", "first baseline", "no regression", "regression"])
    Path(nights[2], "accepted").touch()
    done = compare(*nights)
    assert done.exit_code == 0
    assert done.stdout.splitlines()[4].split()[:3] == ["3", "night-03", "accepted"]


@pytest.mark.slow
def test_the_html_report_contains_the_charts_and_escapes_run_names(tmp_path):
    runs = [keep(tmp_path / name, load_test(stall_s=0.1)) for name in ("a", "<script>")]
    assert compare(*runs, "--out", tmp_path / "trend").exit_code == 0
    assert compare(*runs, tmp_path / "trend", "--out", tmp_path / "trend").exit_code == 0
    page = (tmp_path / "trend/report.html").read_text()
    assert page.count("<img") == 4
    assert "&lt;script&gt;" in page
    assert "<script>" not in page


@pytest.mark.parametrize(
    ("words", "code", "refusal"),
    [
        ("night-01", 64, "two or more runs"),
        ("night-01 night-02 --out night-02", 64, "whose report would be replaced"),
        ("night-01 night-02 empty", 3, "not a benchmark directory"),
        ("night-01 curve night-02", 3, "is the output of `measure`"),
        ("night-01 bench night-02", 3, "is a run of `bench`"),
    ],
)
def test_the_compare_command_refuses_a_list_of_runs_that_cannot_be_judged(tmp_path, monkeypatch, words, code, refusal):
    monkeypatch.chdir(tmp_path)
    kept(tmp_path, 10, 10)
    for path in map(Path, ("empty/other", "curve/curve.csv", "bench/samples.jsonl")):
        path.parent.mkdir()
        path.touch()
    done = compare(*words.split())
    assert done.exit_code == code
    assert refusal in done.output
