"""Real nodes with different limits on memory: the store fills up, says so, and goes on by itself."""

import signal
import subprocess
import sys

import pytest

import dkv
from dkv.client import Client
from dkv.errors import NoSpace
from tests.system.processes import PATIENCE_S, Process, Start
from tests.waiting import eventually

LIMIT_BYTES = 2**20
TENTH = "v" * (LIMIT_BYTES // 10)


def codes(node: Process) -> list[str]:
    return [each["code"] for each in node.ask("GET", "/status").json["troubles"] if "memory" in each["code"]]


def printed(node: Process, command: str) -> str:
    words = [sys.executable, "-m", "dkv", command, "-n", node.ready["rest"], "--timeout", str(PATIENCE_S)]
    return subprocess.run(words, capture_output=True, text=True, check=True).stdout


@pytest.mark.slow
def test_the_member_with_the_lowest_memory_limit_limits_the_store_until_it_is_removed(start: Start) -> None:
    n1 = start("n1")
    n2 = start("n2", "--join", n1.ready["gossip"], wait=False)
    n3 = start("n3", "--join", n1.ready["gossip"], "--state-bytes-max", str(LIMIT_BYTES))
    for node in (n1, n2.wait_ready()):
        eventually(node.voters, ["n1", "n2", "n3"])
        eventually(lambda node=node: node.ask("GET", "/status").json["memory"]["limited_by"], "n3")
    assert n1.ask("GET", "/status").json["versions"] == dict.fromkeys(("n1", "n2", "n3"), dkv.__version__)
    assert printed(n1, "nodes").splitlines()[-2].split()[-3:] == [dkv.__version__, "1.0", "MiB"]
    eventually(lambda: "n1 leads in term" in n1.output(), True)

    with Client([n1.ready["rest"], n2.ready["rest"]], PATIENCE_S) as client:
        for number in range(9):
            client.set(f"k{number}", TENTH)
        eventually(lambda: codes(n1), ["memory_nearly_full"])
        client.set("k9", TENTH)
        with pytest.raises(NoSpace, match="n3 allows"):
            client.set("more", "v")
        refused = n2.settled("PUT", "/v1/kv/more?forward=1", "v")
        assert (refused.status, refused.json["retryable"], refused.json["outcome"]) == (507, False, "not_applied")
        assert n1.settled("GET", "/readyz").status == 200
        status = printed(n1, "status")
        assert "100% of 1.0 MiB" in status
        assert "memory_full: n1's store is full" in status

        assert client.delete("k9")
        client.set("k9", TENTH)
        n3.end(signal.SIGKILL)
        eventually(lambda: n1.gossip()["n3"], "failed")
        with pytest.raises(NoSpace):
            client.set("more", "v")
        client.remove("n3")
        eventually(lambda: codes(n1) + codes(n2), [])
        client.set("more", "v")


@pytest.mark.slow
def test_all_groups_and_watches_of_a_node_share_one_memory_limit_for_history(start: Start) -> None:
    node = start("n1", "--groups", "3", "--state-bytes-max", "32MiB")
    eventually(lambda: [group["slots"] > 80 for group in node.ask("GET", "/status").json["groups"]], [True] * 3)
    with Client(node.ready["rest"], PATIENCE_S) as client, client.watch() as events:
        for number in range(40):
            revision = client.set(f"document/{number % 10}", "v" * 2**20)
            assert next(events).revision == revision
        share_bytes = client.status()["memory"]["budget"]["history_bytes"]
        assert share_bytes == 32 * 2**20
        eventually(lambda: share_bytes / 2 < client.status()["memory"]["parts"]["history_bytes"] <= share_bytes, True)
