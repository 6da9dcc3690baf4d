"""The data directory of one node, as a version wrote it: later versions must open it, whole.

``python -m tests.system.kept_data [--sharded]`` makes ``kept-data/NAME.tar.xz`` anew, by this checkout, where a
format has changed: a node that was killed, with a part of its state in a checkpoint and the rest in the log. The
archives of older formats stay as they are.
"""

import argparse
import http.client
import io
import json
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import msgspec

from dkv.client import Client, Delete, Set
from dkv.kv.features import LATEST
from dkv.slots import slot_of
from tests.waiting import eventually

KEPT = Path(__file__).parent / "kept-data"
NEWEST, NEWEST_SHARDED = (KEPT / f"level-{LATEST}{kind}.tar.xz" for kind in ("", "-sharded"))
ROOT_TOKEN = "the-root-token-of-kept-data"
SETTINGS = "[raft_options]\ncheckpoint_entries = 40\nkeep_entries = 2\n"
GROUPS = 3
READY_S = 60.0
IDS_MAX = 400
"""Of the node that writes an archive, so that it has forgotten some ids and still is small."""
FORGETFUL = f"""
import runpy, dkv.kv.idempotency
dkv.kv.idempotency.IDS_MAX = {IDS_MAX}
runpy.run_module("dkv", run_name="__main__")
"""


def unpack(archive: Path, directory: Path) -> None:
    with tarfile.open(archive) as kept:
        kept.extractall(directory)


@contextmanager
def node(directory: Path, program: tuple[str, str] = ("-m", "dkv")) -> Iterator[tuple[str, subprocess.Popen[str]]]:
    """One that runs on ``directory / "n1"``, and its address; killed at the end."""
    (directory / "dkv.toml").write_text(SETTINGS)
    command = [sys.executable, *program, "serve", "--id", "n1", "--data-dir", str(directory / "n1")]
    command += ["--config", str(directory / "dkv.toml"), "--gossip-profile", "local", "--groups", "1"]
    (directory / "token").write_text(ROOT_TOKEN)
    command += ["--token-file", str(directory / "token"), "--anonymous", "allow"]
    for flag in ("--rest", "--gossip", "--raft"):
        command += [flag, "127.0.0.1:0"]
    with (directory / "log").open("w") as log:
        process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True)
        try:
            assert process.stdout is not None
            line = process.stdout.readline()
            assert line, (directory / "log").read_text()
            yield json.loads(line)["rest"], process
        finally:
            process.kill()
            process.communicate()


def fill(client: Client) -> None:
    """Something of every kind, on both sides of a checkpoint."""
    for part in ("early", "late"):
        client.set(f"{part}/text", "grün 绿 🟢")
        client.set(f"{part}/text", "grün 绿 🟢")  # From level 9 on, this records no version.
        client.set(f"{part}/bytes", b"\xff\x00\x01")
        client.set(f"{part}/long", part * 5000)
        client.set(f"{part}/mortal", "for a century", ttl=3_000_000_000)
        client.renew(f"{part}/mortal", ttl=3_100_000_000)
        client.set(f"{part}/mortal", "still for a century", keep_ttl=True)
        for number in range(3):
            client.set(f"{part}/again", str(number))
            client.incr(f"{part}/counter", -7, ttl=3_000_000_000, max=0)
        client.txn().compare(f"{part}/text", exists=True).then(
            Set(f"{part}/txn", "both"), Delete(f"{part}/long")
        ).commit()
        for number in range(30):
            client.set(f"{part}/gone/{number}", "x")
        assert client.delete_prefix(f"{part}/gone/") == 30


def post(rest: str, body: Any, headers: dict[str, str]) -> tuple[Any, str]:
    """``POST /`` under the root token → the answer, or the code of its error; and the answer's mark."""
    with closing(http.client.HTTPConnection(rest, timeout=READY_S)) as connection:
        connection.request("POST", "/", json.dumps(body), {**headers, "Authorization": f"Bearer {ROOT_TOKEN}"})
        response = connection.getresponse()
        answer = json.loads(response.read())
        return answer if response.status == 200 else answer["code"], response.headers["X-DKV-Mark"]


def marked_batch(rest: str, id: str) -> dict[str, Any]:
    """Write a batch whose ids are packed → its ``body`` and ``headers``, and the ``answer`` that a repetition gets."""
    body = [{"cmd": "set", "key": f"{id}/{place}", "val": id} for place in range(24)]
    body = [{"cmd": "get", "key": f"{id}/0"}, *body, {"cmd": "get", "key": f"{id}/0"}]
    headers = {"Idempotency-Key": id, "X-DKV-Mark": post(rest, {"cmd": "get", "key": "any"}, {})[1]}
    answer, _ = post(rest, body, headers)
    assert isinstance(answer, list), answer
    return {"body": body, "headers": headers, "answer": answer}


def forgotten_batch(rest: str) -> dict[str, Any]:
    """The same, and then so many single ids that the table forgets it."""
    batch = marked_batch(rest, "forgotten")
    post(rest, [{"cmd": "delete", "key": "none", "id": f"{number}th"} for number in range(IDS_MAX)], {})
    answer, _ = post(rest, batch["body"], batch["headers"])  # The refusal also moves the node's mark on.
    assert answer == "MARK_EXPIRED", answer
    return {**batch, "answer": answer}


def stamped_writes(rest: str) -> list[dict[str, Any]]:
    """Two writes as a follower forwards them, in the form of ``marked_batch``: one forgotten, and one remembered."""
    writes = []
    for id in ("a" * 24, "b" * 24):
        headers = {"X-DKV-Stamp": f"{id} {post(rest, {'cmd': 'get', 'key': 'any'}, {})[1]} 0"}
        body = [{"cmd": "incr", "key": "stamped"}] * (1 if writes else IDS_MAX)
        post(rest, body, headers)
        writes.append({"body": body, "headers": headers, "answer": post(rest, body, headers)[0]})
    assert writes[0]["answer"] == "MARK_EXPIRED", writes[0]["answer"]
    return writes


def settle(client: Client) -> None:
    """Wait until the cluster is sharded and nothing moves."""
    eventually(lambda: (table := client.shards())["version"] > 0 and table["settled"], True)


def fill_groups(client: Client) -> None:
    """Shard the cluster, and leave every kind of step between groups on both sides of a checkpoint."""
    client.set("unsharded", "x")
    client.set_shards(groups=GROUPS)
    settle(client)
    client.set_shards(balance=False)
    for _ in range(2):
        fill(client)
        client.txn().then(*(Set(f"everywhere/{number}", "x") for number in range(12))).commit()
        for group in range(1, GROUPS + 1):
            client.move_slots([slot_of("late/mortal"), slot_of("late/bytes")], group)
    settle(client)


def asks_for_groups() -> bool:
    parser = argparse.ArgumentParser()
    parser.add_argument("--sharded", action="store_true", help=f"of a node with {GROUPS} groups")
    return bool(parser.parse_args().sharded)


def take(client: Client, name: str) -> int:
    """A lock for a century, and its token."""
    return client.lock(name, ttl=3_000_000_000, label="a test").__enter__().token


def found(client: Client) -> dict[str, list[object]]:
    """Key → value (bytes as numbers), revision, revision of its creation, whether it expires."""
    rows = {item.key: client.get_row(item.key, meta=True) for item in client.scan()}
    return {
        key: [
            list(row.value) if isinstance(row.value, bytes) else row.value,
            row.revision,
            row.created,
            row.ttl is not None,
        ]
        for key, row in rows.items()
        if row is not None
    }


def history(client: Client) -> list[Any]:
    """The recorded changes of all keys, and the kept prefixes, as JSON."""
    return json.loads(
        msgspec.json.encode([client.changes("", prefix=True), [r.prefix for r in client.history_rules()]])
    )


def main() -> None:
    is_sharded = asks_for_groups()
    with tempfile.TemporaryDirectory() as folder, node(Path(folder), ("-c", FORGETFUL)) as (rest, process):
        with Client(rest, token=ROOT_TOKEN) as client:  # So its ids have a token's name.
            tokens = {"early": take(client, "early"), "revoked early": take(client, "revoked early")}
            client.unlock("revoked early")
            batches = [forgotten_batch(rest), marked_batch(rest, "early batch"), *stamped_writes(rest)]
            for prefix in ("early/", "late/"):
                for keep_s in (2_900_000_000, 3_000_000_000):
                    client.keep_history(prefix, keep_s)
            (fill_groups if is_sharded else fill)(client)
            assert client.purge_history("late/gone/1", prefix=True)
            tokens |= {name: take(client, name) for name in ("late", "revoked late")}
            client.unlock("revoked late")
            batches.append(marked_batch(rest, "late batch"))
            status, want, changes = client.status(), found(client), history(client)
        assert 0 < status["checkpoint_index"] < status["applied_index"], status
        process.kill()
        process.wait()
        KEPT.mkdir(exist_ok=True)
        with tarfile.open(NEWEST_SHARDED if is_sharded else NEWEST, "w:xz") as archive:
            archive.add(Path(folder, "n1"), "n1", filter=without_owner)
            data = json.dumps(
                {"keys": want, "locks": tokens, "batches": batches, "history": changes}, indent=1
            ).encode()
            about = tarfile.TarInfo("want.json")
            about.size = len(data)
            archive.addfile(about, io.BytesIO(data))


def without_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member


if __name__ == "__main__":
    main()
