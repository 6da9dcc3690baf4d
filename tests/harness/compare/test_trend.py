"""What a comparison or a history of load tests shows: its verdict, its terminal output, its charts and its page."""

import asyncio
import json
import re
import shutil
from dataclasses import replace
from pathlib import Path
from random import Random
from urllib.parse import unquote

import pytest
from dkv_harness.compare import charts, comparison, formatting, page, settings, trend
from dkv_harness.results import disturbances, plots, statistics
from dkv_harness.results.causes import Diagnosis, Limiter, Profile
from dkv_harness.results.changes import Thresholds
from dkv_harness.results.record import Affects, Caveat
from msgspec import structs
from rich.cells import cell_len

from tests.browser import browser, program
from tests.harness.compare.load_tests import (
    BROKEN,
    BUSY_MACHINE,
    FAILED,
    compare,
    judged,
    keep,
    kept,
    load_test,
    search,
    with_names,
)

DISK = {"diagnosis": Diagnosis(Limiter.DISK, "a fault slows the disk")}


@pytest.fixture(autouse=True)
def _fast(monkeypatch):
    monkeypatch.setattr(statistics, "RESAMPLES", 400)


def tail(p99_ms, **fields):
    """Return a test whose median is 1 ms, and whose slowest third takes ``p99_ms``."""
    run = load_test(stretches_ms=[1] * 5, rate_per_s=300, **fields)
    counts = {1000: 200, round(1e3 * p99_ms): 100}
    histogram = statistics.histogram(counts).encode().decode()
    (result,) = run.results
    requests = structs.replace(result.all, answers_us={micros: 5 * count for micros, count in counts.items()})
    samples = tuple(structs.replace(sample, histogram=histogram) for sample in run.samples)
    return replace(run, samples=samples, results=(structs.replace(result, all=requests),))


def with_manifest(run, **fields):
    return replace(run, manifest={**run.manifest, **fields})


def pair(a, b):
    return comparison.compare(a, b, Random(0))


NORMAL, SLOW = load_test(), load_test(30)


@pytest.mark.parametrize(
    ("runs", "answer"),
    [
        ([tail(6.43)] * 4 + [tail(48), tail(49.1)], "p99 of all requests: 6.4 ms → 49 ms, since night-5"),
        ([NORMAL, SLOW, NORMAL, SLOW], "p50 of all requests: 10 ms → 30 ms, since night-4"),
        (
            [NORMAL, SLOW, None, load_test(30, **BUSY_MACHINE), SLOW],
            "p50 of all requests: 10 ms → 30 ms, since night-2",
        ),
        ([NORMAL, SLOW, load_test(**BUSY_MACHINE), SLOW], "p50 of all requests: 10 ms → 30 ms, since night-4"),
        ([NORMAL, load_test(failed=50), SLOW], "p50 of all requests: 10 ms → 30 ms, since night-3"),
        (
            [NORMAL, load_test(1200, rate_per_s=80)],
            "p50 of all requests: 10 ms → 1.2 s, since night-2 (and 1 other result)",
        ),
        ([NORMAL, load_test(rate_per_s=80)], "throughput of all requests: 100/s → 80/s, since night-2"),
        (
            [load_test(stall_s=0.2), load_test(stall_s=0.9)],
            "stall of event 1, kill leader: 200 ms → 900 ms, since night-2",
        ),
        ([load_test(**BROKEN)] * 2, "two leaders, since night-1"),
    ],
)
def test_the_verdict_names_the_worst_regression_and_the_run_since_which_it_has_lasted(runs, answer):
    assert trend.text(judged(*runs)).splitlines()[-1] == f"REGRESSION: {answer}"


def test_a_small_regression_gets_enough_digits_to_be_seen():
    found = judged(load_test(10.1), load_test(10.4), thresholds=Thresholds(0.01))
    assert "10.1 ms → 10.4 ms" in trend.conclusion(found).answer


def test_two_load_tests_get_the_verdict_first_the_load_once_and_no_empty_column():
    lines = formatting.text(pair(tail(6.43), tail(49.1))).splitlines()
    assert lines[2].startswith("load: set at the leader")
    assert lines[4] == "REGRESSION: p99 of all requests: 6.4 ms → 49 ms"
    assert sum("set at the leader" in line for line in lines) == 1
    assert ["what", "A", "B", "B/A", "verdict"] in [line.split() for line in lines]
    assert not any(line.startswith("note:") for line in lines)


def test_long_names_and_warnings_fit_120_columns_and_lose_no_character(tmp_path):
    name = "/注文/" + "long-path/" * 12
    nights = []
    for day, latency_ms in enumerate((5, 5, 45), 1):
        run = with_manifest(with_names({name: latency_ms, "buy": 9}, stall_s=0.1), warnings=["it is odd, " * 20])
        nights.append(keep(tmp_path / f"{'a-long-name-' * 6}{day}", run))
    for runs in (nights, nights[1:]):
        done = compare(*runs)
        assert done.exit_code == 1, done.output
        assert max(map(cell_len, done.stdout.splitlines())) <= 120, done.stdout
        assert name in "".join(done.stdout.split())
    assert compare(*nights).stdout.splitlines()[-1].startswith("REGRESSION: p")


def test_a_verdict_that_is_too_long_for_the_last_line_is_shortened_there_and_whole_in_a_note():
    reason = "requirement MISSED: p99<1ms, and " + " ".join(["very"] * 14)
    text = trend.text(judged(load_test(held=False, missed=(reason,))))
    assert text.splitlines()[-1] == "CANNOT TELL: the last test failed: requirement MISSED: p99<1ms"
    assert " ".join(text.split()).count(reason) == 1


@pytest.mark.parametrize("slower_ms", [30, 13], ids=["a regression otherwise", "within the tolerance"])
def test_a_disturbed_trend_names_its_result_and_says_the_disturbance_once(slower_ms):
    found = judged(NORMAL, load_test(slower_ms, **BUSY_MACHINE))
    text = trend.text(found)
    assert text.splitlines()[-1].startswith("CANNOT TELL: slower, but disturbed: p")
    for shown in (text, page.render(found, ["", ""])):
        assert shown.count(f" of all requests: 10 ms → {slower_ms} ms") == 1
        assert shown.count("other programs took 70%") == 1


@pytest.mark.filterwarnings("error:Glyph")
def test_a_long_request_name_is_cut_in_the_last_line_and_in_the_chart():
    name = "夜. " + "/orders" * 30
    found = judged(with_names({name: 10, "other": 10}), with_names({name: 90, "other": 10}))
    last_line = trend.text(found).splitlines()[-1]
    assert last_line.endswith("…: 10 ms → 90 ms, since night-2")
    assert cell_len(last_line) == formatting.WIDTH
    chart = charts.of_history(found)[0]
    assert cell_len(chart.title) == cell_len(chart.lines[0].system) == charts.TEXT_WIDTH_MAX
    assert "夜" in plots.svg(chart)


def test_different_versions_name_their_program_once():
    assert settings.differences({"dkv": "dkv 0.17.0"}, {"dkv": "dkv 0.18.0"}) == "dkv 0.17.0 → 0.18.0"


def test_disturbances_that_differ_only_in_their_numbers_are_one_note():
    busy = [load_test(profile=Profile(other_programs=share, locust_core_wait=0.4)) for share in (0.5, 0.7)]
    (note,) = trend.notes(judged(*busy, NORMAL, NORMAL), "")
    assert note.startswith("runs 1–2, disturbed: other programs took 50% to 70% of")


def test_two_load_tests_name_a_fault_and_a_disturbance_once():
    fault = "n1's disk is slower by 20 ms (slow-disk)"
    busy = load_test(30, **BUSY_MACHINE)
    warnings = [f"a fault was active before the test: {fault}", f"{disturbances.of_test(busy.results[0])}; wait"]
    found = pair(with_manifest(NORMAL, active_faults=[]), with_manifest(busy, active_faults=[fault], warnings=warnings))
    text = " ".join(formatting.text(found).split())
    assert (text.count(fault), text.count("other programs took")) == (1, 1)


def test_each_note_of_a_history_is_said_once():
    warned = with_manifest(load_test(30, warnings=(Caveat("odd", (Affects.LATENCY,)),)), warnings=["odd"])
    text = trend.text(judged(load_test(users=1), load_test(users=1), NORMAL, warned, warned))
    notes = [line for line in text.splitlines() if line.startswith("note: ")]
    assert notes == [
        "note: runs 1–2, other settings: connections 1 → 8",
        "note: WARNING in B: odd",
        "note: * marks a result that a warning affects.",
    ]
    failed = with_manifest(load_test(**FAILED), missed=FAILED["missed"])
    assert trend.text(judged(NORMAL, failed)).count("requirement MISSED") == 1


def on(model):
    return with_manifest(NORMAL, host={"processors": 2} | ({"cpu_model": model} if model else {}))


@pytest.mark.parametrize(
    ("models", "notes"),
    [
        (("EPYC", "Xeon"), ["Different CPU: EPYC → Xeon."]),
        (("EPYC", "Xeon", "Xeon"), ["Different CPU: Xeon and EPYC → Xeon."]),
        (("Xeon", "Xeon"), []),
        (("", "Xeon"), []),
    ],
)
def test_another_cpu_is_a_note_and_splits_no_history(models, notes):
    found = judged(*map(on, models))
    assert (found.exit_code, len(found.baseline)) == (0, len(models) - 1)
    assert [*found.last.comparison.warnings] == notes


def marked(found):
    """Return each chart's title, and the runs and values that have the mark of a regression."""
    return [
        (chart.title, [(p.x, p.y.median) for line in chart.lines if line.system == "regression" for p in line.points])
        for chart in charts.of_history(found)
    ]


def test_only_the_result_that_regressed_is_marked():
    found = judged(tail(6), tail(6), tail(50), tail(60))
    assert marked(found) == [("Latency of all requests", [(3, 50), (4, 60)]), ("Throughput", []), ("Failures", [])]
    cells = {head: [cell.has_regressed for cell in cells] for head, cells in trend.columns(found).items()}
    assert {head: own for head, own in cells.items() if any(own)} == {"p99 ms": [False, False, True, True]}


@pytest.mark.parametrize(
    ("runs", "title", "value"),
    [
        ([NORMAL, load_test(rate_per_s=80)], "Throughput", 80),
        ([search(1000), search(500)], "Throughput", 500),
        ([NORMAL, load_test(failed=500)], "Failures", 50),
        ([load_test(stall_s=0.2), load_test(stall_s=0.9)], "Stall of each event", 900),
        ([NORMAL, load_test(**BROKEN)], "Broken guarantees", 1),
    ],
)
def test_the_first_chart_shows_the_worst_regression(runs, title, value):
    first, *others = marked(judged(*runs))
    assert first == (title, [(2, pytest.approx(value))])
    assert not any(points for _, points in others)


def test_a_request_name_that_regressed_gets_a_chart():
    chart = charts.of_history(judged(with_names({"look": 5, "buy": 9}), with_names({"look": 20, "buy": 9})))[0]
    assert chart.title == "p50 of request look"
    assert [point.y.median for point in chart.lines[0].points] == pytest.approx([5, 20], rel=0.1)


def test_json_has_each_runs_cause_and_cpu_and_the_start_of_the_regression(tmp_path):
    runs = [
        keep(tmp_path / name, run) for name, run in zip("abc", (on("Xeon"), load_test(30, **DISK), SLOW), strict=True)
    ]
    document = json.loads(compare(*runs, "-o", "json").stdout)
    assert document["since"] == "b"
    assert [(run["cause"], run["cpu_model"]) for run in document["runs"]][:2] == [("unclear", "Xeon"), ("disk", None)]


@pytest.mark.parametrize("out", ["trend.html", "pages/trend"])
def test_the_links_to_the_reports_work_after_the_page_was_moved_with_the_runs(tmp_path, monkeypatch, out):
    monkeypatch.setattr(plots, "svg", lambda chart: "<svg></svg>")
    names = ["night #1 100%", "02:43 ü", "without a report"]
    runs = [Path(keep(tmp_path / "job/history" / name, NORMAL)) for name in names]
    for run in runs[:2]:
        (run / "report.html").write_text(run.name, "utf-8")
    assert compare(*runs, "--out", tmp_path / "job" / out).exit_code == 0
    shutil.move(tmp_path / "job", tmp_path / "artifact")
    page = tmp_path / "artifact" / (out if out.endswith(".html") else f"{out}/report.html")
    links = re.findall('<a href="([^"#:]*)"', page.read_text("utf-8"))
    assert [(page.parent / unquote(link)).read_text("utf-8") for link in links] == [names[1], names[0]]


ON_FIRST_SCREEN = """[...document.querySelectorAll('.banner, img, tr')]
  .filter(each => each.getBoundingClientRect().bottom <= innerHeight)
  .map(each => each.alt ?? each.innerText.replace(/\\s+/g, ' '))"""
COLOURS = "new Set([...document.querySelectorAll('.verdict')].map(each => getComputedStyle(each).backgroundColor)).size"


@pytest.mark.slow
@pytest.mark.skipif(program() is None, reason="no Chromium is installed")
def test_the_first_screen_has_the_regression_its_chart_and_the_runs(tmp_path):
    nights = kept(tmp_path, 10, 10, 10, 10) + [keep(tmp_path / f"night-0{n}", load_test(30, **DISK)) for n in (5, 6)]
    assert compare(*nights, "--out", tmp_path / "trend.html").exit_code == 1

    async def first_screen():
        async with browser(program() or "") as tab:
            await tab.open(1024, 768)
            await tab.visit(
                (tmp_path / "trend.html").as_uri(), "document.images[0] && document.readyState == 'complete'"
            )
            return await tab.evaluate(ON_FIRST_SCREEN), await tab.evaluate(COLOURS)

    (banner, chart, _, *rows), colours = asyncio.run(first_screen())
    assert "p50 of all requests: 10 ms → 30 ms, since night-05" in banner
    assert chart == "Latency of all requests"
    assert rows[0].startswith("6 night-06 REGRESSION disk")
    assert rows[5].startswith("1 night-01 first baseline")
    assert colours == 3


def test_the_trend_names_the_event_that_is_to_blame_but_its_record_keeps_the_cause():
    found = judged(NORMAL, load_test(30, diagnosis=Diagnosis(event="kill leader")))
    assert [cell.text for cell in trend.columns(found)[trend.CAUSE]] == ["unclear", "event kill leader"]
    assert [each["cause"] for each in trend.records(found)] == ["unclear", "unclear"]


def test_a_note_says_that_the_next_event_came_before_a_recovery():
    run = load_test(stall_s=1)
    quiet, event = run.events
    event = replace(event, cost=replace(event.cost, recovery_ms=float("inf"), unrecovered_ms=7740))
    found = comparison.compare(run, replace(run, events=(quiet, event)), Random(0))
    assert "In B the next event came before the recovery from event 1, which counts as ∞." in found.warnings


def test_the_table_has_a_column_for_the_result_that_regressed():
    found = judged(*(with_names({"buy": ms, "look": 10}) for ms in (10, 10, 90)))
    (marked,) = (cells for cells in trend.columns(found).values() if cells[-1].has_regressed)
    assert [cell.text for cell in marked] == ["10.0", "10.0", "90.0"]
