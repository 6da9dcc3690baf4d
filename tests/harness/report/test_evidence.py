"""Which operations a report shows beside a violation."""

from dataclasses import replace

from dkv_harness.experiment.checks import verdict
from dkv_harness.experiment.onsets import dated
from dkv_harness.history.events import EventType, Header
from dkv_harness.history.operations import Operation
from dkv_harness.history.records import Check, NodeSample, Validity
from dkv_harness.report.evidence import FORWARDING, related_operations
from dkv_harness.report.recording import parse

SAMPLES = (
    NodeSample(time_s=0.5, node="n2", process="running", role="follower", leader="n1"),
    NodeSample(time_s=2.5, node="n2", process="running", role="leader", leader="n2"),
)


def write(time_s, key="k", node="n2", error=None):
    outcome = EventType.FAIL if error else EventType.OK
    return Operation(0, "write", key, "v", 0, time_s, outcome, return_s=time_s + 0.1, node=node, error=error)


def related(check, *operations):
    recording = replace(
        parse("run", {}), header=Header(system="dkv", workload="set"), operations=operations, samples=SAMPLES
    )
    judged = verdict([check], [], {})
    return related_operations(replace(recording, verdict=judged), judged.checks[0])


def test_earlier_writes_to_the_violated_key_are_listed_with_the_role_of_their_node():
    check = Check(name="linearizability", validity=Validity.INVALID, key="k", time_s=4.0)
    assert related(check, write(1), write(2, key="other"), write(3), write(5)) == [
        "1.000 to 1.100 s  n2 (follower of n1)  k  write v  ok",
        "3.000 to 3.100 s  n2 (leader)  k  write v  ok",
        FORWARDING,
    ]


def test_a_progress_violation_lists_each_error_of_the_stalled_node_once():
    check = dated(Check(name="progress", validity=Validity.INVALID), 2.0, ["n2"])
    failures = [write(1, error="OLD"), write(3, error="FULL"), write(4, error="FULL"), write(5, node="n1", error="X")]
    assert related(check, *failures) == ["3.000 to 3.100 s  n2 (leader)  k  write v  fail  FULL"]


def test_the_report_names_the_list_elements_that_disappeared_between_two_reads():
    results = {1: ["a", "b", "c"], 3: ["a", "c"]}
    reads = [
        Operation(0, "read", "k", None, 0, at, EventType.OK, return_s=at + 1, result=results[at]) for at in results
    ]
    check = Check(name="linearizability", validity=Validity.INVALID, operations=tuple(each.as_dict() for each in reads))
    assert related(check) == ['The read at 3.000 s lacks ["b"] of the read at 1.000 s.']
