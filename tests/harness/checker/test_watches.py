"""The watch checker: what it lets pass, and each thing that it calls wrong."""

import pytest
from dkv_harness.checker.watches import Heard, Watcher, behind, judge, progress
from dkv_harness.history.events import EventType
from dkv_harness.history.operations import MISMATCH, NEVER, Operation
from dkv_harness.history.records import Validity

OK, FAIL, INFO = EventType.OK, EventType.FAIL, EventType.INFO


def operation(f: str, value: object, invoked: int, type: EventType = OK, result: object = None) -> Operation:
    returned = NEVER if type is INFO else invoked + 1
    return Operation(1, f, "k", value, invoked, float(invoked), type, result, returned)


DONE = [
    operation("write", "a", 0),
    operation("write", "b", 2),
    operation("cas", ["b", "c"], 4),
    operation("write", "refused", 6, FAIL),
    operation("write", "perhaps", 8, INFO),
    operation("delete", None, 10, OK, True),
    operation("delete", None, 12, OK, False),
    operation("read", None, 14),
]
HEARD = [("a", 1), ("b", 2), ("c", 3), (None, 5)]


def watcher(name: str, heard: list[tuple[str | None, int]], trouble: str = "") -> Watcher:
    return Watcher(name, [Heard("k", value, revision, 1.0) for value, revision in heard], trouble)


@pytest.mark.parametrize("heard", [HEARD, [*HEARD[:3], ("perhaps", 4), HEARD[3]]])
def test_watchers_that_get_every_change_once_and_in_order_are_valid(heard: list[tuple[str | None, int]]) -> None:
    check = judge([watcher("w1", heard), watcher("w2", heard)], DONE)
    assert (check.validity, check.sentence) == (Validity.VALID, "")


@pytest.mark.parametrize(
    ("heard", "why"),
    [
        ([*HEARD, HEARD[3]], "heard twice of k at revision 5"),
        ([HEARD[1], HEARD[0], *HEARD[2:]], "heard of k at revision 1 after 2"),
        ([("a", 1), ("b", 2), ("c", 3), ("b", 4), (None, 5)], "heard twice that k was set to b"),
        ([("b", 1), ("a", 2), ("c", 3), (None, 5)], "heard too late that k was set to a"),
        ([*HEARD[:3], ("refused", 4), HEARD[3]], "refused or never written"),
        ([*HEARD[:3], ("nobody's", 4), HEARD[3]], "refused or never written"),
        ([HEARD[0], *HEARD[2:]], "did not hear that k was set to b"),
        (HEARD[:3], "heard of 0 deletions, but 1 were acknowledged"),
        ([*HEARD, (None, 6)], "heard of 2 deletions"),
        ([], "did not hear that k was set to a"),
    ],
)
def test_each_kind_of_wrong_watch_event_sequence_is_invalid_with_a_reason(
    heard: list[tuple[str | None, int]], why: str
) -> None:
    check = judge([watcher("w1", heard)], DONE)
    assert check.validity is Validity.INVALID
    assert why in check.sentence
    assert check.key == "k"


def test_a_write_of_unknown_outcome_seen_by_one_watcher_must_reach_the_others() -> None:
    more = [*HEARD[:3], ("perhaps", 4), HEARD[3]]
    check = judge([watcher("w1", HEARD), watcher("w2", more)], DONE)
    assert check.sentence == "w1 missed k at revision 4, of which w2 heard"


def test_a_watcher_disconnected_by_the_server_is_judged_only_on_the_events_it_received() -> None:
    away = watcher("w2", HEARD[:1], "it was sent away (COMPACTED)")
    check = judge([watcher("w1", HEARD), away], DONE)
    assert (check.validity, check.sentence) == (Validity.UNKNOWN, "w2: it was sent away (COMPACTED)")
    assert judge([watcher("w2", [HEARD[0], HEARD[0]], "away")], DONE).validity is Validity.INVALID


def write(second: int, type: EventType = OK, node: str = "n1", error: str | None = None) -> Operation:
    return Operation(1, "write", "k", f"v{second}", 0, second + 0.1, type, None, 1, second + 0.5, node, error)


STEADY = [write(second) for second in range(40)]
REFUSED = [write(second, FAIL) for second in range(6, 35)]


@pytest.mark.parametrize(
    ("operations", "back_s", "is_sharded", "is_behind"),
    [
        pytest.param(STEADY, 35.0, False, True, id="deaf while the others go on"),
        pytest.param(STEADY, 20.0, False, False, id="back in time"),
        pytest.param([*STEADY[:6], *REFUSED, *STEADY[35:]], 35.0, False, False, id="an outage"),
        pytest.param([*STEADY[:6], *STEADY[6::3]], 35.0, False, False, id="a machine that mostly stands still"),
        pytest.param([write(at, node="n9") for at in range(40)], 35.0, False, False, id="nodes that it does not know"),
        pytest.param([*STEADY, *REFUSED], 35.0, False, True, id="some clients fail"),
        pytest.param([*STEADY, *REFUSED], 35.0, True, False, id="one group is down"),
        pytest.param(
            [*STEADY, *(write(at, FAIL, error=MISMATCH) for at in range(40))], 35.0, True, True, id="all groups answer"
        ),
    ],
)
def test_a_watcher_counts_as_lagging_only_while_the_cluster_is_serving_writes(
    operations: list[Operation], back_s: float, is_sharded: bool, is_behind: bool
) -> None:
    """From 5 s until ``back_s`` it hears nothing, and then everything."""
    done = [(each.value, each.return_s or 0.0) for each in operations if each.known]
    prompt = Watcher("w1", [Heard("k", value, 1, at_s) for value, at_s in done])
    slow = Watcher("w2", [Heard("k", value, 1, at_s if at_s < 5 else max(at_s, back_s)) for value, at_s in done])
    check = behind([prompt, slow], operations, progress(operations, ["n1"], is_sharded=is_sharded))
    assert (check.validity is Validity.INVALID) == is_behind
    if is_behind:
        assert check.sentence.startswith("w2 stayed behind: it heard only at 35.0 s that k was set to v5 at 5.5 s")
