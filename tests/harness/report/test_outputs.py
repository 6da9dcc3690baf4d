"""The plain text, JUnit, the bands they tell of, and the verb that writes them."""

import dataclasses
import json
import os
import xml.etree.ElementTree as ElementTree
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner
from dkv_harness.cli.report import report
from dkv_harness.errors import Refused
from dkv_harness.history.events import EventType
from dkv_harness.history.operations import Operation
from dkv_harness.history.records import Check, FaultRecord, Phase, Validity
from dkv_harness.report import files, summary, text
from dkv_harness.report.recording import parse
from dkv_harness.report.statistics import bands
from dkv_harness.runtime.terminal import duration

from tests.harness.report import synthetic
from tests.harness.report.recordings import HOSTILE, hostile, recording


def told(run: Path) -> str:
    return (run / files.TEXT).read_text("utf-8")


@pytest.mark.slow
def test_the_text_report_begins_with_the_verdict(runs: Path) -> None:
    lines = told(runs / "violation").splitlines()
    assert lines[0] == "VIOLATION"
    assert lines[1].startswith("n4 returned ")
    assert lines[1].endswith(" before the read began.")


@pytest.mark.slow
def test_the_text_report_has_all_sections_the_replay_command_and_the_fault_counts(runs: Path) -> None:
    found = told(runs / "violation")
    headings = [line.split(" AT ")[0] for line in found.splitlines() if line.isupper() and not line.startswith(" ")]
    assert headings == [
        "VIOLATION", "WHAT HAPPENED", "RUN", "TO RUN AGAIN", "COUNTS", "ASSUMPTIONS THAT DID NOT HOLD",
        "SUB-HISTORY OF LINEARIZABILITY", "OPERATIONS RELATED TO LINEARIZABILITY", "CHECKS",
        "LAST FAULTS BEFORE THE VIOLATION", "FAULTS", "LATENCY",
    ]  # fmt: skip
    assert f"dkv-harness chaos --replay {runs / 'violation'} --reruns 10" in found
    assert "original command: dkv-harness chaos --nodes 5 --time 30 --seed 42" in found
    assert "5 fired, 1 did not, 1 undecided" in found


@pytest.mark.slow
def test_the_columns_and_time_bars_of_the_violating_operations_are_aligned(runs: Path) -> None:
    lines = told(runs / "violation").splitlines()
    start = lines.index("SUB-HISTORY OF LINEARIZABILITY")
    head, *rows = lines[start + 2 : start + 6]
    for column in ("node", "operation", "began", "ended"):
        at = head.index(column)
        assert all(row[at] != " " and row[at - 1] == " " for row in rows), column
    assert [row.strip().startswith(">") for row in rows] == [False, False, True]
    assert [row.index("[") for row in rows] == sorted(row.index("[") for row in rows)


@pytest.mark.slow
def test_the_headline_omits_the_note_about_assumptions_that_did_not_hold(runs: Path) -> None:
    run = recording(runs / "valid")
    [wrong] = [one for one in run.verdict.assumptions if not one.held]
    long = msgspec.structs.replace(run.verdict, sentence=f"All is well ({wrong.name}: {wrong.sentence}; more: of it)")
    assert summary.headline(dataclasses.replace(run, verdict=long)) == "All is well"
    assert summary.headline(run) == run.verdict.sentence


def test_a_violation_with_unreadable_operations_is_summarised_without_an_error() -> None:
    check = Check(name="log matching", validity=Validity.INVALID, sentence="two logs differ", operations=({"term": 3},))
    assert summary.story(check) == ()


def operation(invoke_s: float, return_s: float | None, type: EventType = EventType.OK) -> Operation:
    return Operation(0, "read", "k", None, 0, invoke_s, type, return_s=return_s)


def test_time_bars_show_overlapping_operations_and_operations_without_an_end() -> None:
    these = [operation(0, 2), operation(1, 3, EventType.INFO), operation(2.5, 4)]
    assert [bar.rstrip() for bar in text.overlap(these)] == [
        "[=====]",
        "   [=============>",
        "         [=====]",
    ]


@pytest.mark.parametrize(
    ("seconds", "expected"),
    [
        (0.000123, "0.12 ms"),
        (0.00231, "2.31 ms"),
        (0.0543, "54.3 ms"),
        (0.814, "814 ms"),
        (2.9, "2.90 s"),
        (30, "30.0 s"),
    ],
)
def test_durations_are_formatted_with_three_significant_digits(seconds: float, expected: str) -> None:
    assert duration(seconds) == expected


def test_terminal_escape_sequences_from_a_run_are_escaped_in_the_text_report(tmp_path: Path) -> None:
    hostile(tmp_path / "run")
    files.write(tmp_path / "run")
    assert "\x1b" not in told(tmp_path / "run")
    assert "\\x1b[31m" in told(tmp_path / "run")


@pytest.mark.parametrize(
    ("kind", "failures", "errors"), [("valid", 0, 0), ("violation", 1, 0), ("unknown", 0, 1), ("empty", 0, 1)]
)
@pytest.mark.slow
def test_junit_totals_match_its_test_cases_failures_and_errors(
    runs: Path, kind: str, failures: int, errors: int
) -> None:
    suite = ElementTree.parse(runs / kind / files.JUNIT).getroot()
    cases = suite.findall("testcase")
    assert suite.tag == "testsuite"
    assert (suite.get("tests"), suite.get("failures"), suite.get("errors")) == (
        str(len(cases)),
        str(failures),
        str(errors),
    )
    assert (len(suite.findall("testcase/failure")), len(suite.findall("testcase/error"))) == (failures, errors)
    assert cases


def test_a_check_that_was_not_run_is_reported_as_skipped_instead_of_valid() -> None:
    checks = [Check(name="gossip converges", validity=Validity.VALID, detail={"not applicable": "too slow"})]
    verdict = {"validity": "valid", "sentence": "", "checks": checks, "assumptions": [], "statistics": {}}
    run = parse("run", {"verdict.json": msgspec.json.encode(verdict)})
    assert "gossip converges  not run" in text.render(run)
    assert "gossip converges: not run: too slow" in text.render(run)
    suite = ElementTree.fromstring(text.render_junit(run, ""))
    assert (suite.get("skipped"), [each.get("message") for each in suite.iter("skipped")]) == ("1", ["too slow"])


@pytest.mark.slow
def test_junit_contains_the_violation_message_and_the_seed_system_and_command(runs: Path) -> None:
    suite = ElementTree.parse(runs / "violation" / files.JUNIT).getroot()
    [failure] = suite.findall("testcase/failure")
    properties = {found.get("name"): found.get("value") for found in suite.findall("properties/property")}
    assert (failure.get("message") or "").startswith("n4 returned ")
    assert "--replay" in (failure.text or "")
    assert (properties["seed"], properties["system"]) == ("42", "dkv")
    assert properties["command"] == "dkv-harness chaos --nodes 5 --time 30 --seed 42"


def test_junit_stays_valid_xml_when_a_run_contains_control_characters(tmp_path: Path) -> None:
    hostile(tmp_path / "run")
    suite = ElementTree.fromstring(text.render_junit(recording(tmp_path / "run"), ""))
    [failure] = suite.findall("testcase/failure")
    assert failure.get("message") == HOSTILE.replace("\x00", "\\x00").replace("\x1b", "\\x1b")


def fault(phase: Phase, at_s: float, fired: bool | None = None, detail: str = "") -> FaultRecord:
    return FaultRecord(fault=3, kind="kill", phase=phase, began_s=at_s, ended_s=at_s + 0.5, fired=fired, detail=detail)


@pytest.mark.parametrize(
    ("records", "healed_s", "fired"),
    [
        ([fault(Phase.INJECT, 1)], None, None),
        ([fault(Phase.INJECT, 1), fault(Phase.PROBE, 2, True), fault(Phase.HEAL, 3)], 3.5, True),
        ([fault(Phase.INJECT, 1), fault(Phase.PROBE, 2, False), fault(Phase.HEAL, 3)], 3.5, False),
        ([fault(Phase.INJECT, 1), fault(Phase.PROBE, 2, None), fault(Phase.HEAL, 3)], 3.5, None),
        ([fault(Phase.INJECT, 1, False, "taken")], 1.5, False),
    ],
)
def test_the_start_and_end_records_of_a_fault_are_merged_into_one_time_interval(
    records: list[FaultRecord], healed_s: float | None, fired: bool | None
) -> None:
    [band] = bands(records)
    assert (band.began_s, band.set_s, band.healed_s, band.fired) == (1, 1.5, healed_s, fired)


@pytest.mark.slow
def test_a_truncated_last_line_of_a_run_file_is_ignored(runs: Path) -> None:
    whole = {path.name: path.read_bytes() for path in (runs / "valid").glob("*.jsonl")}
    torn = {name: content[:-9] for name, content in whole.items()}
    assert len(parse("run", torn).operations) == len(parse("run", whole).operations)
    assert len(parse("run", torn).samples) == len(parse("run", whole).samples) - 1


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("faults.jsonl", b'{"fault": "x"}\n'),
        ("verdict.json", b"{"),
        ("history.jsonl", b'{"format":"dkv-history","version":99}\n'),
    ],
)
def test_a_run_file_in_the_wrong_format_is_refused_with_the_file_name(name: str, content: bytes) -> None:
    with pytest.raises(Refused, match=name):
        parse("run", {name: content})


def test_the_report_command_writes_the_page_and_fails_on_a_directory_without_a_run(tmp_path: Path) -> None:
    synthetic.write(tmp_path / "run", duration_s=3)
    done = CliRunner().invoke(report, [str(tmp_path / "run")])
    assert done.exit_code == 0
    assert done.output.startswith("VALID\n")
    assert {files.PAGE, files.TEXT, files.JUNIT} <= set(os.listdir(tmp_path / "run"))
    done = CliRunner().invoke(report, [str(tmp_path / "run"), "-o", "json"])
    assert json.loads(done.output)["report"] == str(tmp_path / "run" / files.PAGE)
    done = CliRunner().invoke(report, [str(tmp_path), "-o", "json"])
    assert (done.exit_code, json.loads(done.output)["ok"]) == (1, False)
