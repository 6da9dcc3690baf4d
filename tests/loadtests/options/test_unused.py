"""What a user asks for is done, named in a warning, or refused."""

from argparse import ArgumentParser, Namespace

import pytest
from dkv_harness.load.options import flags, unused
from dkv_harness.load.verdict import differences
from dkv_harness.results.load_record import Asked, LoadRecord


def warnings(text: str) -> list[str]:
    return list(unused.in_configuration("locust.conf", text, Namespace(dkv_events="kill leader", dkv_require="p99<1s")))


@pytest.mark.parametrize(
    "text", ["dkv-events = kill leader ; start all\r\n", "a\n--dkv-require 'p99<1s' ;failures=0 # b"]
)
def test_a_configured_list_that_is_cut_short_by_a_comment_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="begins a comment"):
        warnings(text)


@pytest.mark.parametrize(
    ("text", "count"),
    [
        ("dkv-events = kill leader # one ; add", 0),
        ("dkv-events = add ; add", 0),
        ("dkv-events = kill leader ; strat all", 1),
        ("dkv-events = add\ndkv-events = kill leader", 1),
    ],
)
def test_ignored_configuration_text_causes_a_warning_unless_a_flag_overrides_it(text: str, count: int) -> None:
    assert len(warnings(text)) == count


def test_repeated_event_and_requirement_flags_accumulate() -> None:
    flags.add_flags(parser := ArgumentParser())
    given = ["--dkv-events=add", "--dkv-events=heal", "--dkv-require=stall<1s", "--dkv-require=slow<1%"]
    plan = flags.plan_of(parser.parse_args(given))
    assert (len(plan.events), len(plan.terms)) == (2, 2)


def test_flags_for_key_value_users_cause_a_warning_or_an_error_if_no_such_user_runs() -> None:
    options = flags.completed(Namespace(dkv_keys=5, dkv_rate="10"))
    record = LoadRecord(Asked(flags=tuple(flags.given(options))))
    assert [each.text for each in differences.at_start(record)] == ["--dkv-keys has no effect: no user is a KvUser"]
    with pytest.raises(ValueError, match="need a KvUser"):
        flags.plan_of(options, can_pace=False)
