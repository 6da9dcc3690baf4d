"""When a lasting problem began."""

from dkv_harness.experiment.exactly_once import presence
from dkv_harness.experiment.onsets import Onsets, last_served_s
from dkv_harness.history.events import Event, EventType
from dkv_harness.history.records import NodeSample

from tests.harness.chaos.runs import executed, planned


def test_a_progress_violation_gets_the_time_of_the_fault_that_caused_it(tmp_path):
    pair = planned(2, "transfer", rate=30)
    verdict = executed(tmp_path, pair, ["stuck"])
    (progress,) = (check for check in verdict.checks if check.name == "progress")
    assert abs(progress.time_s - pair[0].faults[0].start_s) < 1


def test_the_time_of_the_last_successful_read_ignores_other_nodes_and_keys():
    reads = enumerate([("n1", "a"), ("n1", "a"), ("n1", "b"), ("n2", "a")])
    events = [Event(process=0, type=EventType.OK, f="read", key=key, node=node, time_s=at) for at, (node, key) in reads]
    assert last_served_s(events, "n1", ["a"]) == 1


def test_applying_old_entries_after_a_restart_does_not_count_as_progress():
    onsets = Onsets()
    for time_s, applied in enumerate([3, 7, 0, 5, 7]):
        onsets.feed([NodeSample(time_s=time_s, node="n1", process="running", applied=applied)])
    assert onsets.stalled_s(["n1"]) == 1


def test_a_lost_write_violation_gets_the_time_of_the_writes_acknowledgement():
    adds = [Event(process=0, type=EventType.OK, f="add", key="k", value=f"v{at}", time_s=at) for at in (1, 2, 3)]
    final = Event(process=0, type=EventType.OK, f="read", key="k", value=["v1", "v3"], time_s=20)
    assert presence([*adds, final], [final], "set").time_s == 2
