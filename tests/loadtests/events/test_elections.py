"""Elections that no command caused are counted, and shown without a verdict."""

from random import Random

import pytest
from dkv_harness.cluster.acts import Act
from dkv_harness.compare.comparison import compare
from dkv_harness.compare.rows import RowKind
from dkv_harness.load.counters.timeline import Leader, Timeline
from dkv_harness.load.events.by_hand import Seen, uncaused_elections
from dkv_harness.measure import tables
from dkv_harness.measure.factors import variants_of
from dkv_harness.measure.figures import Curve, Row
from dkv_harness.results.changes import Change

from tests.harness.compare.load_tests import load_test


def act(verb, at_s):
    return Act(verb, ("n1",), at_s, at_s + 0.1, f"{verb} n1", at_s, 1)


@pytest.mark.parametrize(
    ("polls", "acts", "count"),
    [
        ({9: ("n1", 1), 10: ("n1", 1)}, [], 0),
        ({9: ("n1", 1), 10: ("n2", 2)}, [], 1),
        ({9: ("n1", 1), 10: ("n1", 3)}, [], 2),
        ({9: ("n1", 0), 10: ("n2", 0)}, [], 1),
        ({9: ("n2", 2), 10: ("n1", 1), 11: ("n2", 2)}, [], 0),
        ({9: ("n1", 1), 25: ("n2", 2)}, [act("kill", 9.5)], 0),
        ({9: ("n1", 1), 10: ("n2", 2), 20: ("n2", 2), 21: ("n3", 3)}, [act("kill", 9.5)], 1),
        ({9: ("n1", 1), 10: ("n2", 2)}, [act("pause", 1)], 0),
        ({9: ("n1", 1), 10: ("n2", 2)}, [act("pause", 1), act("resume", 3)], 1),
        ({9: ("n1", 1), 10: ("n2", 2)}, [act("kill", 11)], 1),
    ],
)
def test_an_election_counts_unless_a_command_or_its_fault_explains_it(polls, acts, count):
    timeline = Timeline()
    for at_s, leader in polls.items():
        timeline.note_leaders(at_s, {1: Leader(*leader)})
    assert uncaused_elections(Seen(acts=acts), timeline.elections) == count


def test_compare_shows_elections_for_information_if_both_runs_counted_them():
    found = compare(load_test(elections=0), load_test(elections=7), Random(0))
    (row,) = (row for row in found.rows if row.kind is RowKind.ELECTIONS)
    assert (row.a, row.b, row.verdict, found.exit_code) == (0, 7, Change.SHOWN, 0)
    assert RowKind.ELECTIONS not in {row.kind for row in compare(load_test(), load_test(elections=7), Random(0)).rows}


def test_measure_shows_the_elections_of_all_rounds():
    rounds = {f"round {number}": load_test(elections=count).results[0] for number, count in enumerate((0, 0, 3))}
    curve = Curve([Row(variants_of(["nodes=1"], {})[0], rounds)])
    assert tables.usage(curve) == [["nodes", "elections"], ["1", "3"]]
    assert next(tables.records(curve))["greatest_elections"] == 3
