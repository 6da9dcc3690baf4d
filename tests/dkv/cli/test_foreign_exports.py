"""``dkv import`` of the exports of etcd and Consul, in the forms that etcd 3.4 and Consul 1.7 write."""

import json
from base64 import b64encode

import pytest

from dkv.cli import import_files
from tests.dkv.client.conftest import Answer
from tests.system.commands import dkv

PROTOBUF = b"\x0a\x03web\x10\xad\xf9\x01"
VALUES = {"app/é": "grüß".encode(), "app/folder/": b"", "app/leader": b"me", "app/state": PROTOBUF}
SETS = [
    {"cmd": "set", "key": "app/é", "val": "grüß"},
    {"cmd": "set", "key": "app/folder/", "val": ""},
    {"cmd": "set", "key": "app/state", "val": "CgN3ZWIQrfkB", "encoding": "base64"},
]


def base64(data):
    return b64encode(data).decode()


def etcd(values=VALUES, number=int, **more):
    def row(key, value):
        fields = {"key": base64(key.encode(errors="surrogateescape")), "create_revision": number(2)}
        if value:
            fields["value"] = base64(value)
        if "leader" in key:
            fields["lease"] = number(7587900150329211401)
        return fields

    rows = [row(key, value) for key, value in values.items()]
    return {"header": {"cluster_id": number(14841639068965178418)}, "kvs": rows, "count": number(len(rows)), **more}


CONSUL = [
    {"key": key, "flags": 3304740253564472344 if key == "app/leader" else 42, "value": base64(value)}
    for key, value in VALUES.items()
]
CONSUL_API = [
    {"LockIndex": 0, "Key": key, "Flags": 0, "Value": base64(value) or None}
    | ({"Session": "84145a58"} if key == "app/leader" else {})
    for key, value in VALUES.items()
]
FILES = {
    "etcd": json.dumps(etcd()).encode(),
    "etcd's gateway": json.dumps(etcd(number=str)).encode(),
    "etcd, sorted by jq": json.dumps(etcd(), indent=2, sort_keys=True).encode("utf-8-sig"),
    "etcd, by PowerShell": (json.dumps(etcd()) + "\r\n").encode("utf-16"),
    "Consul": json.dumps(CONSUL, indent="\t").encode(),
    "Consul, by PowerShell": json.dumps(CONSUL, indent="\t").replace("\n", "\r\n").encode("utf-16"),
    "Consul's API": json.dumps(CONSUL_API).encode(),
}


def run(node, document, *flags, code=0):
    data = document if isinstance(document, bytes) else json.dumps(document).encode()
    return dkv("import", *flags, "-n", node.address, stdin=data, code=code)


def stored(count):
    return Answer(200, [{"val": "v", "revision": 7, "found": False}] * count)


def sets_sent(node):
    return [{name: field for name, field in each.items() if name != "id"} for each in node.seen[-1].command]


@pytest.mark.parametrize("name", FILES)
def test_values_keep_their_bytes_and_a_leased_key_is_only_counted(node, name):
    node.script = [stored(3)]
    result = run(node, FILES[name])
    assert sets_sent(node) == SETS
    assert result.stdout == "ok, 3 keys; 1 skipped\n"
    assert "skipping 1 key with a lease or a session" in result.stderr


def test_an_export_of_etcd_may_be_longer_than_a_line_of_dkv(node, monkeypatch):
    monkeypatch.setattr(import_files, "LINE_BYTES_MAX", 100)
    node.script = [stored(3)]
    assert json.loads(run(node, etcd(), "-o", "json").stdout) == {"keys": 3, "kept": 0, "skipped": 1}


@pytest.mark.parametrize("document", [[], {"header": {"cluster_id": 1}}], ids=["Consul", "etcd"])
def test_an_empty_export_imports_and_replaces_nothing(node, document):
    assert run(node, document).stdout == "ok, 0 keys\n"
    assert "has no keys" in run(node, document, "--replace", "app/", code=1).stderr
    assert node.seen == []


def test_an_import_resumes_at_the_place_of_a_key_in_the_file(node):
    node.script = [Answer(403, {"error": "No.", "code": "FORBIDDEN", "outcome": "not_applied", "retryable": False})]
    assert "In an export of etcd, each key counts as one line." in run(node, etcd(), code=1).stderr
    node.script = [stored(1)]
    run(node, etcd(), "--from-line", 4)
    assert sets_sent(node) == SETS[2:]


@pytest.mark.parametrize("name", ["etcd", "Consul", "Consul's API"])
def test_replacing_neither_writes_nor_deletes_a_leased_key(node, name):
    items = [{"key": key, "val": "other", "revision": 3} for key in ("app/leader", "app/old")]
    node.script = [Answer(200, {"items": items, "next": None, "token": "w"})]
    difference = json.loads(run(node, FILES[name], "--replace", "app/", "--dry-run", "-o", "json").stdout)
    assert [change["key"] for change in difference.pop("changes")] == ["app/folder/", "app/old", "app/state", "app/é"]
    assert difference == {"added": 3, "changed": 0, "deleted": 1, "unchanged": 0, "skipped": 1}


KEYS_ONLY = etcd(dict.fromkeys(VALUES, b""))


@pytest.mark.parametrize(
    ("document", "flags", "text"),
    [
        (etcd(more=True), ["--replace", "app/"], '"more": true'),
        (etcd({"app/leader": b"me"}), ["--replace", "app/"], "has no keys to write"),
        (etcd(), ["--replace", "app/f"], "Line 1 has the key 'app/é'"),
        (KEYS_ONLY, [], "--keys-only"),
        (KEYS_ONLY, ["--replace", "app/"], "--keys-only"),
        (etcd(VALUES | {"app/\udcff": b"v"}), [], r"the key b'app/\xff' is not UTF-8"),
        (etcd(members=[]), [], "unknown field `members`"),
        (FILES["etcd"][:-20], [], "truncated"),
        (FILES["Consul"][:-2], ["--replace", "app/"], "truncated"),
        ([*CONSUL, {"key": "a", "flags": 0, "value": "not base64"}], [], "$[4].value"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_refused_export_changes_nothing(node, document, flags, text):
    result = run(node, document, *flags, code=1)
    assert node.seen == []
    assert text in result.stderr
    assert "Nothing was changed." in result.stderr


@pytest.mark.parametrize(
    ("document", "flags", "text"),
    [(etcd(more=True), [], "only a part of the keys"), (KEYS_ONLY, ["--keep"], "skipping")],
    ids=["a part", "no values"],
)
def test_a_doubtful_export_is_imported_if_that_can_lose_nothing(node, document, flags, text):
    node.script = [stored(3)]
    assert text in run(node, document, *flags).stderr
    assert len(sets_sent(node)) == 3
