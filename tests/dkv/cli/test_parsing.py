"""A word that begins with a dash is used as the user meant it, or refused."""

import click
import pytest
from click.testing import CliRunner

from dkv.cli.lock import lock_command
from dkv.cli.main import program


@pytest.fixture(autouse=True)
def fresh_help_options(monkeypatch):
    """click keeps the help option of a command's first run, which in other tests is outside ``dkv`` and lacks -h."""
    for name in ("get", "set", "lock", "status"):
        monkeypatch.setattr(program.get_command(click.Context(program), name), "_help_option", None, raising=False)


def run(words, node):
    return CliRunner().invoke(program, words.split(), env={"DKV_NODES": node.address}, prog_name="dkv")


@pytest.mark.parametrize("ours", ["nightly", "--ttl 5 nightly --no-color", "nightly --label -- --wait=1"])
@pytest.mark.parametrize("theirs", ["./dump -h db1", "helm upgrade --wait --atomic", "git log -- file", "ls --help"])
def test_dkv_lock_requires_a_double_dash_before_a_command_that_has_options(node, ours, theirs):
    result = run(f"lock {ours} {theirs}", node)
    assert (result.exit_code, node.seen) == (2, [])
    assert result.stderr.endswith(f"dkv lock {ours} -- {theirs}\n")
    assert command_in(f"{ours} -- {theirs}") == theirs


@pytest.mark.parametrize(
    ("typed", "advised"),
    [
        ("./job --wait 0", "--wait 0 -- ./job"),
        ("./job --ttl=30 shop -f x --no-color", "--ttl=30 --no-color -- ./job shop -f x"),
        ("./job -n db:1 -- --ttl 5", "-n db:1 -- ./job -- --ttl 5"),
    ],
)
def test_the_corrected_command_suggested_by_dkv_lock_puts_lock_options_before_the_double_dash(node, typed, advised):
    result = run(f"lock a {typed}", node)
    assert (result.exit_code, node.seen) == (2, [])
    assert result.stderr.endswith(f"dkv lock a {advised}\n")


def test_dkv_lock_refuses_a_double_dash_right_after_the_command_and_gives_both_readings(node):
    result = run("lock a --ttl 5 rm -- -r b", node)
    assert (result.exit_code, node.seen) == (2, [])
    advised = [line for line in result.stderr.splitlines() if line.startswith("  ")]
    assert advised == ["  dkv lock a --ttl 5 -- rm -- -r b", "  dkv lock a --ttl 5 -- rm -r b"]


def command_in(words):
    return " ".join(lock_command.make_context("lock", words.split()).params["command"])


@pytest.mark.parametrize(
    ("words", "command"),
    [
        ("a --ttl 5 cat - b", "cat - b"),
        ("a --ttl 5", ""),
        ("-- -a ls -h", "ls -h"),
        ("a -- rm -- -r", "rm -- -r"),
        ("a --ttl 5 -- ./job --ttl 9 -- -h", "./job --ttl 9 -- -h"),
    ],
)
def test_lock_accepts_an_unambiguous_command(words, command):
    assert command_in(words) == command


@pytest.mark.parametrize(
    "words", ["set flag -h", "set -h on", "set flag --help", "set -5 -hh", "lock -h ./dump", "lock -h -- ls"]
)
def test_a_help_flag_in_the_position_of_an_argument_is_a_usage_error(node, words):
    result = run(words, node)
    assert (result.exit_code, result.stdout, node.seen) == (2, "", [])
    assert "must follow --" in result.stderr


@pytest.mark.parametrize(
    "words", ["set -h", "set --ttl 5 --help", "lock -h", "status -h", "get k -h", "set k v --help", "lock a --help"]
)
def test_an_unambiguous_help_flag_prints_the_usage(node, words):
    result = run(words, node)
    assert (result.exit_code, result.stdout[:6]) == (0, "Usage:")


def test_set_stores_a_value_that_looks_like_an_option_if_it_follows_a_double_dash(node):
    assert run("set flag -- -h", node).exit_code == 0
    assert node.seen[0].command["val"] == "-h"
