"""``dkv import --replace``: the difference as a table, and what is refused before anything is written."""

from __future__ import annotations

import gzip
import io
import json

import pytest
from click.testing import CliRunner

from dkv.cli.difference import Change, Content, Difference, difference_of
from dkv.cli.importer import BATCH_BYTES_MAX, BATCH_LINES_MAX
from dkv.cli.main import program
from dkv.cli.replacement import check_size, read_contents
from dkv.client import Item, TooLarge
from tests.dkv.client.conftest import Answer

SET = {"cmd": "set", "key": "k"}


@pytest.mark.parametrize(
    ("old", "new", "command"),
    [
        (Content("v"), Content("v"), None),
        (Content(""), Content(""), None),
        (Content(b"\xff"), Content(b"\xff"), None),
        (Content("v"), Content("w"), SET | {"val": "w"}),
        (Content("v"), Content(""), SET | {"val": ""}),
        (None, Content("v"), SET | {"val": "v"}),
        (Content(""), None, {"cmd": "delete", "key": "k"}),
        (Content("v", 5), None, {"cmd": "delete", "key": "k"}),
        (Content("v"), Content(b"v"), SET | {"val": "dg==", "encoding": "base64"}),
        (Content(b"v"), Content("v"), SET | {"val": "v"}),
        (Content("v", 5), Content("v"), SET | {"val": "v"}),
        (Content("v"), Content("v", 5), SET | {"val": "v", "ttl": 5}),
        (Content("v", 5), Content("v", 5), SET | {"val": "v", "ttl": 5}),
    ],
)
def test_the_command_for_one_key(old, new, command):
    stored = [] if old is None else [Item("k", old.value, 7, old.ttl_s)]
    difference = difference_of(stored, {} if new is None else {"k": new})
    assert [change.command for change in difference.changes] == ([] if command is None else [command])
    assert difference.unchanged == (command is None)


def test_changes_are_counted_and_in_the_order_of_their_keys():
    stored = [Item(key, "old", 7) for key in "bcde"]
    difference = difference_of(stored, {"e": Content("old"), "c": Content("new"), "a": Content("new")})
    assert [change.key for change in difference.changes] == ["a", "b", "c", "d"]
    assert difference.counts == {"added": 1, "changed": 1, "deleted": 2, "unchanged": 1}


HALF = BATCH_BYTES_MAX // 2 - len('{"key":"k","val":""}\n')


@pytest.mark.parametrize(
    ("sizes", "fits"),
    [
        ([1] * BATCH_LINES_MAX, True),
        ([1] * BATCH_LINES_MAX + [None], False),
        ([HALF, HALF], True),
        ([HALF, HALF + 1], False),
        ([BATCH_BYTES_MAX], True),
        ([None] * 3, True),
    ],
)
def test_the_limits_are_those_of_an_atomic_import(sizes, fits):
    """None is a deletion. The size of an old value never counts."""
    old = Content("v" * BATCH_BYTES_MAX)
    difference = Difference([Change("k", old, size and Content("v" * size)) for size in sizes], 5000)
    if fits:
        check_size(difference)
    else:
        with pytest.raises(TooLarge, match="Nothing was changed"):
            check_size(difference)


def line(key, val="v", **more):
    return json.dumps({"key": key, "val": val, **more}, ensure_ascii=False) + "\n"


FILE = line("app/a", "first") + line("app/é", "/w==", encoding="base64", ttl=5) + line("app/a", "ü")


@pytest.mark.parametrize(
    "saved",
    [
        FILE.encode(),
        FILE.rstrip().encode(),
        FILE.replace("\n", "\r\n\r\n").encode("utf-8-sig"),
        FILE.replace("\n", "\r\n").encode("utf-16"),
        b"".join(each.encode("utf-8-sig") for each in [*FILE.splitlines(keepends=True), ""]),
    ],
    ids=["plain", "no last line break", "Notepad", "PowerShell", "concatenated"],
)
def test_a_file_is_read_however_it_was_saved_and_the_last_line_of_a_key_wins(saved):
    assert read_contents(io.BytesIO(saved), "app/") == {"app/a": Content("ü"), "app/é": Content(b"\xff", 5)}


def run(node, *words, stdin=FILE):
    return CliRunner().invoke(program, ["import", *words, "-n", node.address], input=stdin, catch_exceptions=False)


REPLACE = ("--replace", "app/")


@pytest.mark.parametrize(
    ("words", "stdin", "code", "text"),
    [
        (("--replace", ""), FILE, 2, "would mean every key"),
        ((*REPLACE, "--keep"), FILE, 2, "combined with --keep"),
        ((*REPLACE, "--from-line", "1"), FILE, 2, "combined with --from-line"),
        (("--dry-run",), FILE, 2, "--dry-run needs --replace"),
        (REPLACE, "", 1, "has no keys"),
        ((*REPLACE, "--dry-run"), "\ufeff\r\n \n", 1, "has no keys"),
        (REPLACE, FILE + line("apple"), 1, "Line 4 has the key 'apple'"),
        (REPLACE, FILE + line("app/b")[:-4], 1, "Line 4 is not a valid line"),
        (REPLACE, FILE.encode("latin-1"), 1, "neither UTF-8 nor UTF-16"),
        (REPLACE, line("app/" + "k" * 4093), 1, "more than 4096 bytes"),
        (REPLACE, gzip.compress(FILE.encode(), mtime=0), 1, "gunzip < FILE | dkv import --replace app/"),
        (REPLACE, json.dumps([{"key": "app/a", "val": "v"}], indent=2), 1, "a JSON array"),
    ],
    ids=lambda value: str(value)[:20],
)
def test_a_refusal_sends_nothing(node, words, stdin, code, text):
    result = run(node, *words, stdin=stdin)
    assert (result.exit_code, node.seen) == (code, [])
    assert text in result.stderr
    assert "nothing was changed" in result.stderr.lower()


def page(*items):
    return Answer(200, {"items": [{"revision": 3, **item} for item in items], "next": None, "token": "w"})


def test_a_dry_run_prints_the_difference_as_text_and_only_reads(node):
    node.script = [page({"key": "app/a", "val": "\x1b[2J\n"}, {"key": "app/b", "val": "gone", "ttl": 1.5})]
    assert run(node, *REPLACE, "--dry-run").stdout.splitlines() == [
        "- app/a\t\\x1b[2J\\n",
        "+ app/a\tü",
        "- app/b\tgone\t(ttl 1.5s)",
        "+ app/é\t\\xff\t(bytes)\t(ttl 5s)",
        "dry run: 1 added, 1 changed, 1 deleted, 0 unchanged",
    ]
    assert json.loads(run(node, *REPLACE, "--dry-run", "-o", "json").stdout)["changes"][1:] == [
        {"key": "app/b", "old": {"val": "gone", "ttl": 1.5}, "new": None},
        {"key": "app/é", "old": None, "new": {"val": "/w==", "encoding": "base64", "type": "bytes", "ttl": 5}},
    ]
    assert {seen.method for seen in node.seen} == {"GET"}


@pytest.mark.parametrize("words", [(), ("--dry-run",)])
def test_a_larger_difference_is_refused(node, words):
    node.script = [page(*({"key": f"app/{number}", "val": "v"} for number in range(999)))]
    result = run(node, *REPLACE, *words)
    assert result.exit_code == 1
    assert "The difference has 1,001 keys" in result.stderr
    assert {seen.method for seen in node.seen} == {"GET"}


@pytest.mark.parametrize(
    ("outcome", "code", "text"), [("not_applied", 1, "Nothing was changed."), ("unknown", 3, "run the command again")]
)
@pytest.mark.parametrize("value", ["small", "large" * 10_000], ids=["small", "large"])
def test_a_failed_write_says_what_may_be_stored(node, outcome, code, text, value):
    failure = Answer(400, {"error": "No.", "code": "BAD_REQUEST", "outcome": outcome, "retryable": False})
    node.script = [page(), page(), failure]
    result = run(node, *REPLACE, stdin=line("app/a", value))
    assert result.exit_code == code
    assert text in result.stderr
