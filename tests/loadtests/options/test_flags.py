"""What the flags ask of a test, and what is refused before any load."""

import argparse
import re
from pathlib import Path
from types import SimpleNamespace

import pytest
from dkv_harness.cli.bench import loadtests
from dkv_harness.load.options.flags import (
    Plan,
    add_flags,
    are_keys_given,
    completed,
    note_typed_keys,
    parse_keys,
    plan_of,
)
from dkv_harness.load.pages.page import exposure, forbidden
from dkv_harness.workloads.ycsb import WORKLOADS

LOOPBACK = ("127.0.0.1", "::1", "localhost")


def plan(flags: str) -> Plan:
    parser = argparse.ArgumentParser()
    parser.add_argument("--tags")
    add_flags(parser)
    return plan_of(parser.parse_args(flags.split()))


def test_without_options_the_plan_is_the_default_closed_loop() -> None:
    assert plan("") == plan_of(completed(None)) == plan_of(completed(argparse.Namespace())) == Plan()


@pytest.mark.parametrize("name", ["e", "E", "ycsb-e"])
def test_a_ycsb_workload_can_be_selected_by_its_letter_or_its_name(name: str) -> None:
    assert plan(f"--dkv-workload {name}").workload is WORKLOADS["ycsb-e"]


@pytest.mark.parametrize(
    ("flags", "rate", "terms"),
    [
        ("", 500, ["p99<100ms", "failures<0.1%"]),
        ("--dkv-rate 80 --dkv-require p50<1ms", 80, ["p50<1ms"]),
        ("--dkv-require rate>9", 500, ["rate>9", "p99<100ms", "failures<0.1%"]),
    ],
)
def test_the_search_for_the_maximum_throughput_has_a_default_starting_rate_and_requirement(
    flags: str, rate: int, terms: list[str]
) -> None:
    found = plan(f"--dkv-find-limit {flags}")
    assert (found.rate_per_s, [term.text for term in found.terms]) == (rate, terms)


@pytest.mark.parametrize(
    "flags",
    [
        *(f"--dkv-rate={rate}" for rate in ("0", "-1", "nan", "inf", "fast")),
        *(f"--dkv-rate={ramp}" for ramp in ("5s:x", "5s:0", "0s:5")),
        "--dkv-find-limit --dkv-rate=5s:5",
        "--dkv-nodes=0",
        "--dkv-step-time=0",
        "--dkv-require=quick",
        "--dkv-require=stall<1s --dkv-find-limit",
        "--dkv-ramp=1s:1 --dkv-rate=5",
        "--dkv-workload=a --tags=get",
        *(f"--dkv-read-share={share}" for share in ("90", "101%", "-0.1", "nan", "%", "most")),
        "--dkv-read-share=1 --tags=get",
        "--dkv-read-share=1 --dkv-workload=a",
    ],
)
def test_an_invalid_value_is_refused_with_the_name_of_its_flag(flags: str) -> None:
    with pytest.raises(ValueError, match=f"^{flags.split()[0].partition('=')[0]}"):
        plan(flags)


@pytest.mark.parametrize(
    ("flags", "size"),
    [
        ("", 100),
        ("--dkv-workload a", 1_000),
        ("--dkv-workload a --dkv-value-size 100", 100),
        ("--dkv-value-size 1KB", 1_000),
        ("--dkv-value-size 2KiB", 2_048),
        ("--dkv-value-size 1_500", 1_500),
    ],
)
def test_a_record_has_a_thousand_bytes_unless_a_size_is_given(flags: str, size: int) -> None:
    assert plan(flags).value_bytes == size


@pytest.mark.parametrize("first", ["kill leader # x; add", "@~/drill #1.txt", "# a drill\nkill leader\n"])
def test_repeated_event_flags_are_parsed_separately_and_then_joined(
    first: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "drill #1.txt").write_text("# a drill\r\nkill leader # now", "utf-16")
    add_flags(parser := argparse.ArgumentParser())
    options = parser.parse_args([f"--dkv-events={each}" for each in (first, "start all", first)])
    assert plan_of(options).listed == "kill leader; start all; kill leader"


@pytest.mark.parametrize(
    ("field", "taken", "refused"),
    [
        ("dkv_nodes", [""], ["3"]),
        ("dkv_events", ["@drill", "heal", ""], ["@token", " @token", "@drill; @token", "heal\n@token"]),
        ("dkv_out", ["/kept", "runs/a", ""], ["/other", "../a", ".", "a/../..", "link/a", "/kept/../a"]),
        ("html_file", [""], ["a.html"]),
        ("dkv_run_dir", [""], ["other"]),
        ("dkv_system", ["dkv"], ["mine:Store"]),
    ],
)
def test_a_web_ui_visitor_cannot_name_files_outside_the_allowed_directory(
    field: str, taken: list, refused: list, tmp_path: Path
) -> None:
    (tmp_path / "link").symlink_to(tmp_path.parent)
    given = {"dkv_events": "@drill", "dkv_out": "/kept", "dkv_system": "dkv"}
    assert [value for value in taken + refused if forbidden({field: value}, given, tmp_path)] == refused


@pytest.mark.parametrize(("text", "keys"), [("5000", 5_000), ("1_000", 1_000), ("10k", 10_000), ("1M", 1_000_000)])
def test_the_number_of_keys_may_have_a_suffix_such_as_k_or_m(text: str, keys: int) -> None:
    add_flags(parser := argparse.ArgumentParser())
    parsed = parser.parse_args(["--dkv-keys", text]).dkv_keys
    assert (parsed, type(parsed)) == (keys, int)


@pytest.mark.parametrize(("typed", "is_given"), [("10000", False), ("10k", True), ("500", True)])
def test_editing_the_key_count_in_the_web_form_counts_as_setting_it_explicitly(typed: str, is_given: bool) -> None:
    options = completed(None)
    note_typed_keys(options, typed)
    assert are_keys_given(options) is is_given


@pytest.mark.parametrize("text", ["", "k", "1.5M", "1m", "many"])
def test_an_invalid_number_of_keys_is_refused_with_examples(text: str) -> None:
    with pytest.raises(ValueError, match="such as 5000, 100k or 1M"):
        parse_keys(text)


def test_a_stall_requirement_is_accepted_without_an_event_list() -> None:
    assert [term.text for term in plan("--dkv-require stall<1s").terms] == ["stall<1s"]


@pytest.mark.parametrize("host", ["", "*", "::", "192.0.2.7", *LOOPBACK])
def test_a_web_ui_that_is_reachable_from_other_hosts_without_a_login_gets_a_warning(host: str) -> None:
    is_open = host not in LOOPBACK
    assert exposure(SimpleNamespace(host=host, web_login=False)).endswith("add --web-login") is is_open
    assert exposure(SimpleNamespace(host=host, web_login=True)) == exposure(None) == ""


def test_the_help_of_loadtests_explains_each_flag() -> None:
    explained = re.findall(r"^ +--(dkv[a-z-]+)(?: [A-Z]+)?  +\w+ \w+", loadtests.help, re.MULTILINE)
    assert sorted(explained) == sorted(name.replace("_", "-") for name in vars(completed(None)))


@pytest.mark.parametrize(("text", "share"), [("0", 0), ("0.9", 0.9), ("90%", 0.9), ("1", 1), ("1%", 0.01), ("", None)])
def test_the_read_share_flag_accepts_a_fraction_or_a_percentage(text: str, share: float | None) -> None:
    assert plan(f"--dkv-read-share={text}").read_share == share
