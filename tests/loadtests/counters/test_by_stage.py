"""The rows of a rate's stages."""

from dkv_harness.load.counters.by_stage import RateStage, StageMarks
from dkv_harness.load.counters.ledger import Ledger
from dkv_harness.load.pacing.stages import parse_stages, stage_at
from dkv_harness.results.record import stage_table

STAGES = parse_stages("2s:20,3s:20")


def rows(reset_at_s=None):
    """Ten requests per second take 1 ms in the first stage, and 9 ms in the second, where the last one fails."""
    ledger = Ledger(-1)
    ledger.note(-0.5, 0.5, "POST", "kv:get", "")
    ledger.begin(0)
    marks = StageMarks()
    for tenth in range(50):
        at_s = tenth / 10
        ledger.advance(at_s)
        if at_s == reset_at_s:
            ledger.cut()
        if (stage := stage_at(STAGES, at_s)) != marks.stage:
            marks.begin(stage, ledger.window)
        ledger.note(at_s + 0.01, 0.001 if at_s < 2 else 0.009, "POST", "kv:get", "TIMEOUT" if tenth == 49 else "")
    ledger.advance(5)
    return stage_table(marks.results(ledger.window))[1:]


def test_each_stage_has_its_own_requests_without_the_warm_up():
    assert rows() == [
        ["1", "2.0 s", "0 to 20", "10.0", "1.00 ms", "1.00 ms", "1.00 ms", "0"],
        ["2", "3.0 s", "20", "9.7", "9.00 ms", "9.00 ms", "9.00 ms", "1"],
    ]


def test_a_reset_drops_the_stages_before_it():
    assert [row[:4] for row in rows(reset_at_s=3)] == [["2", "2.0 s", "20", "9.5"]]


def test_a_stage_without_a_duration_only_sets_the_level():
    assert stage_at(parse_stages("0s:50,1s:50"), 0) == RateStage(2, 50, 50)
