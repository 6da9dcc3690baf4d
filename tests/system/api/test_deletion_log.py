"""The line that nodes log for the deletion of a large prefix."""

import json

import pytest

from dkv.client import Client, Set
from tests.system.processes import PATIENCE_S, cluster, leading, with_root_token
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def deletions(node):
    lines = [json.loads(line) for line in node.output().splitlines() if '"prefix deleted"' in line]
    return [
        (line["prefix"], line["deleted"], line["token"], line["client"], line.get("forwarded_by")) for line in lines
    ]


def test_the_leader_and_a_forwarding_follower_log_who_has_deleted_100_keys(start, tmp_path):
    nodes = cluster(with_root_token(start, tmp_path), 2)
    leader = leading(nodes)
    (follower,) = [node for node in nodes if node is not leader]
    with Client(leader.ready["rest"], PATIENCE_S, token=(tmp_path / "root.token").read_text()) as root:
        for prefix, count in {"few/": 99, "many/": 100}.items():
            root.batch([Set(f"{prefix}{number}", "v") for number in range(count)])
        token = root.create_token("alice", write=[""])
    follower.headers["Authorization"] = f"Bearer {token}"
    eventually(lambda: follower.ask("GET", "/v1/count?prefix=few/").status, 200)

    assert follower.ask("DELETE", "/v1/kv?prefix=few/").json["deleted"] == 99
    assert follower.ask("DELETE", "/v1/kv?prefix=many/").json["deleted"] == 100

    eventually(lambda: deletions(follower), [("many/", 100, "alice", "127.0.0.1", None)])
    eventually(lambda: deletions(leader), [("many/", 100, "alice", "127.0.0.1", follower.name)])


def test_a_deletion_that_has_timed_out_is_logged_with_its_prefix(start):
    nodes = cluster(start, 2)
    leader = leading(nodes)
    (follower,) = [node for node in nodes if node is not leader]
    follower.child.kill()
    assert leader.ask("DELETE", "/v1/kv?prefix=many/").status >= 500

    def failed():
        return [json.loads(line).get("prefix") for line in leader.output().splitlines() if '"DELETE"' in line]

    eventually(failed, ["many/"])
