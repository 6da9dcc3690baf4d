"""What a violation of the pipeline workload shows."""

from dkv_harness.checker.pipelines import Sender, Step
from dkv_harness.history.events import EventType
from dkv_harness.workloads.pipelines import SHARED_CLIENT, check_senders


def put(key, number, time_s):
    return Step(key, True, number, EventType.OK, time_s)


def get(key, number, time_s):
    return Step(key, False, number, EventType.OK, time_s)


def test_violation_shows_its_pipeline_and_earlier_sets_of_its_key():
    steps = [put("k1", 1, 1), put("k2", 2, 1), get("k1", 3, 2), put("k1", 3, 2), put("k1", 4, 3)]
    check = check_senders([Sender("c", steps)], [])
    assert check.key == "k1"
    assert check.last_operations == (
        "  1.000 s  c set k1 1 → ok",
        "> 2.000 s  c get k1 → 3",
        "  2.000 s  c set k1 3 → ok",
    )
    assert SHARED_CLIENT not in check.sentence


def test_swapped_replies_are_attributed_to_the_shared_client():
    tasks = [Sender("t1", [get("k1", 7, 2)]), Sender("t2", [put("k2", 7, 1), get("k2", 0, 2.001)])]
    check = check_senders([], tasks)
    assert SHARED_CLIENT in check.sentence
    assert check.last_operations == ("> 2.000 s  t1 get k1 → 7", "  2.001 s  t2 get k2 → 0")


def test_a_set_that_overtook_an_earlier_one_is_shown_with_the_gets_that_prove_it():
    sender = Sender("c", [put("k1", 1, 1), put("k2", 2, 1)], [get("k2", 2, 1.1), get("k1", 0, 1.2)])
    shown = check_senders([sender], []).last_operations
    assert shown[2:] == ("  1.100 s  reader get k2 → 2", "> 1.200 s  reader get k1 → 0")


def test_only_the_wrong_one_of_two_equal_gets_is_marked():
    sender = Sender("c", [get("k1", 0, 1), put("k1", 1, 1), get("k1", 0, 1)])
    assert [line[0] for line in check_senders([sender], []).last_operations] == [" ", " ", ">"]
