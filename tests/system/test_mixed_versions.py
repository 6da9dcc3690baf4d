"""A cluster with a node of the released version: new kinds of entries wait for it, also while it is away."""

from __future__ import annotations

import signal
import zipfile
from pathlib import Path
from typing import Any

import pytest

from dkv.client import Client
from tests.system.processes import PATIENCE_S, Process, Start, eventually, leading

WHEEL = Path(__file__).parents[3] / "shared" / "released" / "dkv-0.1.0-py3-none-any.whl"
TXN = {"compare": [], "then": [{"cmd": "set", "key": "by", "val": "txn"}]}

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not WHEEL.exists(), reason=f"the released wheel is not at {WHEEL}")]


@pytest.fixture
def start_old(start: Start, tmp_path: Path) -> Start:
    with zipfile.ZipFile(WHEEL) as wheel:
        wheel.extractall(tmp_path / "released")

    def begin(name: str, *flags: str, **more: Any) -> Process:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("PYTHONPATH", str(tmp_path / "released"))
            patch.setenv("PYTHONSAFEPATH", "1")  # Otherwise the checkout in the working directory comes first.
            return start(name, *flags, **more)

    return begin


def transact(node: Process) -> str:
    reply = node.ask("POST", "/v1/txn?forward=1", TXN)
    return "OK" if reply.status == 200 else reply.json["code"]


def level(node: Process) -> int:
    return node.ask("GET", "/status").json["feature_level"]


def test_a_node_may_come_back_old_until_all_were_new_together(start: Start, start_old: Start) -> None:
    old = start_old("n1")
    assert old.ask("GET", "/status").json["version"] == "0.1.0"
    old.put("by", "old")
    new = [start(name, "--join", old.ready["gossip"]) for name in ("n2", "n3")]
    for node in new:
        eventually(node.voters, ["n1", "n2", "n3"])

    # All that live are new, but nobody knows which version the dead one will come back with.
    old.end(signal.SIGKILL)
    for node in new:
        eventually(lambda node=node: node.gossip()["n1"], "failed")
    eventually(lambda: transact(new[0]), "UPGRADE_PENDING")
    with Client([node.ready["rest"] for node in new], timeout=PATIENCE_S) as client:
        client.set("by", "new")
    old = start_old("n1")
    assert old.get("by") == "new"
    eventually(lambda: len({node.ask("GET", "/hashkv").json["digest"] for node in (old, *new)}), 1)
    assert [level(node) for node in new] == [1, 1]
    leader = leading([old, *new])
    assert leader.ask("PATCH", "/v1/shards", {"groups": 2}).status == (404 if leader is old else 501)

    assert old.end() == 0
    upgraded = start("n1")
    eventually(lambda: transact(new[0]), "OK")
    assert (upgraded.get("by"), level(upgraded)) == ("txn", 2)

    # From now on the old version neither opens its data nor joins, and trying does no harm.
    assert upgraded.end() == 0
    back = start_old("n1", wait=False)
    assert back.wait() == 2
    assert "format" in back.output().splitlines()[-1]
    stranger = start_old("n4", "--join", new[0].ready["gossip"], wait=False)
    eventually(lambda: "feature level" in stranger.output(), True)
    assert new[0].voters() == ["n1", "n2", "n3"]
    assert start("n1").get("by") == "txn"
