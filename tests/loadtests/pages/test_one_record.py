"""The terminal, the report, the curve and ``compare`` all show the one record of a load test."""

import re
from dataclasses import replace
from random import Random

import pytest
from dkv_harness.compare import comparison, curves, formatting
from dkv_harness.errors import Refused
from dkv_harness.history.records import Check, Validity
from dkv_harness.load.counters.ledger import Ledger
from dkv_harness.load.options.flags import Plan
from dkv_harness.load.pages import results
from dkv_harness.load.verdict.judging import Happened, judge
from dkv_harness.load.verdict.verdict import Cause, Reason
from dkv_harness.measure import tables
from dkv_harness.measure.factors import variants_of
from dkv_harness.measure.figures import Curve, Row
from dkv_harness.results import plots, recording, statistics, wording

from tests.loadtests.pages.outcomes import outcome

SHOP = {("GET", "look"): (15, 0.06), ("PUT", "buy"): (4, 0.1), ("GET", "search"): (1, 0.9)}
"""The weight and the usual latency of each route."""


@pytest.fixture(autouse=True)
def _fast(monkeypatch):
    monkeypatch.setattr(plots, "svg", lambda chart: "<svg></svg>")
    monkeypatch.setattr(statistics, "RESAMPLES", 400)


def keep(path, seed, routes=SHOP, *, failing=0.0, late_s=0.0, slowdown=lambda name, at_s: 1, **happened):
    """Keep a test that begins and ends within a second. Return its verdict, its files and its requests."""
    rng = Random(seed)
    began_s = 100 + rng.random()
    ended_s = 106 + rng.random()
    ledger = Ledger(began_s)
    ledger.keeps_seconds = ledger.keeps_requests = True
    requests = []
    for at_s in sorted(rng.uniform(began_s, ended_s) for _ in range(1500)):
        ((method, name),) = rng.choices(list(routes), [weight for weight, _ in routes.values()])
        took_s = routes[method, name][1] * rng.lognormvariate(0, 0.1) * slowdown(name, at_s)
        requests.append((at_s, took_s, method, name, "TIMEOUT" if rng.random() < failing else ""))
        ledger.note(*requests[-1])
        ledger.window.sent(late_s)
    ledger.advance(ended_s)
    verdict = judge(ledger, Happened(**happened), Plan(), code_on_error=0)
    results.write(path, replace(outcome(1), verdict=verdict, timeline=ledger.timeline, log=ledger.log))
    return verdict, recording.read(path), requests


def curve_of(run):
    row = Row(*variants_of(["nodes=1"], {}))
    row.add("round 1", *run.results)
    return Curve([row])


def report_rows(path):
    rows = re.findall("<tr>(<td>.*?)</tr>", (path / results.PAGE).read_text())
    return {title: cells for title, *cells in (re.findall("<td>(.*?)</td>", row) for row in rows)}


def compared(a, b):
    return comparison.compare(a, b, Random(0))


@pytest.mark.parametrize("seed", range(8))
def test_all_output_formats_of_a_load_test_show_the_same_numbers(tmp_path, seed):
    rng = Random(seed)
    routes = {route: (rng.randint(1, 9), 10 ** rng.uniform(-3.5, 0)) for route in SHOP}
    verdict, run, requests = keep(tmp_path, seed, routes, failing=rng.choice([0, 0.005, 0.3]))
    terminal = {title: cells for title, *cells in (re.split("  +", line) for line in verdict.figures("", ())[2:6])}
    report = report_rows(tmp_path)
    (curve,) = tables.records(curve_of(run))
    rows = {(row.name or "all", row.unit): row.a for row in compared(run, run).rows}
    failed = sum(bool(code) for *_, code in requests)

    for title in ("all", "look", "buy", "search"):
        assert terminal[title] == report[title]
        assert wording.duration(rows[title, "ms p50"]) == report[title][2]
    for prefix, title in (("", "all"), ("read_", "reads"), ("write_", "writes")):
        assert curve[f"{prefix}rate_per_s"] == pytest.approx(float(report[title][1]), abs=0.051)
        assert wording.duration(curve[f"{prefix}p50_ms"]) == report[title][2]
        assert wording.duration(curve[f"{prefix}p99_ms"]) == report[title][4]
    assert report["writes"] == report["buy"]
    assert rows["all", "ms p99"] == curve["p99_ms"]
    assert round(rows["all", "/s"], 3) == curve["rate_per_s"]
    assert (int(terminal["all"][0]), curve["failed"]) == (len(requests) - failed, failed)
    assert rows.get(("all", "% failed"), 0) == pytest.approx(100 * failed / len(requests))


def test_every_warning_appears_in_all_output_formats_of_a_load_test(tmp_path):
    verdict, run, _ = keep(tmp_path, 0, late_s=0.05, unapplied=["--dkv-zipf has no effect"])
    top = (tmp_path / results.PAGE).read_text().partition("<table")[0]
    curve = curve_of(run)
    views = [verdict.conclusion(), run.manifest, top, tables.text(curve), *tables.records(curve)]
    for view in (*views, formatting.text(compared(run, run))):
        assert "Locust fell behind schedule" in str(view)
        assert "--dkv-zipf has no effect" in str(view)
    assert compared(run, run).exit_code == 0


def test_a_comparison_is_inconclusive_if_the_load_generator_lagged_in_the_slower_run(tmp_path):
    _, sound, _ = keep(tmp_path / "sound", 0)
    _, late, _ = keep(tmp_path / "late", 0, late_s=0.15, slowdown=lambda *_: 3)
    found = compared(sound, late)
    assert found.exit_code == 2
    assert "Locust fell behind schedule" in found.undecided


@pytest.mark.parametrize(
    ("happened", "code"),
    [
        ({"troubles": [Reason(Cause.GUARANTEE, "a watch missed a change")]}, 1),
        ({"history": Check(name="linearizability", validity=Validity.INVALID, sentence="a read was stale")}, 1),
        ({"history": Check(name="linearizability", validity=Validity.UNKNOWN, sentence="the search timed out")}, 2),
    ],
)
def test_compare_reports_a_regression_if_the_new_run_broke_a_guarantee(tmp_path, happened, code):
    assert compared(keep(tmp_path / "a", 0)[1], keep(tmp_path / "b", 0, **happened)[1]).exit_code == code


def test_only_the_results_affected_by_a_warning_are_marked(tmp_path):
    _, late, _ = keep(tmp_path / "late", 0, late_s=0.05)
    _, sound, _ = keep(tmp_path / "sound", 0)
    assert [cell.endswith("*") for cell in report_rows(tmp_path / "late")["all"]] == [False] * 2 + [True] * 5
    columns = zip(*tables.overall(curve_of(late)), strict=True)
    assert [heading for heading, cell in columns if cell.endswith("*")] == ["p50 ms", "p99 ms"]
    assert [row.warned for row in compared(sound, late).rows[:2]] == [(), ("B",)]


@pytest.mark.parametrize(
    ("weight", "slowdown", "verdict", "code"),
    [
        (4, lambda at_s: 5, "slower", 1),
        (4, lambda at_s: 1.3, "slower, within tolerance", 0),
        (4, lambda at_s: 1.01, "no difference seen", 0),
        (4, lambda at_s: 5 if at_s < 104 else 1, "too noisy to tell", 0),
        (0.2, lambda at_s: 5, "too few requests", 0),
    ],
)
def test_compare_gives_a_verdict_for_each_request_name(tmp_path, weight, slowdown, verdict, code):
    routes = SHOP | {("PUT", "buy"): (weight, 0.1)}
    _, before, _ = keep(tmp_path / "a", 1, routes)
    _, after, _ = keep(tmp_path / "b", 1, routes, slowdown=lambda name, at_s: slowdown(at_s) if name == "buy" else 1)
    found = compared(before, after)
    assert [row.verdict for row in found.rows if row.name == "buy"] == [verdict]
    assert found.exit_code == code


def test_runs_with_different_settings_are_compared_without_a_verdict(tmp_path):
    _, plain, _ = keep(tmp_path / "a", 1)
    _, secured, _ = keep(tmp_path / "b", 1, slowdown=lambda *_: 3)
    plain.manifest["cluster"] = {"tls": "no"}
    secured.manifest["cluster"] = {"tls": "yes"}
    found = compared(plain, secured)
    assert found.exit_code == 2
    assert "tls no → yes" in found.undecided
    assert found.rows[1].b / found.rows[1].a == pytest.approx(3, rel=0.01)


def test_a_run_without_a_result_file_is_compared_by_its_samples(tmp_path):
    keep(tmp_path / "old", 1)
    (tmp_path / "old" / recording.RESULT).unlink()
    found = compared(recording.read(tmp_path / "old"), keep(tmp_path / "new", 1, slowdown=lambda *_: 3)[1])
    assert found.exit_code == 1
    assert not any(row.name for row in found.rows)


def kept_curve(path, slowdowns):
    for value, factor in slowdowns.items():
        for number in (1, 2):
            keep(path / value / f"round-{number}", number, slowdown=lambda *_, factor=factor: factor)
    (path / "curve.csv").touch()
    return path


def test_two_measurement_directories_are_compared_variant_by_variant(tmp_path):
    before = kept_curve(tmp_path / "a", {"nodes-3": 1, "nodes-5": 1})
    after = kept_curve(tmp_path / "b", {"nodes-3": 1, "nodes-5": 3, "nodes-7": 9})
    found = curves.compare(before, after, Random(0))
    assert {row.what.partition(":")[0] for row in found.rows if row.is_regression} == {"nodes-5"}
    assert "Only B has: nodes-7." in found.warnings
    with pytest.raises(Refused, match="only with another such output"):
        curves.compare(before, after / "nodes-3/round-1", Random(0))


def test_comparing_two_measurements_is_inconclusive_if_a_round_has_no_results(tmp_path):
    whole, broken = (kept_curve(tmp_path / name, {"nodes-3": 1}) for name in "ab")
    assert curves.compare(whole, broken, Random(0)).exit_code == 0
    (broken / "nodes-3/round-3").mkdir()
    assert curves.compare(whole, broken, Random(0)).exit_code == 2
    assert curves.compare(broken, whole, Random(0)).exit_code == 2


def test_comparing_two_measurements_is_inconclusive_if_a_variant_was_never_run(tmp_path):
    curve = kept_curve(tmp_path, {"nodes-3": 1})
    (curve / "curve.csv").write_text("nodes\n3\n5\n")
    assert curves.compare(curve, curve, Random(0)).exit_code == 2


def test_a_request_name_that_is_not_valid_unicode_is_saved_escaped(tmp_path):
    _, run, _ = keep(tmp_path, 0, {("GET", "bad\udcff"): (1, 0.1)})
    assert list(run.results[0].names) == ["bad\\udcff"]
