"""Bytes as values, and transactions: what both clients send and what they make of the reply."""

import asyncio
import json
import shlex

import pytest
from click.testing import CliRunner
from hypothesis import given, settings
from hypothesis import strategies as st

from dkv.cli.main import program
from dkv.cli.txn import parse_action, parse_condition
from dkv.client import Answer as Told
from dkv.client import BadArgument, BadRequest, Client, Delete, Get, Retry, Set, TxnFailed, UnknownOutcome

from .conftest import Answer

BYTES = {"val": "/wA=", "revision": 7, "found": True, "encoding": "base64", "type": "bytes"}
TEXT = {"val": "w6Q=", "revision": 7, "found": True, "encoding": "base64", "type": "text"}
NOT_TEXT = {
    "error": "The value is bytes.", "code": "BAD_REQUEST", "outcome": "not_applied", "retryable": False,
    "encoding": "base64",
}  # fmt: skip


@pytest.mark.parametrize("value", [b"\xff\0", bytearray(b"\xff\0"), memoryview(b"\xff\0")])
def test_a_bytes_value_is_sent_as_base64_with_the_encoding_field(node, connect, value):
    connect(node.address)("set", "k", value)
    sent = node.seen[0].command
    assert (sent["val"], sent["encoding"]) == ("/wA=", "base64")


@pytest.mark.parametrize(("told", "value"), [(BYTES, b"\xff\0"), (TEXT, "ä")])
def test_a_get_of_a_binary_value_is_repeated_with_base64_encoding(node, connect, told, value):
    node.script = [Answer(400, NOT_TEXT), Answer(body=told)]
    assert connect(node.address)("get", "k") == value
    assert [seen.command.get("encoding") for seen in node.seen] == [None, "base64"]


def test_a_batch_with_binary_values_is_repeated_as_base64_only_if_it_is_read_only(node, connect):
    failed = {
        **NOT_TEXT,
        "failed": 0,
        "replies": [NOT_TEXT | {"revision": 7}, {"val": "a", "revision": 1, "found": True}],
    }
    node.script = [Answer(400, failed), Answer(body=[BYTES, {**TEXT, "val": "YQ=="}])]
    client = connect(node.address)
    told = client("batch", [Get("a"), Get("b")])
    assert [each.val for each in told] == [b"\xff\0", "a"]
    node.script = [Answer(400, failed)]
    refused, done = client("batch", [Get("a"), Set("b", "a")])
    assert isinstance(refused, BadRequest)
    assert done.val == "a"
    assert len(node.seen) == 3


def test_invalid_base64_in_a_writes_reply_raises_unknown_outcome(node, connect):
    node.script = [Answer(body={**BYTES, "val": "#"})]
    with pytest.raises(UnknownOutcome, match="garbage"):
        connect(node.address, timeout=60, retry=Retry(1))("set", "k", b"x")


def run(*args):
    return CliRunner().invoke(program, list(args), prog_name="dkv")


def commit(client, fill):
    """A transaction by either client."""
    done = fill(client.client.txn()).commit()
    return client._runner.run(done) if asyncio.iscoroutine(done) else done


def test_a_transaction_is_sent_with_both_branches_and_returns_the_replies_of_one(node, connect):
    node.script = [Answer(body={"succeeded": True, "replies": [{"val": "1", "revision": 9, "found": False}, BYTES]})]
    client = connect(node.address)
    done = commit(
        client,
        lambda txn: (
            txn.compare("a", revision=7)
            .compare("b", "!=", value=b"\0")
            .compare("c", exists=False)
            .then(Set("a", "1", ttl=5), Get("b"))
            .otherwise(Delete("a"))
        ),
    )
    assert done
    assert done.answers == [Told("1", 9, found=False), Told(b"\xff\0", 7)]
    (seen,) = node.seen
    sent = seen.command
    assert (seen.path, len(sent.pop("id"))) == ("/v1/txn", 32)
    assert sent == {
        "compare": [
            {"key": "a", "op": "=", "revision": 7},
            {"key": "b", "op": "!=", "val": "AA==", "encoding": "base64"},
            {"key": "c", "op": "=", "exists": False},
        ],
        "then": [{"cmd": "set", "key": "a", "val": "1", "ttl": 5.0}, {"cmd": "get", "key": "b"}],
        "else": [{"cmd": "delete", "key": "a"}],
    }


def test_a_transaction_retried_after_a_lost_reply_still_gets_a_definite_result(node, connect):
    failed = {"error": "No.", "code": "TXN_FAILED", "outcome": "not_applied", "failed": 1, "key": "b", "revision": 3}
    node.script = [Answer(cut_to=0), Answer(409, failed)]
    client = connect(node.address)
    with pytest.raises(TxnFailed) as refusal:
        commit(client, lambda txn: txn.compare("a", revision=1).then(Set("a", "1")))
    assert refusal.value.details == {"failed": 1, "key": "b", "revision": 3}
    assert node.seen[0].command["id"] == node.seen[1].command["id"]
    lost = {"val": None, "revision": 3, "found": True, "lost": True}
    node.script = [Answer(body={"succeeded": False, "replies": [lost]})]
    done = commit(client, lambda txn: txn.compare("a", revision=1).otherwise(Get("a")))
    assert not done
    assert done.answers == [Told(None, 3, found=True, is_lost=True)]


def test_an_invalid_transaction_is_refused_before_it_is_sent(node, connect):
    client = connect(node.address)
    for wrong in ({}, {"value": "1", "revision": 1}):
        with pytest.raises(BadArgument, match="one of value"):
            commit(client, lambda txn, wrong=wrong: txn.compare("a", **wrong).then(Set("a", "1")))
    with pytest.raises(BadArgument, match="Nothing was sent"):
        commit(client, lambda txn: txn.then(Set("a", 1)))
    assert not node.seen


def test_dkv_txn_prints_the_replies_and_exits_with_1_if_the_else_branch_ran(node):
    replies = [{"val": "two chairs", "revision": 9, "found": False}, {"val": None, "revision": 0, "found": False}]
    node.script = [Answer(body={"succeeded": True, "replies": replies})]
    args = ["txn", "--if", "a absent", "--if", "b revision > 3", "--if", "c != 'x y'", "-n", node.address]
    args += ["--then", "set a 'two chairs' 5s", "--then", "get b", "--else", "delete c"]
    done = run(*args)
    assert (done.exit_code, done.stdout) == (0, "set a: ok, revision 9\nget b: no value\n")
    sent = node.seen[0].command
    assert sent["compare"] == [
        {"key": "a", "op": "=", "exists": False},
        {"key": "b", "op": ">", "revision": 3},
        {"key": "c", "op": "!=", "val": "x y"},
    ]
    assert sent["then"][0] == {"cmd": "set", "key": "a", "val": "two chairs", "ttl": 5.0}
    assert sent["else"] == [{"cmd": "delete", "key": "c"}]
    node.script = [Answer(body={"succeeded": False, "replies": [{"val": None, "revision": 9, "found": True}]})]
    other = run(*args, "-o", "json")
    told = {"succeeded": False, "replies": [{"key": "c", "val": None, "revision": 9, "found": True}]}
    assert (other.exit_code, json.loads(other.stdout)) == (1, told)


@pytest.mark.parametrize(
    ("args", "says"),
    [
        (["--if", "a"], "is not a condition"),
        (["--if", "a = 'b"], "cannot be parsed"),
        (["--then", 'set a b="c"'], "Put the whole word in single quotes"),
        (["--then", r"set a C:\dir"], "cannot be parsed"),
        (["--then", "set a ['b','c']"], "cannot be parsed"),
        (["--then", "set a rock'n'roll"], "cannot be parsed"),
        (["--then", 'set a "b""c"'], "cannot be parsed"),
        (["--then", 'set a {"b":1}x'], "cannot be parsed"),
        (["--else", 'delete a"b"'], "cannot be parsed"),
        (["--if", r"a = \d+", "--then", "get a"], "cannot be parsed"),
        (["--then", "sett a b"], "is not a command"),
        (["--then", "set a b soon"], "is not a command"),
        (["--then", "set price EUR 3"], "needs a unit"),
        (["--then", "get a", "--else", "set price EUR 3.50"], "needs a unit"),
        (["--if", "stock > 10", "--then", "get a"], """--if "KEY > '10'". To keep a counter"""),
        (["--if", "'my stock' < -1.5e3 ", "--then", "get a"], "dkv incr --min"),
        (["--if", "a exists"], "nothing to do"),
    ],
)
def test_dkv_txn_with_unparsable_arguments_exits_with_2_and_sends_nothing(node, args, says):
    refused = run("txn", *args, "-n", node.address)
    assert refused.exit_code == 2
    assert says in refused.stderr
    assert not node.seen


@pytest.mark.parametrize(
    ("typed", "stored"),
    [
        ('{"host":"db1"}', None),
        (r'{"a b":  ["\n", "it' + "'" + 's", 1.50]}', None),
        ("[1,2]", None),
        ("{42}#ä\u00a0$x", None),
        ("'two chairs'", "two chairs"),
        ('"it' + "'" + 's so"', "it's so"),
        (r"two\ chairs", "two chairs"),
        (r"'C:\dir'", r"C:\dir"),
        (r'"C:\dir \"x\""', r'C:\dir "x"'),
        (r"'it'\''s'", "it's"),
        ("''", ""),
    ],
)
def test_a_value_in_a_dkv_txn_argument_is_taken_literally_except_for_enclosing_quotes(typed, stored):
    value = typed if stored is None else stored
    assert parse_action(f"set k {typed}") == Set("k", value)
    assert parse_action(f" set k {typed} 5s ") == Set("k", value, ttl=5)
    assert parse_action(f"set k {typed} 1m30s") == Set("k", value, ttl=90)
    assert parse_condition(f"k = {typed}")["value"] == value


@pytest.mark.parametrize(
    ("typed", "compared"),
    [
        ("a > '010' ", {"op": ">", "value": "010"}),
        ('a < "10"', {"op": "<", "value": "10"}),
        ("a > 2027-01-05", {"op": ">", "value": "2027-01-05"}),
        ("a < 1.2.3", {"op": "<", "value": "1.2.3"}),
        ("a != 10", {"op": "!=", "value": "10"}),
        ("a created < 10", {"op": "<", "created": 10}),
    ],
)
def test_dkv_txn_accepts_comparisons_that_cannot_be_mistaken_for_numeric_ones(typed, compared):
    assert parse_condition(typed) == {"key": "a", **compared}


@settings(derandomize=True, max_examples=200, deadline=None)
@given(*[st.text(alphabet="'\"\\ \n{}[]1a", max_size=8)] * 2)
def test_a_shell_quoted_txn_action_parses_to_the_original_key_and_value(key, value):
    assert parse_action(shlex.join(["set", key, value])) == Set(key, value)


@pytest.mark.parametrize(("otherwise", "has_id"), [(Get("b"), False), (Delete("b"), True)])
def test_a_transaction_gets_an_idempotency_id_only_if_a_branch_writes(node, otherwise, has_id):
    node.script = [Answer(cut_to=0), Answer(body={"succeeded": True, "replies": [TEXT]})]
    with Client(node.address) as client:
        assert client.txn().then(Get("a")).otherwise(otherwise).commit().succeeded
    assert ["id" in seen.command for seen in node.seen] == [has_id] * 2


@pytest.mark.parametrize(("command", "shows_leader"), [(Get("a"), False), (Delete("a"), True)])
def test_the_client_learns_the_leader_from_a_writing_transaction_but_not_from_a_read_only_one(
    node, command, shows_leader
):
    node.script = [Answer(body={"succeeded": True, "replies": [TEXT]})]
    with Client(node.address) as client:
        client.txn().then(command).commit()
        assert (client._session.nodes.leader == node.address) == shows_leader
