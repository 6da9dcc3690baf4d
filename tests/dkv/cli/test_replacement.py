"""``dkv import --replace``: the difference as a table, and what is refused before anything is written."""

import gzip
import io
import json
import shlex
import shutil
import subprocess

import pytest
from click.testing import CliRunner

from dkv.cli.difference import Change, Content, Difference, common_prefix, difference_of
from dkv.cli.foreign_formats import ForeignFile
from dkv.cli.import_files import LINE_BYTES_MAX, lines_of
from dkv.cli.import_source import read_source
from dkv.cli.importer import BATCH_BYTES_MAX, BATCH_LINES_MAX
from dkv.cli.main import program
from dkv.cli.replacement import check_neighbours, check_size, read_contents
from dkv.client import BadRequest, Item, TooLarge
from dkv.client.locking.lock_objects import Lock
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
        (Content("v", 5), Content("v", 5), {"cmd": "renew", "key": "k", "ttl": 5}),
        (Content(b"v", 2), Content(b"v", 9), {"cmd": "renew", "key": "k", "ttl": 9}),
        (Content("v", 5), Content("w", 5), SET | {"val": "w", "ttl": 5}),
        (Content(b"v", 5), Content("v", 5), SET | {"val": "v", "ttl": 5}),
        (None, Content("v", 5), SET | {"val": "v", "ttl": 5}),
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


@pytest.mark.parametrize(
    ("prefix", "in_file", "stored", "advice"),
    [
        ("shop", "shop/a shop/b", "shop/c shop-staging/a", r"delete 'shop-staging/a'.* --replace shop/\."),
        ("shop", "shop:a", "shop/a", r"delete 'shop/a'.* --replace shop:\."),
        ("shop", "shop/a", "shop shops", "delete 'shops'"),
        ("{shop}", "{shop}/a", "{shop}-staging/a", "delete '{shop}-staging/a'"),
        ("shop", "shop/a", "shop", None),
        ("redirects:", "redirects:/old", "redirects:default", None),
        ("redirects.", "redirects./old", "redirects.default", None),
        ("hosts/", "hosts/::1", "hosts/10.0.0.1", None),
        ("$x", "$x/a", "$xy", r"--replace '\$x/'"),
        ("shop", "shop/a", "shop/b", None),
        ("shop", "shop/a shop:a", "shops", None),
        ("shop", "shop/a shop", "shops", None),
        ("shop", "shop/a shop-staging/a", "shop-staging/b", None),
        ("shop", "shop-1", "shop2", None),
        ("shop/", "shop/a/1", "shop/b/1", None),
    ],
)
def test_a_key_beside_the_files_folder_is_not_deleted(prefix, in_file, stored, advice):
    wanted = dict.fromkeys(in_file.split(), Content("v"))
    difference = difference_of([Item(key, "v", 7) for key in stored.split()], wanted)
    if advice is None:
        check_neighbours(difference, prefix, wanted)
    else:
        with pytest.raises(BadRequest, match=advice):
            check_neighbours(difference, prefix, wanted)


@pytest.mark.parametrize(("keys", "prefix"), [("a/1", "a/1"), ("a/12 a/1 a/13", "a/1"), ("a/1 b/1 a/2", "")])
def test_the_common_prefix_of_keys(keys, prefix):
    assert common_prefix(keys.split()) == prefix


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
    assert read_contents(lines_of(io.BytesIO(saved)), "app/") == {"app/a": Content("ü"), "app/é": Content(b"\xff", 5)}


def run(node, *words, stdin=FILE):
    return CliRunner().invoke(program, ["import", *words, "-n", node.address], input=stdin, catch_exceptions=False)


REPLACE = ("--replace", "app/")
INCOMPLETE = '{"key":"app/z","val":"v","incomplete_export":true}'
FORM = 'the form {"key": "app/colour", "val": "green"}'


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
        (REPLACE, gzip.compress(FILE.encode(), mtime=0), 1, "gunzip < FILE > ./FILE.dkv.jsonl && dkv import --"),
        (REPLACE, FILE + INCOMPLETE + "\r\n", 1, "Line 4 says that the export was incomplete"),
        (REPLACE, FILE[:-1] + INCOMPLETE + "\n", 1, "Line 3 says that the export was incomplete"),
        (REPLACE, "app/host=db1\napp/port=5432\n", 1, FORM),
        (REPLACE, "app:\n  host: db1\n", 1, FORM),
        (REPLACE, '[app]\nhost = "db1"\n', 1, FORM),
        (REPLACE, json.dumps({"app/host": "db1"}), 1, FORM),
        (REPLACE, json.dumps({"app/host": "db1"}, indent=2), 1, FORM),
        (REPLACE, "# The database\n" + FILE, 1, FORM),
        (REPLACE, json.dumps([{"key": "app/a", "val": "v"}], indent=2), 1, "a JSON array"),
    ],
    ids=lambda value: str(value)[:20],
)
def test_a_refusal_sends_nothing(node, words, stdin, code, text):
    result = run(node, *words, stdin=stdin)
    assert (result.exit_code, node.seen) == (code, [])
    assert text in result.stderr
    assert "nothing was changed" in result.stderr.lower()


def test_only_the_start_of_a_wrong_file_is_read():
    file = io.BytesIO(b'[{"key":"a","val":"' + b"A" * 2 * LINE_BYTES_MAX)
    file.close = lambda: None
    with pytest.raises(ForeignFile, match="a JSON array"):
        read_source(file, overwrites=True, deletes=True)
    assert file.tell() < 1.1 * LINE_BYTES_MAX


def suggestion(result):
    """The suggested shell command in a refusal."""
    return result.stderr[result.stderr.index("jq -c") : result.stderr.rindex(" [")]


def test_a_suggestion_keeps_the_options_and_prints_no_token(node, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DKV_NODES", node.address)
    (tmp_path / "my token").write_text("dkv_secret")
    (tmp_path / "-a $b.json").write_text(json.dumps([{"key": "a", "val": "v"}]))
    words = ["--replace=it's/", "--dry-run", "-ojson", "--timeout", "1m", "--token-file", "my token"]
    result = CliRunner().invoke(program, ["import", *words, "--", "-a $b.json"])
    assert "dkv_secret" not in result.stderr
    assert shlex.split(suggestion(result)) == [
        *("jq", "-c", ".[]", "<", "-a $b.json", ">", "./-a $b.json.dkv.jsonl", "&&", "dkv", "import"),
        *("--nodes", node.address, "--timeout", "1m", "--token-file", "my token", "--output", "json"),
        *("--replace", "it's/", "--dry-run", "./-a $b.json.dkv.jsonl"),
    ]


@pytest.mark.skipif(shutil.which("jq") is None, reason="jq is not installed")
@pytest.mark.parametrize(("comma", "is_imported"), [(",", True), ("", False)])
def test_a_suggestion_imports_only_after_a_complete_conversion(node, tmp_path, comma, is_imported):
    path = tmp_path / "settings.json"
    path.write_text(f'{{\n "key": "app/a",\n "val": "v"\n}}\n{{\n "key": "app/b"{comma}\n "val": "v"\n}}\n')
    script = "dkv() { echo imported; }; " + suggestion(run(node, *REPLACE, str(path)))
    done = subprocess.run(["sh", "-c", script], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.returncode == 0, "imported" in done.stdout) == (is_imported, is_imported)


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


def test_a_dry_run_tells_a_backslash_from_an_escape(node):
    binary = {"key": "app/b", "val": "/w==", "encoding": "base64", "type": "bytes"}
    node.script = [page({"key": "app/\\", "val": r"C:\temp"}, binary)]
    stdin = line("app/\\", "C:\temp") + line("app/b", "XHhmZg==", encoding="base64")
    assert [each.split("\t")[:2] for each in run(node, *REPLACE, "--dry-run", stdin=stdin).stdout.splitlines()[:4]] == [
        [r"- app/\\", r"C:\\temp"],
        [r"+ app/\\", r"C:\temp"],
        ["- app/b", r"\xff"],
        ["+ app/b", r"\\xff"],
    ]


def test_a_key_with_two_values_gets_a_warning(node):
    node.script = [page()]
    result = run(node, *REPLACE, "--dry-run", stdin=FILE + line("app/a", "ü"))
    assert result.exit_code == 0
    (warning,) = result.stderr.splitlines()
    assert "lines 1 and 3 have different values for the key 'app/a'" in warning


@pytest.mark.parametrize(
    ("value", "limit", "code"),
    [("v" * 2**20, 2**20, 0), ("é" * 2**19 + "v", 2**20, 1), ("v" * 1_100_000, 1_100_000, 0)],
    ids=["at the limit", "above it in UTF-8", "at a raised limit"],
)
def test_a_dry_run_refuses_a_value_above_the_clusters_limit(node, value, limit, code):
    node.script = [page(), page(), Answer(200, {"value_bytes_max": limit})]
    result = run(node, *REPLACE, "--dry-run", stdin=line("app/a", value))
    assert (result.exit_code, "The value of 'app/a' has" in result.stderr) == (code, bool(code))


def refusal(status, code, outcome="not_applied"):
    return Answer(status, {"error": "No.", "code": code, "outcome": outcome, "retryable": False})


COMMITTED = Answer(200, {"succeeded": True, "replies": []})
GRANTED = Answer(200, {"token": 5, "ttl": 10.0, "waited": 0.0})


def serve(node, *, scans, writes=(COMMITTED,), locks=(GRANTED,)):
    """Answer each kind of request from its own list, whose last answer is repeated. A watch is refused."""
    scripts = {"GET": list(scans), "POST": list(writes), "PUT": list(locks), "DELETE": [Answer(200, {"found": True})]}

    def answer(request):
        if request.path.startswith("/v1/watch"):
            return refusal(410, "COMPACTED")
        script = scripts[request.method]
        return script.pop(0) if len(script) > 1 else script[0]

    node.answer = answer


def written(node):
    return [seen.command for seen in node.seen if seen.method == "POST"]


@pytest.mark.parametrize("words", [(), ("--dry-run",)])
@pytest.mark.parametrize(
    ("stored", "text"),
    [([f"app/{number}" for number in range(999)], "The difference has 1,001 keys"), (["apple"], "--replace app/")],
    ids=["too large", "a neighbour"],
)
def test_a_dry_run_and_a_real_run_refuse_the_same_differences(node, words, stored, text):
    serve(node, scans=[page(*({"key": key, "val": "v"} for key in stored))])
    result = run(node, "--replace", "app", *words)
    assert (result.exit_code, written(node)) == (1, [])
    assert text in result.stderr


def test_a_real_run_writes_under_the_lock_and_names_keys_without_values(node):
    stored = [{"key": key, "val": "secret", "ttl": 5} for key in ("app/a", "app/b\x1b", "app/c")]
    serve(node, scans=[page(*stored)])
    result = run(node, *REPLACE, stdin=line("app/a") + line("app/c", "secret", ttl=5) + line("app/d"))
    assert result.stdout == "ok, 1 added, 2 changed, 1 deleted, 0 unchanged\n"
    assert result.stderr == "dkv: changed app/a\ndkv: deleted app/b\\x1b\ndkv: renewed app/c\n"
    assert [seen.method for seen in node.seen] == ["GET", "GET", "PUT", *4 * ["GET"], "POST", "GET", "DELETE"]
    assert node.seen[-2].path.startswith("/v1/kv?prefix=app%2Fc&limit=1000&keys=1&")
    assert node.seen[2].path.startswith("/v1/locks/app%2F%3Areplace?")


def test_a_run_compares_again_under_the_lock_if_its_watch_fails(node):
    serve(node, scans=[page(), page(), page({"key": "app/later", "val": "v"})])
    assert run(node, *REPLACE).stdout == "ok, 2 added, 0 changed, 1 deleted, 0 unchanged\n"


def test_a_run_without_a_difference_only_reads(node):
    serve(node, scans=[page({"key": "app/a", "val": "same"})])
    result = run(node, *REPLACE, stdin=line("app/a", "same"))
    assert (result.exit_code, {seen.method for seen in node.seen}) == (0, {"GET"})


@pytest.mark.parametrize(("size_bytes", "ttl_s"), [(10, 10), (1_000_000, 67)])
def test_the_lock_outlasts_the_write_on_a_slow_link(node, size_bytes, ttl_s):
    serve(node, scans=[page()])
    run(node, *REPLACE, stdin=line("app/a", "v" * size_bytes))
    assert f"ttl={ttl_s}." in [seen.path for seen in node.seen if seen.method == "PUT"][-1]


@pytest.mark.parametrize(
    ("answer", "code"),
    [
        (Answer(200, {"val": "v", "revision": 9, "found": False}), 0),
        (refusal(409, "CAS_MISMATCH"), 0),
        (refusal(403, "FORBIDDEN"), 3),
    ],
    ids=["added", "its owner was faster", "refused"],
)
def test_a_key_that_expires_before_its_renewal_is_added_afterwards(node, answer, code):
    items = [{"key": key, "val": "v", "ttl": 0.1} for key in ("app/a", "app/b")]
    serve(node, scans=[*5 * [page(*items)], page(items[1])], writes=[COMMITTED, answer])
    result = run(node, *REPLACE, stdin=line("app/a", ttl=60) + line("app/b", ttl=60))
    assert (result.exit_code, "The difference is written, but" in result.stderr) == (code, bool(code))
    transaction, addition = written(node)
    assert [command["cmd"] for command in transaction["then"]] == ["renew", "renew"]
    assert addition | {"id": ""} == {"cmd": "set", "key": "app/a", "val": "v", "ttl": 60, "cas": 0, "id": ""}


@pytest.mark.parametrize("answer", [refusal(403, "FORBIDDEN"), refusal(507, "NO_SPACE"), refusal(413, "TOO_LARGE")])
def test_a_run_continues_if_the_lock_is_refused(node, answer):
    serve(node, scans=[page()], locks=[answer])
    result = run(node, *REPLACE)
    assert (result.exit_code, len(written(node))) == (0, 1)
    assert "continuing without lock 'app/:replace'" in result.stderr


def test_a_run_that_has_lost_its_lock_writes_nothing(node, monkeypatch):
    serve(node, scans=[page()])
    monkeypatch.setattr(Lock, "is_held", False)
    result = run(node, *REPLACE)
    assert (result.exit_code, written(node)) == (1, [])
    assert "was lost" in result.stderr


@pytest.mark.parametrize(
    ("outcome", "code", "text"), [("not_applied", 1, "Nothing was changed."), ("unknown", 3, "run the command again")]
)
@pytest.mark.parametrize("value", ["small", "large" * 10_000], ids=["small", "large"])
def test_a_failed_write_says_what_may_be_stored(node, outcome, code, text, value):
    serve(node, scans=[page()], writes=[refusal(400, "BAD_REQUEST", outcome)])
    result = run(node, *REPLACE, stdin=line("app/a", value))
    assert result.exit_code == code
    assert text in result.stderr
