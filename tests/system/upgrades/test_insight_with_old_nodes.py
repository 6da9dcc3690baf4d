"""``dkv top``, ``du`` and ``locks`` in a cluster that still has a node of 0.19."""

import pytest

from dkv.client import Client
from tests.system.commands import answer, dkv
from tests.system.processes import PATIENCE_S
from tests.system.releases import PREVIOUS, released
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def test_an_old_node_is_named_and_a_newer_one_is_asked(start, tmp_path):
    old = released(PREVIOUS, start, tmp_path)("n1")
    new = start("n2", "--join", old.ready["gossip"])
    eventually(new.voters, ["n1", "n2"])
    only_old = "-n", old.ready["rest"], "--timeout", "30s"
    both = "-n", f"{old.ready['rest']},{new.ready['rest']}", "--timeout", "30s"

    missing = [{"node": "n1", "reason": "it is older than dkv 0.20"}]
    eventually(lambda: answer("top", "--time", "0.1", *both)["missing"], missing)
    assert "needs dkv 0.20" in dkv("top", *only_old, code=1).stderr
    with Client(old.ready["rest"], PATIENCE_S) as client, client.lock("job", ttl=PATIENCE_S, label="me"):
        client.set("app/a", "v")
        assert answer("du", *both)["total"]["keys"] == 1
        assert [lock["holder"]["label"] for lock in answer("locks", *only_old)] == ["me"]
