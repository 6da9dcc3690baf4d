"""What a violation of the pipeline workload shows."""

from dkv_harness.checker.pipelines import Sender, Step
from dkv_harness.history.events import EventType
from dkv_harness.workloads.pipelines import SHARED_CLIENT, check_senders


def put(key, number, time_s):
    return Step(key, True, number, EventType.OK, time_s)


def get(key, number, time_s):
    return Step(key, False, number, EventType.OK, time_s)


def test_a_violation_shows_the_pipelined_commands_and_earlier_writes_to_the_same_key():
    steps = [put("k1", 1, 1), put("k2", 2, 1), get("k1", 3, 2), put("k1", 3, 2), put("k1", 4, 3)]
    check = check_senders([Sender("c", steps)], [])
    assert check.key == "k1"
    assert check.last_operations == (
        "  1.000 s  c set k1 1 → ok",
        "> 2.000 s  c get k1 → 3",
        "  2.000 s  c set k1 3 → ok",
    )
    assert SHARED_CLIENT not in check.sentence


def test_replies_swapped_between_two_tasks_are_blamed_on_the_client_that_they_share():
    tasks = [Sender("t1", [get("k1", 7, 2)]), Sender("t2", [put("k2", 7, 1), get("k2", 0, 2.001)])]
    check = check_senders([], tasks)
    assert SHARED_CLIENT in check.sentence
    assert check.last_operations == ("> 2.000 s  t1 get k1 → 7", "  2.001 s  t2 get k2 → 0")


def test_two_writes_applied_out_of_order_are_reported_with_the_reads_that_prove_it():
    sender = Sender("c", [put("k1", 1, 1), put("k2", 2, 1)], [get("k2", 2, 1.1), get("k1", 0, 1.2)])
    shown = check_senders([sender], []).last_operations
    assert shown[2:] == ("  1.100 s  reader get k2 → 2", "> 1.200 s  reader get k1 → 0")


def test_only_the_violating_get_is_marked_when_two_gets_look_identical():
    sender = Sender("c", [get("k1", 0, 1), put("k1", 1, 1), get("k1", 0, 1)])
    assert [line[0] for line in check_senders([sender], []).last_operations] == [" ", " ", ">"]
