"""Each entry in the table of columns appears wherever it says, with its own value."""

import json
from dataclasses import replace
from random import Random

import pytest
from dkv_harness.compare.comparison import compare
from dkv_harness.load.counters import requirement
from dkv_harness.load.pages import page
from dkv_harness.measure import tables
from dkv_harness.measure.factors import variants_of
from dkv_harness.measure.figures import Curve, Row
from dkv_harness.results import event_table, recording
from dkv_harness.results.event_result import STORED_COLUMNS, Unit

from tests.harness.compare.load_tests import keep, kill, load_test
from tests.loadtests.pages.outcomes import outcome

VALUE = 737.0


@pytest.mark.parametrize("column", STORED_COLUMNS, ids=lambda column: column.key)
def test_a_column_appears_wherever_its_entry_says(column, tmp_path):
    quiet, event = kill(0.1)
    row = replace(event.cost, **{column.key: VALUE})
    rows = [quiet.cost, row]
    run = replace(load_test(events=(row,)), events=(quiet, replace(event, cost=row)))
    keep(tmp_path, run)
    kept = recording.read(tmp_path)

    assert json.loads((tmp_path / "result.json").read_text())["events"][0][column.key] == VALUE
    assert column.of(kept.events[1].cost) == column.of(kept.results[0].events[0]) == VALUE
    assert (column.text(VALUE) in event_table.grid(rows, 96)[-2]) == bool(column.head)
    assert (f">{column.text(VALUE)}<" in page.section(outcome(1).timeline, rows)) == bool(column.head)
    if column.term:
        sign, unit = (">", "") if column.unit is Unit.PER_S else ("<", column.unit)
        (term,) = requirement.parse_requirement(f"1.{column.term}{sign}1{unit}")
        assert requirement.of_event(term, row) == VALUE
    curve = Curve([Row(variants_of(["nodes=1"], {})[0], {"round 1": kept.results[0]})])
    assert ("737" in tables.by_event(curve)[1]) == bool(column.measure_place)
    assert next(tables.records(curve)).get(f"event_1_{column.key}") == (VALUE if column.measure_place else None)
    compared = [each.b for each in compare(kept, kept, Random(0)).rows if each.column == column.key]
    assert compared == ([VALUE] if column.compared else [])


def test_a_kept_row_with_a_wrong_type_is_refused(tmp_path):
    keep(tmp_path, load_test(stall_s=0.1))
    path = tmp_path / recording.EVENT_ROWS
    path.write_text(path.read_text().replace('"p99_ms":2.0', '"p99_ms":"slow"'))
    with pytest.raises(recording.Refused, match="cannot be read"):
        recording.read(tmp_path)
