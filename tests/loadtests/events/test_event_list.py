"""What ``--dkv-events`` reads, and what it refuses before any load."""

from argparse import Namespace
from pathlib import Path

import pytest
from dkv_harness.experiment.event_driver import overtakes
from dkv_harness.experiment.event_list import Event, check_names, left_out, parse_events
from dkv_harness.load.options import flags


def test_the_preset_all_expands_to_the_presets_churn_and_slow() -> None:
    assert parse_events("all") == parse_events("churn; slow")


def test_an_event_file_with_comments_and_times_is_parsed_and_can_be_formatted_back(tmp_path: Path) -> None:
    (tmp_path / "list").write_text(
        "\ufeff# first\r\nat 10s  kill n1,leader:2 ; add\n\nat 1.5m slow n1 any 5ms # last\n"
    )
    events = parse_events(f"@{tmp_path}/list")
    assert events == (Event("kill n1,leader:2", 10), Event("add"), Event("slow n1 any 5ms", 90))
    assert parse_events("; ".join(map(str, events))) == events


@pytest.mark.parametrize(
    ("text", "told"),
    [
        (";", "expected 1 to 2000"),
        pytest.param("add;" * 2_001, "expected 1 to 2000", id="too many"),
        ("explode", "is not an event"),
        ("at soon kill leader", "is not an event"),
        ("kill", "expected kill SELECTOR"),
        ("kill boss", "expected kill SELECTOR"),
        ("add n4", "expected add."),
        ("slow-disk leader long", "is not a duration"),
        ("throttle leader 0%", "is not a valid percentage"),
        *((f"flood {words}", "invalid flood") for words in ("", "leader", "gets 0", "gets 4097", "gets 1 2")),
        ("at 9s add; at 5s add", "ascending order"),
        ("at 0s add", "ascending order"),
        ("@no-such-file", "cannot be read"),
    ],
)
def test_a_malformed_event_list_is_refused(text: str, told: str) -> None:
    with pytest.raises(ValueError, match=f"^--dkv-events: .*{told}"):
        flags.plan_of(flags.completed(Namespace(dkv_events=text)))


def test_an_unsupported_fault_is_skipped_together_with_the_command_that_ends_it() -> None:
    events = parse_events("isolate n1; heal; isolate n1; throttle n2 5%; heal; heal; add")
    reasons = left_out(events, lambda event: "no links" if event.verb == "isolate" else "")
    assert reasons == ["no links", "the fault that it ends is left out", "no links", "", "", "", ""]


def test_a_list_of_a_thousand_events_over_five_hours_is_accepted_at_a_high_rate() -> None:
    options = Namespace(dkv_events="transfer;" * 999 + "at 5h transfer", dkv_rate="5000")
    assert len(flags.plan_of(flags.completed(options)).events) == 1_000


def test_an_event_that_names_a_node_before_it_exists_is_refused() -> None:
    check_names(parse_events("kill n1; add; kill n2"), ["n1"])
    with pytest.raises(ValueError, match="there is no n2, only n1"):
        check_names(parse_events("partition n1/n2; add"), ["n1"])


@pytest.mark.parametrize(
    "options",
    [
        {"dkv_find_limit": True},
        {"dkv_rate": "5s:5"},
        {"dkv_system": "etcd", "dkv_client": "Client"},
        {"dkv_require": "2.stall<1s"},
        {"dkv_require": "1.stall<1s", "dkv_events": ""},
        {"dkv_require": "events.p50<1s"},
        {"dkv_require": "get.recovery<1s"},
        {"dkv_require": "slow<5"},
    ],
)
def test_flags_that_conflict_with_an_event_list_are_refused(options: dict[str, object]) -> None:
    with pytest.raises(ValueError, match=r"^--dkv-"):
        flags.plan_of(flags.completed(Namespace(**{"dkv_events": "add", **options})))


@pytest.mark.parametrize(
    ("text", "does"),
    [
        ("at 5s add; at 6s kill leader", True),
        ("add; at 6s kill leader", False),
        ("at 5s start n1; at 5s kill n1", False),
        ("at 5s stop n1; at 6s start n1", False),
        ("at 5s pause n1; at 6s resume n1", False),
    ],
)
def test_only_a_signal_event_with_a_later_start_time_can_overlap_an_unfinished_timed_event(
    text: str, does: bool
) -> None:
    earlier, later = parse_events(text)
    assert overtakes(later, earlier) is does
