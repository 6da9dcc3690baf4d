"""Scan, export and import on the command line: whole lines, and one line from which to go on."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner, Result

from dkv.cli import bulk, importer
from dkv.cli.bulk import bulk_commands


def run(*args: str, input: str | bytes | None = None) -> Result:
    group = click.Group("dkv", commands=bulk_commands())
    return CliRunner().invoke(group, list(args), input=input, prog_name="dkv")


def page(node: Any, items: list[dict[str, Any]], next: str | None = None) -> Any:
    return type(node.script[0])(200, {"items": items, "next": next, "token": "w"})


def refusal(node: Any, status: int, code: str, outcome: str = "not_applied", **more: Any) -> Any:
    body = {"error": f"It says {code}.", "code": code, "outcome": outcome, "retryable": False, **more}
    return type(node.script[0])(status, body)


def stored(node: Any, count: int) -> Any:
    return type(node.script[0])(200, [{"val": "v", "revision": 7, "found": False}] * count)


ITEMS = [
    {"key": "a", "val": "one\ttab\nand \u202e", "revision": 3},
    {"key": "é", "val": "2", "revision": 4, "ttl": 1.5},
    {"key": "ü", "val": "/wA=", "revision": 5, "encoding": "base64", "type": "bytes"},
]


def test_a_scan_is_one_line_a_key(node: Any) -> None:
    node.script = [page(node, ITEMS[:1], "t1"), page(node, ITEMS[1:])]
    plain = run("scan", "-n", node.address)
    assert (plain.exit_code, plain.stderr) == (0, "")
    assert plain.stdout == "a\tone\\ttab\\nand \\u202e\né\t2\nü\t\\xff\\x00\n"
    node.script = [page(node, ITEMS)]
    as_json = run("scan", "-n", node.address, "-o", "json")
    assert [json.loads(line) for line in as_json.stdout.splitlines()] == ITEMS
    assert "\u202e" not in as_json.stdout
    keys = run("scan", "-n", node.address, "--keys", "--limit", "1")
    assert keys.stdout == "a\n"
    assert "limit=1&keys=1" in node.seen[-1].path


def test_an_export_is_of_one_state_and_can_be_imported(node: Any) -> None:
    node.script = [page(node, ITEMS)]
    exported = run("export", "a", "-n", node.address)
    assert exported.exit_code == 0
    assert "snapshot=1" in node.seen[0].path
    node.script = [stored(node, 3)]
    imported = run("import", "-n", node.address, input=exported.stdout_bytes)
    assert (imported.exit_code, imported.stdout) == (0, "ok, 3 keys\n")
    commands = [{**command, "id": ""} for command in node.seen[-1].command]
    assert commands == [
        {"cmd": "set", "key": "a", "val": ITEMS[0]["val"], "id": ""},
        {"cmd": "set", "key": "é", "val": "2", "ttl": 1.5, "id": ""},
        {"cmd": "set", "key": "ü", "val": "/wA=", "encoding": "base64", "id": ""},
    ]


def test_an_export_that_breaks_off_says_so_and_leaves_whole_lines(node: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk, "WRITTEN_BYTES", 1)
    node.script = [page(node, ITEMS, "t1"), refusal(node, 410, "COMPACTED")]
    exported = run("export", "-n", node.address)
    assert exported.exit_code == 1
    assert [json.loads(line)["key"] for line in exported.stdout.splitlines()] == ["a", "é", "ü"]
    assert "It says COMPACTED. What was written is not all." in exported.stderr


def line(key: str, **more: Any) -> str:
    return json.dumps({"key": key, "val": "v", **more}) + "\n"


def test_lines_go_in_batches_and_one_can_go_on_from_any(node: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importer, "BATCH_LINES_MAX", 2)
    node.script = [stored(node, 2), type(node.script[0])(200, {"succeeded": True, "replies": []})]
    imported = run(
        "import", "-", "--from-line", "3", "-n", node.address, input="".join(map(line, "abcd")) + "\n" + line("e")
    )
    assert (imported.exit_code, imported.stdout) == (0, "ok, 3 keys\n")
    batch, transaction = (seen.command for seen in node.seen)
    assert [[command["key"] for command in sent] for sent in (batch, transaction["then"])] == [["c", "d"], ["e"]]


def test_the_type_of_a_line_counts(node: Any) -> None:
    node.script = [stored(node, 1)]
    text = json.dumps({"key": "a", "val": "aGk=", "encoding": "base64", "type": "text"})
    assert run("import", "-n", node.address, input=text).exit_code == 0
    assert [(each["val"], each.get("encoding")) for each in json.loads(node.seen[0].body)] == [("hi", None)]
    refused = run("import", "-n", node.address, input=json.dumps({"key": "a", "val": "aGk=", "type": "bytes"}))
    assert (refused.exit_code, len(node.seen)) == (1, 1)


def test_what_is_there_can_be_kept(node: Any) -> None:
    done = {"val": "v", "revision": 7, "found": False}
    mismatch = {"error": "It is there.", "code": "CAS_MISMATCH", "outcome": "not_applied", "revision": 3}
    node.script = [refusal(node, 409, "CAS_MISMATCH", "unknown", failed=0, replies=[mismatch, done])]
    imported = run("import", "--keep", "-n", node.address, "-o", "json", input=line("a") + line("b"))
    assert (imported.exit_code, json.loads(imported.stdout)) == (0, {"keys": 1, "kept": 1})
    assert [command["cas"] for command in node.seen[0].command] == [0, 0]


@pytest.mark.parametrize(
    ("third", "says"),
    [
        ('{"key": "c", "va', "Line 3 is no key of an export: Input data was truncated; it has no end, as if the file"),
        ('{"key": "c"}\n', "Object missing required field `val`"),
        ('{"key": "c", "val": "v", "cas": 3}\n', "unknown field `cas`"),
        ('{"key": "c", "val": "v", "ttl": -1}\n', "ttl is -1"),
        ("\xff\n", "Line 3"),
    ],
)
def test_a_line_that_is_none_ends_it_when_those_before_are_stored(node: Any, third: str, says: str) -> None:
    node.script = [stored(node, 2)]
    imported = run("import", "-n", node.address, input=(line("a") + line("b") + third).encode("latin-1"))
    assert (imported.exit_code, imported.stdout) == (1, "")
    assert says in imported.stderr
    assert "The lines before 3 are stored; go on with --from-line 3." in imported.stderr
    assert [command["key"] for command in node.seen[0].command] == ["a", "b"]


def test_the_line_that_a_node_refuses_is_found(node: Any) -> None:
    refused = refusal(node, 413, "TOO_LARGE")
    node.script = [refused, stored(node, 1), refused]
    imported = run("import", "-n", node.address, input=line("a") + line("b") + line("c"))
    assert imported.exit_code == 1
    assert "Line 2 is refused: It says TOO_LARGE. The lines before 2 are stored; go on with --from-line 2." in (
        imported.stderr
    )


def test_an_unknown_end_says_what_is_certain(node: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importer, "BATCH_LINES_MAX", 1)
    node.script = [stored(node, 1), refusal(node, 503, "LEADERSHIP_LOST", "unknown")]
    imported = run("import", "-n", node.address, input=line("a") + line("b"))
    assert imported.exit_code == 3
    assert "The lines before 2 are stored, and perhaps some behind them; go on with --from-line 2." in imported.stderr


@pytest.mark.slow
def test_ctrl_c_cuts_no_line_in_two(node: Any, tmp_path: Path) -> None:
    items = [{"key": f"k{number}", "val": "v" * 1000, "revision": 1} for number in range(100)]
    node.script = [page(node, items, "t")]  # for ever
    program = [sys.executable, "-m", "dkv", "export", "-n", node.address]
    with (tmp_path / "out").open("wb") as out, subprocess.Popen(program, stdout=out, stderr=subprocess.PIPE) as child:
        node.wait_for_requests(20)
        child.send_signal(signal.SIGINT)
        _, errors = child.communicate(timeout=60)
    assert (child.returncode, errors) == (130, b"")
    lines = (tmp_path / "out").read_bytes().split(b"\n")
    assert lines.pop() == b""
    assert {len(json.loads(line)["val"]) for line in lines} == {1000}
