"""``dkv import --replace`` on real nodes: the way back to an export, with a mirror, groups and tokens."""

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from dkv.cli.exporter import Exporter
from dkv.cli.replacement import compare, is_proven_unchanged
from dkv.client import Client, Set
from dkv.slots import slot_of
from tests.system.commands import dkv
from tests.system.processes import with_root_token
from tests.system.testbed import PATIENCE_S
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def lines(values):
    return "".join(json.dumps({"key": key, "val": value}) + "\n" for key, value in values.items()).encode()


def values(client, prefix=""):
    return {item.key: item.value for item in client.scan(prefix)}


@pytest.fixture(params=[1, 3], ids=["one group", "sharded"])
def client(start, request):
    node = start("n1", "--groups", str(request.param))
    with Client(node.ready["rest"], PATIENCE_S) as client:
        eventually(lambda: sum(bool(group["slots"]) for group in client.shards()["groups"]), request.param)
        yield client


def replace(client, prefix, stdin, *words, code=0):
    flags = ("-n", client._session.nodes.given[0], "--timeout", PATIENCE_S)
    return dkv("import", "--replace", prefix, *words, *flags, stdin=stdin, code=code)


def test_an_export_is_the_way_back_and_equal_keys_are_not_written(client):
    before = {f"app/{number}": "v" for number in range(1200)} | {"app/text": "é", "app/bytes": b"v", "app/empty": ""}
    assert len({slot_of(key) for key in before}) > 200
    sets = [Set(key, value) for key, value in before.items()]
    client.batch(sets[:1000])
    client.batch(sets[1000:])
    export = dkv("export", "app/", "-n", client._session.nodes.given[0], "--timeout", PATIENCE_S).stdout_bytes
    revisions = {item.key: item.revision for item in client.scan("app/")}
    client.set("app/1", "changed")
    client.set("app/2", "v", ttl=600)
    client.set("app/bytes", "v")
    client.delete("app/3")
    client.set("app/later", "v")
    client.set("apple", "outside")
    changed = values(client)

    summary = "1 added, 3 changed, 1 deleted, 1199 unchanged\n"
    assert replace(client, "app/", export, "--dry-run").stdout.endswith(f"dry run: {summary}")
    assert "TOO_LARGE" in replace(client, "app/", lines({"app/0": "v"}), code=1).stderr
    assert values(client) == changed
    assert replace(client, "app/", export).stdout == f"ok, {summary}"

    assert values(client) == before | {"apple": "outside"}
    items = list(client.scan("app/"))
    assert {item.key for item in items if item.revision != revisions[item.key]} == {
        "app/1",
        "app/2",
        "app/3",
        "app/bytes",
    }
    assert {item.ttl for item in items} == {None}
    again = json.loads(replace(client, "app/", export, "-o", "json").stdout)
    assert again == {"added": 0, "changed": 0, "deleted": 0, "unchanged": 1203}
    assert list(client.scan("app/")) == items


def test_a_mirror_sees_all_of_the_largest_difference_or_none(client):
    files = [{f"{{app}}/{name}{number}": name * 2000 for number in range(500)} for name in "ab"]
    replace(client, "{app}/", lines(files[0]))
    with client.mirror("{app}/") as mirror:
        for wanted in (files[1], files[0]):
            seen = mirror.snapshot()
            with ThreadPoolExecutor(1) as thread:
                first_change = thread.submit(mirror.wait, seen, timeout=PATIENCE_S)
                assert "500 added, 0 changed, 500 deleted" in replace(client, "{app}/", lines(wanted)).stdout
            assert dict(first_change.result()) == wanted


def test_going_back_to_an_export_leaves_an_ephemeral_key_with_its_owner(client):
    client.batch([Set(f"app/{number}", "v", ttl=600) for number in range(200)])
    with client.ephemeral("app/host", "10.0.0.1", ttl=600) as key:
        export = dkv("export", "app/", "-n", client._session.nodes.given[0], "--timeout", PATIENCE_S).stdout_bytes
        before = {item.key: item.revision for item in client.scan("app/")}
        client.renew("app/0", 6000)
        client.set("app/later", "v")
        assert replace(client, "app/", export).stdout == "ok, 0 added, 201 changed, 1 deleted, 0 unchanged\n"
        assert {item.key: item.revision for item in client.scan("app/")} == before
        assert all(item.ttl <= 600 for item in client.scan("app/"))
        key.set("10.0.0.2")


def test_two_runs_take_turns_and_leave_one_of_the_files(client, tmp_path):
    client.batch([Set("app/a", "0"), Set("app/b", "0")])
    files = [{"app/a": "1", "app/b": "0"}, {"app/a": "0", "app/b": "1"}]
    command = [sys.executable, "-m", "dkv", "import", "--replace", "app/", "-n", client._session.nodes.given[0]]
    runs = []
    with client.lock("app/", ttl=600):
        with client.lock("app/:replace", ttl=600):
            for number, file in enumerate(files):
                (tmp_path / f"{number}.jsonl").write_bytes(lines(file))
                runs.append(subprocess.Popen([*command, "--timeout", str(PATIENCE_S), tmp_path / f"{number}.jsonl"]))
            eventually(lambda: client.lock_state("app/:replace").waiting, 2)
            assert "1 changed" in replace(client, "app/", lines(files[0]), "--dry-run").stdout
        assert [run.wait(PATIENCE_S) for run in runs] == [0, 0]
    assert values(client) in files
    assert client.lock_state("app/:replace").holder is None


def test_a_run_reads_the_values_once_unless_a_key_has_changed_since(client, monkeypatch):
    monkeypatch.setattr("dkv.cli.replacement.TIMEOUT_S", PATIENCE_S)
    client.batch([Set(f"app/{number}", "v") for number in range(20)])
    for write, is_unchanged in [
        (lambda: client.set("apple", "outside"), True),
        (lambda: client.set("app/7", "changed"), False),
        (lambda: client.delete("app/8"), False),
        (lambda: client.delete_prefix("ap"), False),
    ]:
        _, token = compare(client, "app/", {}, (), allows_slow_link=False)
        write()
        assert is_proven_unchanged(client, "app/", token) == is_unchanged

    scanned = []
    scan = Exporter.scan
    monkeypatch.setattr(Exporter, "scan", lambda self, prefix: scanned.append(prefix) or scan(self, prefix))
    file = b'{"key": "app/a", "val": "v", "ttl": 600}'
    assert "1 added" in replace(client, "app/", file).stdout
    assert "renewed app/a" in replace(client, "app/", file).stderr
    assert scanned == ["app/", "app/"]


def test_a_token_that_may_not_take_the_lock_still_replaces_its_keys(start, tmp_path):
    node = with_root_token(start, tmp_path)("n1")
    with Client(node.ready["rest"], PATIENCE_S, token=(tmp_path / "root.token").read_text()) as root:
        (tmp_path / "token").write_text(root.create_token("part", read=["app/"], write=["app/a/"]))
        result = replace(root, "app/", lines({"app/a/1": "v"}), "--token-file", tmp_path / "token")
        assert "continuing without lock" in result.stderr
        assert values(root) == {"app/a/1": "v"}


def test_one_key_that_a_token_or_a_limit_refuses_stops_all(start, tmp_path):
    node = with_root_token(start, tmp_path)("n1")
    before = {"app/a/1": "old", "app/b/1": "old"}
    wanted = {"app/a/1": "new"}

    def replace_with(token, values, code):
        (tmp_path / "token").write_text(token)
        return replace(root, "app/", lines(values), "--token-file", tmp_path / "token", code=code).stderr

    with Client(node.ready["rest"], PATIENCE_S, token=(tmp_path / "root.token").read_text()) as root:
        root.batch([Set(key, value) for key, value in before.items()])
        for name, (read, write) in {"part": ("app/a/", "app/a/"), "reads": ("app/", "app/a/")}.items():
            refusal = replace_with(root.create_token(name, read=[read], write=[write]), wanted, 1)
            assert "Nothing was changed." in refusal
            assert "FORBIDDEN" in refusal
        token = root.create_token("app", write=["app/"])
        assert "TOO_LARGE" in replace_with(token, before | {"app/z": "v" * (2**20 + 1)}, 1)
        assert values(root) == before
        replace_with(token, wanted, 0)
        assert values(root) == wanted
