"""Each kind of command has one row of properties, and nothing is concluded from an op's number."""

import ast
from pathlib import Path

import pytest

import dkv
from dkv.kv import features
from dkv.kv.commands import Command, Op
from dkv.kv.properties import PROPERTIES
from dkv.kv.structs import Transaction
from dkv.kv.transactions import command_of


def test_every_operation_declares_properties_with_a_valid_feature_level():
    assert list(PROPERTIES) == list(Op)
    assert all(features.FIRST <= row.level <= features.USUAL for row in PROPERTIES.values())


def test_no_op_is_added_to_an_already_released_feature_level():
    released = {1: [0, 1, 2, 3, 10], 2: [4, 5, 6, 7, 8, 9], 5: [11]}
    assert {level: [op for op in Op if PROPERTIES[op].level == level] for level in range(1, 7)} == {
        **released,
        3: [],
        4: [],
        6: [],
    }


@pytest.mark.parametrize(
    ("command", "level"),
    [
        (Command(Op.SET, "k", "text"), features.FIRST),
        (Command(Op.SET, "k", b"bytes"), features.TRANSACTIONS),
        (Command(Op.RENEW, "k"), features.TRANSACTIONS),
        (Command(Op.SHARD, "", b"step"), features.FIRST),
        (Command(Op.REVOKE_LOCK, "lock"), features.REVOCABLE_LOCKS),
        (Command(Op.GET, "k", id="a"), features.REMEMBERED_READS),
        (command_of(Transaction([], [], [Command(Op.SET_KEEPING_TTL, "k")])), 7),
    ],
)
def test_each_command_reports_the_feature_level_that_it_requires(command, level):
    assert features.needed_by(command) == level


def ordered_ops(source: str) -> list[int]:
    """The lines that compare an op by its order."""
    return [
        node.lineno
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Compare)
        and any(isinstance(each, ast.Lt | ast.LtE | ast.Gt | ast.GtE) for each in node.ops)
        and any(ast.unparse(side).split(".")[-1] == "op" for side in (node.left, *node.comparators))
    ]


@pytest.mark.slow
def test_no_code_compares_ops_by_their_numeric_order():
    assert ordered_ops("command.op is GET\ncommand.op < GET\nLOCK <= op") == [2, 3]
    root = Path(dkv.__file__).parent
    paths = [path for part in ("api", "backup", "kv", "sharding", "store") for path in (root / part).rglob("*.py")]
    assert {path.name: lines for path in paths if (lines := ordered_ops(path.read_text()))} == {}
