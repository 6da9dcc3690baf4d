"""The order of pipelined requests, by tables."""

import pytest
from dkv_harness.checker import pipelines
from dkv_harness.checker.pipelines import Sender, Step, judge
from dkv_harness.history.events import EventType
from dkv_harness.history.records import Validity

ENDS = {"=": EventType.OK, "?": EventType.INFO, "!": EventType.FAIL}


def parsed(steps):
    """a=1: acknowledged; a?1: unknown; a!1: refused; a>1: a get found 1."""
    return [Step(each[0], each[1] != ">", int(each[2:]), ENDS.get(each[1], EventType.OK)) for each in steps.split()]


def sender(steps, observed=""):
    return Sender("s", parsed(steps), parsed(observed))


@pytest.mark.parametrize(
    ("sent", "wrong"),
    [
        (sender("a>0 a=1 a>1 b=2 a>1 a=3 a>3"), ""),
        (sender("a=1 a>0"), "though 1 was the last"),
        (sender("a=1 a>2 a=2"), "set after it"),
        (sender("a>1 a?1"), "set after it"),
        (sender("a?1 a=2 a>2 a>1"), ""),
        (sender("a=1 a!2 a>2"), "though 1 was the last"),
        (sender("a=1 b=2 a=3", "b>0 a>3 b>2"), ""),
        (sender("a=1 b=2 a=3", "a>3 b>0"), "a to 3 was seen without the set of b to 2"),
        (sender("a=1 a=2 b=3", "b>3 a>1"), "without the set of a to 2"),
        (sender("a?1 a=2 b=3", "b>3 a>1"), ""),
        (sender("a!1 b=2", "b>2 a>0"), ""),
    ],
)
def test_pipelined_requests_are_valid_only_if_they_took_effect_in_order(sent, wrong, monkeypatch):
    monkeypatch.setattr(pipelines, "ANSWERED_MIN", 1)
    check = judge([sent])
    assert check.validity is (Validity.INVALID if wrong else Validity.VALID)
    assert wrong in check.sentence


def test_too_few_answered_pipelined_requests_leave_the_check_undecided():
    assert judge([sender("a=1 a?2")]).validity is Validity.UNKNOWN
