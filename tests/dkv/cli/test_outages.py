"""A script can tell "not there" from "the cluster could not say" by the exit code."""

from typing import Any

import pytest
from click.testing import CliRunner

from dkv.cli.commands import exit_code
from dkv.cli.main import program
from dkv.client.requests.protocol import ERRORS
from dkv.errors import ClusterReplaced, MembershipRefused
from tests.dkv.client.conftest import Answer

OUTAGES = {
    *("BUSY", "HISTORY_ELSEWHERE", "INTERNAL", "LEADERSHIP_LOST", "MISDIRECTED", "NOT_LEADER", "NOT_READY"),
    *("NO_LEADER", "OVERLOADED", "REQUEST_TIMEOUT", "SHUTTING_DOWN", "SLOT_MOVED", "TIMEOUT", "UNREACHABLE"),
    "WRONG_CLUSTER",
}
ANSWERING = [
    ["get", "k"],
    ["renew", "k", "--ttl", "5"],
    ["txn", "--if", "k exists", "--then", "delete k"],
    ["incr", "k"],
    ["history", "show", "k"],
    ["history", "off", "a/"],
    ["token", "revoke", "app"],
    ["token", "update", "app", "--read", "a/"],
]
OTHERS = [["set", "k", "v", "--cas", "3"], ["delete", "k"], ["leave", "n4"], ["unlock", "jobs"], ["scan"], ["leader"]]
REFUSED_CREDENTIALS = [(401, "UNAUTHORIZED"), (403, "FORBIDDEN"), (400, "TLS_REQUIRED")]


def code_of(node: Any, arguments: list[str], answer: Answer) -> int:
    node.script = [answer]
    result = CliRunner().invoke(program, [*arguments, "-n", node.address])
    assert isinstance(result.exception, SystemExit), result.exception
    return result.exit_code


def refusal(status: int, code: str) -> Answer:
    """It asks for a longer pause than the client has, so the client gives up at once."""
    return Answer(status, {"error": "No.", "code": code, "outcome": "not_applied", "retry_after_s": 30})


def test_each_error_class_maps_to_its_exit_code() -> None:
    codes = {code: exit_code(kind("")) for code, kind in ERRORS.items()}
    assert codes == dict.fromkeys(ERRORS, 1) | dict.fromkeys(OUTAGES, 4) | {"UNKNOWN_OUTCOME": 3}
    assert exit_code(ClusterReplaced("")) == exit_code(MembershipRefused("", retryable=True)) == 1


@pytest.mark.parametrize("arguments", ANSWERING + OTHERS, ids=" ".join)
def test_the_exit_code_is_4_for_a_missing_leader_and_where_1_is_an_answer(node: Any, arguments: list[str]) -> None:
    assert code_of(node, arguments, refusal(503, "NO_LEADER")) == 4
    assert code_of(node, arguments, refusal(507, "NO_SPACE")) == (4 if arguments in ANSWERING else 1)
    for status, code in REFUSED_CREDENTIALS:
        assert code_of(node, arguments, refusal(status, code)) == (4 if arguments in ANSWERING else 1)


@pytest.mark.parametrize("arguments", [["wait", "k"], ["lock", "jobs"], ["watch"], ["status"]], ids=" ".join)
def test_refused_credentials_look_like_no_timeout_gap_or_split_cluster(node: Any, arguments: list[str]) -> None:
    assert [code_of(node, arguments, refusal(*each)) for each in REFUSED_CREDENTIALS] == [4, 4, 4]


def test_lock_exits_with_4_in_an_outage_and_with_1_if_the_lock_is_held(node: Any) -> None:
    arguments = ["lock", "jobs", "--wait", "0"]
    assert code_of(node, arguments, refusal(503, "NO_LEADER")) == 4
    assert code_of(node, arguments, refusal(507, "NO_SPACE")) == 4
    assert code_of(node, arguments, refusal(409, "LOCKED")) == 1


def test_a_502_from_a_proxy_gives_the_exit_code_for_an_outage(node: Any) -> None:
    assert code_of(node, ["get", "k", "--timeout", "0.3"], Answer(502, b"<html>Bad Gateway</html>")) == 4
