"""The page: all of the run is in it, small, and as data only."""

import json
import re
from pathlib import Path

import msgspec
import pytest
from dkv_harness.history.events import EventType, Header
from dkv_harness.history.operations import Operation
from dkv_harness.history.records import Check, NodeSample, Validity, Verdict
from dkv_harness.report import files
from dkv_harness.report import page as page_module
from dkv_harness.report.operations import client_rows

from tests.harness.report import synthetic, unpacking
from tests.harness.report.recordings import HOSTILE, hostile, recording

MEGABYTE = 1_000_000


def page(run: Path) -> str:
    return (run / files.PAGE).read_text("utf-8")


@pytest.mark.slow
def test_the_page_of_twenty_thousand_operations_is_smaller_than_three_megabytes(runs: Path) -> None:
    assert len(recording(runs / "large").operations) >= 20_000
    assert (runs / "large" / files.PAGE).stat().st_size < 3 * MEGABYTE


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["valid", "violation", "large", "append", "unknown", "etcd", "empty"])
@pytest.mark.slow
def test_every_operation_is_in_the_page(runs: Path, kind: str) -> None:
    expected = [
        {
            "process": op.process,
            "value": op.value,
            "result": op.result,
            "began": round(op.invoke_s * 1e6),
            "ended": None if op.return_s is None else round(op.return_s * 1e6),
            "type": str(op.type),
            "f": op.f,
            "key": op.key,
            "node": op.node,
            "error": op.error,
        }
        for op in recording(runs / kind).operations
    ]
    assert unpacking.operations(unpacking.data(page(runs / kind))) == expected


@pytest.mark.parametrize("kind", ["violation", "empty", "etcd"])
@pytest.mark.slow
def test_the_page_makes_no_network_requests(runs: Path, kind: str) -> None:
    markup = re.sub(
        r'<script type="application/json".*?</script>|<noscript>.*?</noscript>', "", page(runs / kind), flags=re.S
    )
    addresses = set(re.findall(r"https?://[^\s'\"`]+", markup))
    assert addresses <= {"http://www.w3.org/2000/svg"}  # a name, not a place
    assert not re.search(r"\bsrc=|@import|url\((?!data:)|fetch\(|XMLHttpRequest|WebSocket", markup)
    assert set(re.findall(r'href="([^"]*)"', markup)) == {"data:,"}


@pytest.mark.slow
def test_the_page_records_when_a_node_was_removed(tmp_path: Path) -> None:
    synthetic.write(tmp_path / "run")
    nodes = tmp_path / "run" / "nodes.jsonl"
    samples = [msgspec.json.decode(line, type=NodeSample) for line in nodes.read_bytes().splitlines()]
    kept = [sample for sample in samples if sample.node != "n4" or sample.time_s < 10]
    nodes.write_bytes(b"".join(msgspec.json.encode(sample) + b"\n" for sample in kept))
    files.write(tmp_path / "run")
    told = unpacking.data(page(tmp_path / "run"))
    assert told["removed"] == {"n4": pytest.approx(10, abs=1)}


@pytest.mark.slow
def test_the_same_run_gives_the_same_page(runs: Path, tmp_path: Path) -> None:
    synthetic.write(tmp_path / "again", stale=True)
    files.write(tmp_path / "again")
    again = page(tmp_path / "again").replace(str(tmp_path / "again"), str(runs / "violation"))
    assert again == page(runs / "violation")


@pytest.mark.slow
def test_the_page_contains_the_violation_with_its_operations(runs: Path) -> None:
    told = unpacking.data(page(runs / "violation"))
    [story] = told["stories"]
    names, packed = told["names"], told["operations"]
    assert [op["culprit"] for op in story["operations"]] == [False, False, True]
    assert told["answer"]["sentence"].startswith("n4 returned ")
    for op in story["operations"]:
        assert names[packed["f"][op["index"]]] == op["f"]
        assert names[packed["key"][op["index"]]] == story["key"]


@pytest.mark.slow
def test_the_page_of_a_run_without_a_verdict_says_that_none_was_written(runs: Path) -> None:
    told = unpacking.data(page(runs / "empty"))
    assert told["answer"]["validity"] == "unknown"
    assert "No verdict was written" in told["answer"]["sentence"]


def test_text_from_a_run_is_never_embedded_in_the_page_as_markup(tmp_path: Path) -> None:
    hostile(tmp_path / "run")
    files.write(tmp_path / "run")
    text = page(tmp_path / "run")
    assert text.count("<script") == 2
    assert text.count("</script>") == 2
    assert text.count("<!--") == 0
    assert "\x00" not in text
    told = unpacking.data(text)
    [operation] = unpacking.operations(told)
    assert [operation[name] for name in ("f", "key", "value", "error", "node")] == [HOSTILE] * 5
    assert told["answer"]["sentence"] == HOSTILE


def test_a_right_to_left_override_in_a_key_is_escaped_in_the_reports(tmp_path: Path) -> None:
    """Neither where scripts run nor where they do not: there all text comes through ``appearance.js``."""
    key = "k\u202eelbaziraenil"
    check = Check(name="linearizable", validity=Validity.INVALID, sentence=f"n1 returned 1 for key {key}", key=key)
    verdict = Verdict(
        validity=Validity.INVALID, sentence=check.sentence, checks=(check,), assumptions=(), statistics={}
    )
    synthetic.write_files(tmp_path / "run", {"system": key}, Header(), [], [], [], verdict)
    files.write(tmp_path / "run")
    text = page(tmp_path / "run")
    assert "\u202e" not in text
    assert "<title>Violation: k\\u202eelbaziraenil</title>" in text
    assert "n1 returned 1 for key k\\u202eelbaziraenil\n" in text
    assert "\u202e" not in (tmp_path / "run" / files.JUNIT).read_text("utf-8")
    scripts = (Path(files.__file__).parent / "assets").glob("*.js")
    assert not re.search(r"innerHTML|createTextNode|insertAdjacent", "".join(path.read_text() for path in scripts))


def operation(process: int, invoke_s: float, return_s: float | None, type: EventType = EventType.OK) -> Operation:
    return Operation(process, "read", "k", None, 0, invoke_s, type, return_s=return_s)


def test_a_client_stays_in_one_chart_row_when_its_process_number_changes() -> None:
    told = [
        operation(0, 0.0, 1.0),
        operation(1, 0.1, 2.0, EventType.INFO),
        operation(0, 1.1, 9.0),
        operation(2, 2.1, 3.0),
        operation(3, 2.2, None, EventType.INFO),
        operation(4, 3.1, 4.0),
    ]
    assert client_rows(told) == {0: 0, 1: 1, 2: 1, 3: 2, 4: 1}


@pytest.mark.slow
def test_the_page_has_one_row_for_each_client(runs: Path) -> None:
    assert set(client_rows(recording(runs / "large").operations).values()) == set(range(16))


def test_lists_that_grow_are_stored_as_differences_from_the_previous_list() -> None:
    values = page_module.Values(unordered=False)
    lists = [list(range(length)) for length in range(300)]
    numbers = [values.number(one, "k") for one in lists]
    assert [unpacking.value(values.table.rows, number) for number in numbers] == lists
    assert len(json.dumps(values.table.rows)) < 20_000


def test_a_long_list_unlike_earlier_lists_is_stored_as_length_and_first_and_last_elements(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(page_module, "SPLICED_ELEMENTS_MAX", 50)
    values = page_module.Values(unordered=False)
    values.number(list(range(40)), "k")
    row = values.table.rows[values.number(list(range(100, 140)), "k")]
    assert row["ends"][:3] == [40, 100, 101]
    assert row["ends"][-1] == 139


def test_sets_with_the_same_elements_in_another_order_are_stored_once() -> None:
    values = page_module.Values(unordered=True)
    assert values.number(list(range(20)), "k") == values.number(list(reversed(range(20))), "k")


def test_reducing_thousands_of_node_samples_keeps_every_role_change(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(page_module, "SAMPLES_MAX", 100)
    samples = [
        NodeSample(time_s=step / 10, node=node, process="running", role="leader" if step == 333 else "follower", term=1)
        for step in range(500)
        for node in ("n1", "n2")
    ]
    names = page_module.Table()
    packed = page_module.samples(samples, names)
    assert len(packed["time"]) < 120
    assert [names.rows[role] for role in packed["role"]].count("leader") == 2
