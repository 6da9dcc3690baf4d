"""Scan, export and import on the command line: whole lines, and one line from which to go on."""

import gzip
import json
import select
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner, Result

from dkv.cli import bulk, export_output, importer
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


def test_scan_prints_one_line_per_key(node: Any) -> None:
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


def test_export_reads_a_snapshot_and_its_output_can_be_imported(node: Any) -> None:
    node.script = [page(node, ITEMS)]
    exported = run("export", "a", "-n", node.address)
    assert exported.exit_code == 0
    assert "snapshot=1" in node.seen[-1].path
    node.script = [stored(node, 3)]
    imported = run("import", "-n", node.address, input=exported.stdout_bytes)
    assert (imported.exit_code, imported.stdout) == (0, "ok, 3 keys\n")
    commands = [{**command, "id": ""} for command in node.seen[-1].command]
    assert commands == [
        {"cmd": "set", "key": "a", "val": ITEMS[0]["val"], "id": ""},
        {"cmd": "set", "key": "é", "val": "2", "ttl": 1.5, "id": ""},
        {"cmd": "set", "key": "ü", "val": "/wA=", "encoding": "base64", "id": ""},
    ]


def test_an_interrupted_export_reports_that_it_is_incomplete_and_leaves_whole_lines(
    node: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bulk, "WRITTEN_BYTES", 1)
    names = page(node, ITEMS, "t0")
    node.script = [names, page(node, ITEMS, "t1"), refusal(node, 410, "COMPACTED")]
    exported = run("export", "-n", node.address)
    assert exported.exit_code == 1
    assert [json.loads(line)["key"] for line in exported.stdout.splitlines()] == ["a", "é", "ü"]
    assert "It says COMPACTED. The export is incomplete." in exported.stderr

    node.script = [stored(node, 2)]
    imported = run("import", "-n", node.address, input=exported.stdout_bytes)
    assert imported.exit_code == 1
    assert "Line 3 says that the export was incomplete. The lines before it are stored." in imported.stderr
    assert [command["key"] for command in node.seen[-1].command] == ["a", "é"]


def test_an_export_that_is_killed_after_any_write_is_refused(node: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = [10] * 500 + [2 * select.PIPE_BUF] + [10] * 3000
    items = [{"key": f"a{number}", "val": "}" * size} for number, size in enumerate(sizes)]
    node.script = [page(node, [item | {"revision": 1} for item in items])]
    writes: list[bytes] = []
    monkeypatch.setattr(export_output, "write_bytes", writes.append)
    assert run("export", "-n", node.address).exit_code == 0
    assert [json.loads(line) for line in b"".join(writes).splitlines()] == items
    assert all(len(each) <= select.PIPE_BUF for each in writes if b"\n" in each)
    for count in range(1, len(writes)):
        replaced = run("import", "--replace", "a", "-n", node.address, input=b"".join(writes[:count]))
        assert replaced.exit_code == 1
        assert "as if the file had been cut off there" in replaced.stderr


def test_an_export_that_fails_before_its_first_key_is_empty_and_replaces_nothing(node: Any) -> None:
    node.script = [refusal(node, 403, "FORBIDDEN")]
    exported = run("export", "-n", node.address)
    assert exported.stdout == ""
    assert "The file has no keys" in run("import", "--replace", "a", "-n", node.address, input=b"").stderr


def line(key: str, **more: Any) -> str:
    return json.dumps({"key": key, "val": "v", **more}) + "\n"


def test_import_sends_lines_in_batches_and_can_start_from_a_given_line(
    node: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(importer, "BATCH_LINES_MAX", 2)
    node.script = [stored(node, 2), type(node.script[0])(200, {"succeeded": True, "replies": []})]
    imported = run(
        "import", "-", "--from-line", "3", "-n", node.address, input="".join(map(line, "abcd")) + "\n" + line("e")
    )
    assert (imported.exit_code, imported.stdout) == (0, "ok, 3 keys\n")
    batch, transaction = (seen.command for seen in node.seen)
    assert [[command["key"] for command in sent] for sent in (batch, transaction["then"])] == [["c", "d"], ["e"]]


def test_import_honours_the_type_field_of_a_line(node: Any) -> None:
    node.script = [stored(node, 1)]
    text = json.dumps({"key": "a", "val": "aGk=", "encoding": "base64", "type": "text"})
    assert run("import", "-n", node.address, input=text).exit_code == 0
    assert [(each["val"], each.get("encoding")) for each in json.loads(node.seen[0].body)] == [("hi", None)]
    refused = run("import", "-n", node.address, input=json.dumps({"key": "a", "val": "aGk=", "type": "bytes"}))
    assert (refused.exit_code, len(node.seen)) == (1, 1)


def test_import_with_the_keep_option_does_not_overwrite_existing_keys(node: Any) -> None:
    done = {"val": "v", "revision": 7, "found": False}
    mismatch = {"error": "It is there.", "code": "CAS_MISMATCH", "outcome": "not_applied", "revision": 3}
    node.script = [refusal(node, 409, "CAS_MISMATCH", "unknown", failed=0, replies=[mismatch, done])]
    imported = run("import", "--keep", "-n", node.address, "-o", "json", input=line("a") + line("b"))
    assert (imported.exit_code, json.loads(imported.stdout)) == (0, {"keys": 1, "kept": 1})
    assert [command["cas"] for command in node.seen[0].command] == [0, 0]


@pytest.mark.parametrize(
    ("third", "says"),
    [
        (
            '{"key": "c", "va',
            "Line 3 is not a valid line of an export: Input data was truncated; it has no line break, as if the file",
        ),
        ('{"key": "c"}\n', "Object missing required field `val`"),
        ('{"key": "c", "val": "v", "cas": 3}\n', "unknown field `cas`"),
        ('{"key": "c", "val": "v", "ttl": -1}\n', "ttl is -1"),
        ("\xff\n", "Line 3"),
    ],
)
def test_an_invalid_line_stops_the_import_after_the_earlier_lines_are_stored(node: Any, third: str, says: str) -> None:
    node.script = [stored(node, 2)]
    imported = run("import", "-n", node.address, input=(line("a") + line("b") + third).encode("latin-1"))
    assert (imported.exit_code, imported.stdout) == (1, "")
    assert says in imported.stderr
    assert "The lines before 3 are stored; continue with --from-line 3." in imported.stderr
    assert [command["key"] for command in node.seen[0].command] == ["a", "b"]


def test_import_identifies_the_line_of_a_batch_that_the_node_refuses(node: Any) -> None:
    refused = refusal(node, 413, "TOO_LARGE")
    node.script = [refused, stored(node, 1), refused]
    imported = run("import", "-n", node.address, input=line("a") + line("b") + line("c"))
    assert imported.exit_code == 1
    assert "Line 2 is refused: It says TOO_LARGE. The lines before 2 are stored; continue with --from-line 2." in (
        imported.stderr
    )


@pytest.mark.parametrize(("retry_after_s", "exit_code"), [(0.01, 0), (600, 1)])
def test_import_retries_while_the_cluster_is_busy_but_only_for_a_limited_time(
    node: Any, retry_after_s: float, exit_code: int
) -> None:
    node.script = [*[refusal(node, 429, "BUSY", retry_after_s=retry_after_s)] * 3, stored(node, 1)]
    assert run("import", "-n", node.address, input=line("a")).exit_code == exit_code


def test_an_import_with_an_unknown_outcome_reports_which_lines_are_certainly_stored(
    node: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(importer, "BATCH_LINES_MAX", 1)
    node.script = [stored(node, 1), refusal(node, 503, "LEADERSHIP_LOST", "unknown")]
    imported = run("import", "-n", node.address, input=line("a") + line("b"))
    assert imported.exit_code == 3
    assert "The lines before 2 are stored, and perhaps some after them; continue with --from-line 2." in imported.stderr


@pytest.mark.slow
@pytest.mark.real_starts
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_leaves_whole_lines_and_marks_the_export_as_incomplete(node: Any, tmp_path: Path, number: int) -> None:
    items = [{"key": f"k{number}", "val": "v" * 1000, "revision": 1} for number in range(100)]
    node.script = [page(node, items, "t")]  # for ever
    program = [sys.executable, "-m", "dkv", "export", "-n", node.address]
    with (tmp_path / "out").open("wb") as out, subprocess.Popen(program, stdout=out, stderr=subprocess.PIPE) as child:
        node.wait_for_requests(20)
        child.send_signal(number)
        _, errors = child.communicate(timeout=60)
    assert (child.returncode, errors) == (128 + number, b"")
    lines = (tmp_path / "out").read_bytes().split(b"\n")
    assert lines.pop() == b""
    assert [number for number, line in enumerate(lines, 1) if json.loads(line).get("incomplete_export")] == [len(lines)]
    assert {len(json.loads(line)["val"]) for line in lines} == {1000}


@pytest.mark.slow
@pytest.mark.real_starts
def test_an_export_that_is_killed_while_its_reader_is_behind_ends_in_an_open_line(node: Any) -> None:
    value = "v" * (64 - len('{"key":"k","val":""}\n'))  # So each page of the pipe could end with a line.
    node.script = [page(node, [{"key": "k", "val": value, "revision": 1}] * 1000, "t")]
    with subprocess.Popen([sys.executable, "-m", "dkv", "export", "-n", node.address], stdout=subprocess.PIPE) as child:
        assert child.stdout is not None
        start = child.stdout.read(10_000)
        child.kill()
        assert (start + child.stdout.read()).endswith(b'v"')


@pytest.mark.slow
@pytest.mark.real_starts
def test_sigterm_ends_an_export_whose_reader_has_stopped_reading(node: Any) -> None:
    node.script = [page(node, [{"key": "k", "val": "v" * 1_000_000, "revision": 1}], "t")]
    with subprocess.Popen([sys.executable, "-m", "dkv", "export", "-n", node.address], stdout=subprocess.PIPE) as child:
        assert child.stdout is not None
        child.stdout.read(1)
        child.terminate()
        assert child.wait(60) == 128 + signal.SIGTERM


def imported(node: Any, data: bytes, *flags: str) -> tuple[Result, list[tuple[str, str]]]:
    """The result, and the keys and values that were sent."""
    result = run("import", "-n", node.address, *flags, input=data)
    return result, [(each["key"], each["val"]) for seen in node.seen if seen.body for each in seen.command]


TWO_LINES = '{"key":"é","val":"\u0a0a 😀\u2028"}\r\n{"key":"b","val":"\ufeff2"}\r\n'
TWO_KEYS = [("é", "\u0a0a 😀\u2028"), ("b", "\ufeff2")]


@pytest.mark.parametrize("bom", ["", "\ufeff"], ids=["bare", "marked"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le"])
def test_import_reads_files_with_windows_encodings_and_byte_order_marks(node: Any, encoding: str, bom: str) -> None:
    node.script = [stored(node, 2), stored(node, 1)]
    data = (bom + TWO_LINES).encode(encoding)
    result, sent = imported(node, data)
    assert (result.exit_code, sent) == (0, TWO_KEYS)
    assert imported(node, data, "--from-line", "2")[1] == [*TWO_KEYS, TWO_KEYS[1]]
    assert imported(node, bom.encode(encoding))[0].stdout == "ok, 0 keys\n"


def test_import_accepts_concatenated_files_that_each_have_a_byte_order_mark(node: Any) -> None:
    node.script = [stored(node, 4)]
    result, sent = imported(node, TWO_LINES.encode("utf-8-sig") * 2)
    assert (result.exit_code, sent) == (0, TWO_KEYS * 2)


@pytest.mark.parametrize(
    "data",
    [
        (line("a") + '{"key":"b","val":"é"}\n').encode("cp1252"),
        (line("a") + '{"key":"b","val":"\ud83d"}\n').encode("utf-16", "surrogatepass"),
        (line("a") + line("b")).encode("utf-16")[:-1],
    ],
    ids=["a code page", "half a character", "cut within a character"],
)
def test_import_stops_at_an_undecodable_line_instead_of_storing_it_altered(node: Any, data: bytes) -> None:
    node.script = [stored(node, 1)]
    result, sent = imported(node, data)
    assert (result.exit_code, [key for key, _ in sent]) == (1, ["a"])
    assert "Line 2 is not a valid line of an export: its encoding is neither UTF-8 nor UTF-16" in result.stderr


def test_the_error_for_an_oversized_import_line_states_the_clusters_current_limit(node: Any) -> None:
    node.script = [type(node.script[0])(200, {"value_bytes_max": 1500000})]
    assert "the limit is 1500000 bytes" in imported(node, line("a", val="v" * 2**24).encode())[0].stderr


KVS = [{"key": "YS9i", "create_revision": 2, "value": "w6k="}, {"key": "Yw==", "create_revision": 3}]
ETCD = {"header": {"cluster_id": 1, "revision": 3}, "kvs": KVS, "count": 2}
CONSUL = [{"key": "a/b", "flags": 0, "value": "w6k="}, {"key": "c", "flags": 0, "value": ""}]


@pytest.mark.parametrize(
    ("data", "named"),
    [
        (json.dumps(KVS[0]).encode(), "etcd's keys in a form that dkv does not read"),
        (bytes(8) + b"\4" + bytes(7) + b"\xed\xda\x0c\xed\2" + bytes(99), "a snapshot of etcd"),
        (json.dumps(CONSUL[0]).encode(), "Consul's keys in a form that dkv does not read"),
        (gzip.compress(TWO_LINES.encode(), mtime=0), "compressed by gzip"),
        (json.dumps([{"key": "a", "val": "1"}], indent=1).encode("utf-8-sig"), "a JSON array"),
        (TWO_LINES.replace("\n", "").encode(), "text whose lines end with CR alone"),
    ],
    ids=["one key of etcd", "snapshot", "one key of Consul", "gzip", "array", "CR"],
)
def test_import_of_another_systems_export_names_its_format_and_stores_nothing(
    node: Any, data: bytes, named: str
) -> None:
    result, sent = imported(node, data)
    assert (result.exit_code, sent) == (1, [])
    assert f"Nothing was stored. The file is not an export of dkv, but {named}." in result.stderr


INDENTED = "".join(json.dumps({"key": key, "val": "v"}, indent=2) + "\n" for key in "ab")


@pytest.mark.parametrize(
    "data",
    [
        INDENTED.encode(),
        INDENTED.replace("\n", "\r\n").encode("utf-16"),
        INDENTED.replace("  ", "").encode("utf-8-sig"),
        b'\n{"key": "a",\n\t"val": "v"}\n',
    ],
    ids=["by jq", "on Windows", "by no spaces", "wrapped"],
)
def test_import_of_indented_json_fails_and_suggests_a_jq_conversion(node: Any, data: bytes) -> None:
    result, sent = imported(node, data)
    assert (result.exit_code, sent) == (1, [])
    assert (
        "not JSON Lines. Put each object on one line: jq -c . < FILE > ./FILE.dkv.jsonl && dkv import" in result.stderr
    )
    assert "--from-line" not in result.stderr


def test_a_truncated_first_line_is_not_mistaken_for_indented_json(node: Any) -> None:
    result, _ = imported(node, ('{"key": "a",\n' + line("b")).encode())
    assert "Line 1 is not a valid line of an export" in result.stderr


@pytest.mark.skipif(shutil.which("jq") is None, reason="jq is not installed")
def test_the_advised_conversion_of_indented_json_works(node: Any) -> None:
    node.script = [stored(node, 2)]
    lines = subprocess.run(["jq", "-c", "."], input=INDENTED.encode(), capture_output=True, check=True).stdout
    assert imported(node, lines)[1] == [("a", "v"), ("b", "v")]


def test_import_does_not_mistake_a_value_containing_etcd_or_consul_json_for_their_export_format(node: Any) -> None:
    result, _ = imported(node, line("a", val=json.dumps([ETCD, CONSUL]), ttl=-1).encode())
    assert "Line 1 is not a valid line of an export" in result.stderr
