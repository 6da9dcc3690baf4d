"""A chaos run finds a real node that differs from the others, and says how."""

import shlex
import sys

import pytest

from tests.system.chaos_command import chaos

pytestmark = [pytest.mark.slow, pytest.mark.plain]

OPTIONS = ("--nodes", "3", "--seed", "1", "--time", "3", "--rate", "30", "--faults", "none")
EXTRA_VOTER = """
from dkv.__main__ import main
from dkv.node.status import NodeOperations

def with_extra_voter(self, original=NodeOperations.status):
    status = original(self)
    replicas = [status] if {group} == 1 else status.get("groups", [])[1:]
    for replica in replicas:
        if replica.get("role") == "follower" and len(replica["voters"]) == 3:
            replica["voters"] = [*replica["voters"], "n4"]
    return status

NodeOperations.status = with_extra_voter
main()
"""
OWN_VALUE = """
import os
from msgspec.structs import replace
from dkv.__main__ import main
from dkv.kv.state_machine import KeyValue

def set_own_value(self, command, original=KeyValue._set):
    stray = "{" + command.key + "}stray"
    if command.key.startswith("k") and self.get(stray) is None:
        original(self, replace(command, key=stray, value=str(os.getpid()), cas=0))
    return original(self, command)

KeyValue._set = set_own_value
main()
"""
"""Beside each key of the workload, a node stores its pid in a key of the same slot, which no client reads."""


def violations(tmp_path, source, *options):
    (tmp_path / "node.py").write_text(source)
    node = shlex.join([sys.executable, str(tmp_path / "node.py"), "serve"])
    code, told = chaos(tmp_path / "run", *OPTIONS, "--node-command", node, *options)
    assert code == 1, told
    return {check["name"]: check for check in told["checks"] if check["validity"] == "invalid"}


@pytest.mark.parametrize(("groups", "start"), [(1, "at index"), (2, "in group 2, at index")])
def test_a_node_that_lists_an_extra_voter_is_a_violation(tmp_path, groups, start):
    found = violations(tmp_path, EXTRA_VOTER.format(group=groups), "--groups", str(groups))
    assert found["equal voters"]["sentence"].startswith(start)
    assert "names the voters n1, n2, n3, n4, but" in found["equal voters"]["sentence"]


@pytest.mark.parametrize("options", [(), ("--groups", "2", "--production")], ids=["plain", "sharded production"])
def test_the_report_names_the_differing_key_if_replicas_have_different_data(tmp_path, options):
    check = violations(tmp_path, OWN_VALUE, "--workload", "set", *options)["committed prefix"]
    assert check.get("key", "").endswith("}stray"), check["sentence"]
