"""``measure`` with events and a requirement: what it says and draws of the undisturbed time, and of each event."""

from dataclasses import replace

import msgspec
import pytest
from dkv_harness.load.counters.requirement import parse_requirement
from dkv_harness.measure import answers, charts, event_charts, results, tables
from dkv_harness.measure.factors import variants_of
from dkv_harness.measure.figures import Curve, Row
from dkv_harness.results import plots
from dkv_harness.results.causes import Diagnosis
from dkv_harness.results.event_result import EventResult, EventWindow, TermResult
from dkv_harness.results.record import Caveat, Requests, Result

TERM = "p99<50ms"


def window(command, p99_ms, **fields):
    return EventResult(
        EventWindow(command),
        2 * p99_ms,
        p50_ms=2,
        p99_ms=p99_ms,
        terms={TERM: TermResult(p99_ms < 50, p99_ms)},
        **fields,
    )


def round_of(quiet_ms, *events_ms, held=True, rate_per_s=1000, warnings=()):
    """A round with the p99 of its quiet window, and of each of its events."""
    return Result(
        duration_s=9,
        all=Requests(succeeded=9000, rate_per_s=rate_per_s, answers_us={70_000: 1}),
        undisturbed=window("quiet", quiet_ms) if events_ms else None,
        events=tuple(window("roll all", p99_ms, command_ms=12_000) for p99_ms in events_ms),
        terms={TERM: held},
        held=held,
        warnings=tuple(map(Caveat, warnings)),
    )


def curve_of(*rounds_by_row, varied=("nodes=3,5",)):
    rows = [Row(variant) for variant in variants_of(varied, {"rate": "1000"})][: len(rounds_by_row)]
    for row, rounds in zip(rows, rounds_by_row, strict=True):
        for number, result in enumerate(rounds, 1):
            row.add(f"round {number}", result)
    return Curve(rows, is_complete=True, terms=parse_requirement(TERM))


def three_or_five():
    return curve_of([round_of(30, 89, held=False)], [round_of(35, 45)])


@pytest.mark.parametrize(
    ("rounds", "answer"),
    [
        ([round_of(30, 45)], "held undisturbed (p99 30.0 ms); held in each event; passed"),
        (
            [round_of(30, 20, 89, held=False)],
            "held undisturbed (p99 30.0 ms); missed in event 2, roll all (p99 89.0 ms); FAILED",
        ),
        (
            [round_of(30, 60), round_of(30, 40), round_of(30, 20)],
            "held undisturbed (p99 30.0 ms); missed in event 1, roll all (p99 60.0 ms in 1 of 3 rounds); "
            "passed over whole rounds",
        ),
        ([round_of(60, 40, held=False)], "missed undisturbed (p99 60.0 ms); held in each event; FAILED"),
        (
            [round_of(30, 40, held=False)],
            "held undisturbed (p99 30.0 ms); held in each event; missed over whole rounds; FAILED",
        ),
        ([msgspec.structs.replace(round_of(30), held=False)], "held; FAILED for another reason"),
        ([round_of(30)], "held; passed"),
        ([round_of(30), round_of(30, held=False)], "missed in 1 of 2 rounds; FAILED"),
    ],
)
def test_the_summary_line_says_where_the_requirement_was_missed(rounds, answer):
    assert answers.lines(curve_of(rounds)) == [f"nodes 3: {answer}"]


@pytest.mark.parametrize(
    ("term", "value", "shown"),
    [
        ("recovery<1s", float("inf"), "recovery endless"),
        ("stall<1s", 1.5, "stall 1.50 s"),
        ("get.p50<500us", 2000, "get.p50 2.00 ms"),
        ("events.failures=0", 1200, "failures 1,200"),
        ("slow<1%", 12.345, "slow 12.35%"),
    ],
)
def test_the_summary_line_gives_the_measured_value_that_missed_the_requirement(term, value, shown):
    event = EventResult(EventWindow("add"), 1, terms={term: TermResult(False, value)})
    result = Result(duration_s=9, all=Requests(), events=(event,), terms={term: False}, held=False)
    assert f"missed in event 1, add ({shown}); FAILED" in answers.lines(curve_of([result]))[0]


def test_an_interrupted_measurement_is_not_reported_as_passed():
    curve = replace(curve_of([round_of(30)]), is_complete=False)
    assert answers.lines(curve) == ["nodes 3: held; interrupted after 1 round"]


@pytest.mark.parametrize(("rate_per_s", "has_all"), [(1000, True), (900, False)])
def test_the_overview_omits_some_event_charts_when_a_variant_misses_the_target_rate(rate_per_s, has_all):
    curve = curve_of([round_of(30, 40, rate_per_s=rate_per_s)])
    assert event_charts.are_all_in(charts.overview(curve, ""), curve) is has_all


def test_the_summary_line_marks_unmeasured_events_and_variants_as_not_measured():
    result = Result(
        duration_s=9,
        all=Requests(),
        undisturbed=EventResult(EventWindow("quiet"), 5, p99_ms=3),
        events=(EventResult(EventWindow("add")),),
        terms={TERM: True, "set.failures=0": True},
    )
    assert answers.lines(curve_of([result], [])) == [
        "nodes 3: undisturbed p99 3.00 ms; event 1, add was not measured; "
        "p99<50ms, set.failures=0 not judged by event; passed",
        "nodes 5: not measured",
    ]


def test_the_summary_comes_last_in_the_terminal_and_first_on_the_html_page(tmp_path, monkeypatch):
    monkeypatch.setattr(plots, "svg", lambda chart: "")
    curve = three_or_five()
    *_, question, three, five = tables.text(curve).splitlines()
    assert question == "Requirement p99<50ms, at 1,000 requests per second:"
    assert [three, five] == answers.lines(curve)
    results.write_page(tmp_path, curve, {})
    page = (tmp_path / "report.html").read_text()
    assert page.index(three) < page.index("<img") < page.index("<table")


def test_tables_show_the_latency_outside_events_next_to_the_latency_during_events():
    curve = three_or_five()
    assert [row[:2] + row[-1:] for row in tables.by_event(curve)[1::2]] == [
        ["undisturbed", "3", "30.0"],
        ["1 roll all", "3", "89.0"],
    ]
    record, _ = tables.records(curve)
    assert [record[name] for name in ("p99_ms", "undisturbed_p99_ms", "event_1_p99_ms")] == [70, 30, 89]
    assert (record["undisturbed_missed"], record["event_1_missed"]) == ("", TERM)


def test_the_columns_for_the_time_without_events_come_after_the_event_columns():
    names = [*next(tables.records(curve_of([round_of(30, 40, 45)])))]
    assert names[names.index("greatest_event_2_command_ms") + 1] == "undisturbed_p50_ms"


def test_a_new_column_leaves_the_older_ones_in_their_places():
    names = [*next(tables.records(curve_of([round_of(30, 40)])))]
    assert (names.index("node_memory_mib"), names.index("elections")) == (88, 91), "as in 0.18"
    assert "node_fsyncs_per_s" in names


def test_the_overview_chart_shows_the_requirement_the_events_and_the_summary():
    curve = three_or_five()
    overview = charts.overview(curve, "")
    assert [panel.stem for panel in overview.panels] == ["p99_ms", "stall_ms", "command_ms"]
    p99 = overview.panels[0]
    assert [each.y for each in p99.requirements] == [50]
    drawn = {line.style.label: [point.y.median for point in line.points] for line in p99.lines}
    assert drawn == {"1. roll all": [89, 45], "undisturbed": [30, 35]}
    assert [*overview.notes[1:]] == answers.lines(curve)


def test_overview_keeps_the_events_with_the_highest_p99():
    overview = charts.overview(curve_of([round_of(1, 9, 2, 8, 3, 7, 6)]), "")
    assert [line.style.label[0] for line in overview.panels[0].lines] == [*"1356u"]
    assert "4 of 6 events" in overview.notes[-1]


def test_an_overview_of_two_factors_plots_the_p99_without_events_and_in_the_worst_event():
    curve = curve_of([round_of(30, 40, 89)], [round_of(20, 70, 10)], varied=("nodes=3", "flush=0,5ms"))
    panels = charts.overview(curve, "").panels[:2]
    assert [[line.points[0].y.median for line in panel.lines] for panel in panels] == [[30, 20], [89, 70]]


@pytest.mark.parametrize(("rate_per_s", "is_drawn"), [(998, False), (900, True)])
def test_overview_has_a_throughput_panel_only_if_a_variant_missed_its_target_rate(rate_per_s, is_drawn):
    overview = charts.overview(curve_of([round_of(30)], [round_of(30, rate_per_s=rate_per_s)]), "")
    assert ("rate" in [panel.stem for panel in overview.panels]) is is_drawn


@pytest.mark.slow
def test_long_durations_on_a_chart_axis_are_labelled_in_seconds():
    (picture,) = event_charts.pictures(three_or_five())
    image = plots.svg(picture)
    assert ">10 s<" in image
    assert "10k" not in image
    assert "required: p99&lt;50ms" in image


@pytest.mark.parametrize(
    ("first", "second", "merged"),
    [
        ("others took 35% of it", "others took 9% of it", ["each run: others took 9% to 35% of it"]),
        (
            "late by 1.20 s, 1,500 times.",
            "late by 850 ms, 1,500 times.",
            ["each run: late by 850 ms to 1.20 s, 1,500 times."],
        ),
        ("n1 was slow", "n3 was slow", None),
        ("not tested in event 1", "not tested in event 3", None),
        ("around 127.0.0.1:80", "around 127.0.0.2:81", None),
        ("stall<1s was not tested", "stall<2s was not tested", None),
    ],
)
def test_warnings_that_differ_only_in_their_numbers_are_merged_into_one_line(first, second, merged):
    curve = curve_of([round_of(1, warnings=[first])], [round_of(1, warnings=[second])])
    assert tables.warnings(curve) == (merged or [f"nodes 3, round 1: {first}", f"nodes 5, round 1: {second}"])


def test_the_table_names_the_event_that_is_to_blame_but_the_record_keeps_its_cause():
    curve = curve_of([msgspec.structs.replace(round_of(30, 45), diagnosis=Diagnosis(event="roll all"))])
    assert tables.by_kind(curve)[1][-1] == "event roll all"
    assert next(tables.records(curve))["cause"] == "unclear"


@pytest.mark.parametrize("unrecovered_ms", [7740, None])
def test_a_note_says_that_the_next_event_came_before_a_recovery(unrecovered_ms):
    event = window("kill all", 45, recovery_ms=float("inf"), unrecovered_ms=unrecovered_ms)
    text = tables.text(curve_of([msgspec.structs.replace(round_of(30, 45), events=(event,))]))
    assert ("With nodes 3, the next event came before the recovery from event 1," in text) == bool(unrecovered_ms)


def test_a_repeated_event_shows_the_distribution_of_its_stall_for_each_configuration():
    def repeated(*p99s_ms):
        event = replace(window("kill leader", p99s_ms[1]), repetitions=tuple(window("", ms) for ms in p99s_ms))
        return msgspec.structs.replace(round_of(30, 40), events=(event,))

    curve = curve_of([repeated(10, 20, 90)], [repeated(30, 40, 50)])
    head, *_, three, five = tables.by_event(curve)
    assert head[2:5] == ["stall median ms", "stall p90 ms", "stall max ms"]
    assert (three[2:5], five[2:5]) == (["40.0", "180", "180"], ["80.0", "100", "100"])
    (chart,) = event_charts.distributions(curve)
    assert [(label, values.values) for label, values in chart.rows] == [("3", (20, 40, 180)), ("5", (60, 80, 100))]
    assert next(tables.records(curve))["event_1_stall_max_ms"] == 180
