"""Both command lines: the lists of commands, the examples, and the options for a time."""

import argparse
import re
import shlex
import subprocess
import sys

import click
import pytest
from click.testing import CliRunner
from dkv_harness.cli.main import verbs
from dkv_harness.cluster.definitions.arguments import parse_duration
from dkv_harness.cluster.definitions.definition import Interface
from dkv_harness.cluster.verbs.commands import DEFINITIONS, offered
from dkv_harness.experiment.event_list import parse_events
from dkv_harness.load.counters.requirement import parse_requirement
from dkv_harness.load.options import flags
from dkv_harness.load.pacing.stages import parse_stages

from dkv.cli.main import program
from tests.harness.subcommands import SUBCOMMANDS


def command_at(path: str) -> click.Command:
    name, *words = path.split()
    command = program if name == "dkv" else verbs
    for word in words:
        command = command.get_command(click.Context(command), word)
    return command


def help_of(path: str) -> str:
    return CliRunner().invoke(command_at(path), ["--help"], terminal_width=80).output


@pytest.mark.parametrize("path", ["dkv", "dkv shards", "dkv token", "dkv-harness"])
def test_the_help_lists_each_command_once_with_a_full_sentence(path: str) -> None:
    group, listed = command_at(path), help_of(path).partition("Options:")[2]
    rows = re.findall(r"^  ([a-z][a-z-]*)  +(.*(?:\n    .*)*)", listed, re.MULTILINE)
    assert sorted(name for name, _ in rows) == sorted(
        {*group.list_commands(click.Context(group))} - {name for each in DEFINITIONS for name in each.other_names}
    )
    assert [text for _, text in rows if not re.fullmatch(r"[A-Z].*[^.]\.", text, re.DOTALL)] == []
    assert len({text for _, text in rows}) == len(rows)
    assert [name for name, _ in rows if "Example" not in help_of(f"{path} {name}")] == []


@pytest.mark.parametrize("name", sorted({each.verb for each in offered(Interface.EVENT)} & {*SUBCOMMANDS}))
def test_the_example_in_each_commands_help_is_a_valid_command(name: str) -> None:
    example = SUBCOMMANDS[name].help.rpartition("dkv-harness ")[2]
    SUBCOMMANDS[name].make_context(name, shlex.split(example)[1:])
    assert [event.verb for event in parse_events(example)] == [name]


def test_each_alias_of_a_command_is_named_in_its_help() -> None:
    for definition in DEFINITIONS:
        for name in definition.other_names:
            assert f"`{name}`" in help_of(f"dkv-harness {definition.name}")


def test_the_help_of_the_keep_ttl_flag_explains_what_happens_to_a_missing_key() -> None:
    assert re.search(r"--keep-ttl .* key is absent.* without a TTL", " ".join(help_of("dkv set").split()))


TIMES = {"3500ms": 3.5, "30s": 30, "5m": 300, ".5h": 1800, "7.5": 7.5, "1e1": 10, "1m30s": 90, ".01d": 864}


@pytest.mark.parametrize(
    "words",
    [
        *(f"dkv {name} --ttl" for name in ("set", "incr", "renew", "lock")),
        *("dkv lock --wait", "dkv wait --timeout", "dkv-harness bench --seconds"),
        *(f"dkv-harness chaos --{name}" for name in ("time", "every", "lasting", "writeback", "shrink-time")),
    ],
)
def test_duration_options_accept_units_and_refuse_malformed_values(words: str) -> None:
    path, _, flag = words.rpartition(" ")
    (option,) = [each for each in command_at(path).params if flag in each.opts]
    assert {text: option.type(text) for text in TIMES} == TIMES
    for wrong in ("", "s", "-5s", "5w", "5M", "30s1m", "1m1m", "1m30", "1.2.3s", "nan", "5,5"):
        with pytest.raises(click.BadParameter, match=f"'{wrong}' is not.* 1m30s, 1.5h or 2d"):
            option.type(wrong)


@pytest.mark.parametrize("text", ["2999ms", "25h"])
def test_a_duration_with_a_unit_is_still_checked_against_the_range_of_its_option(text: str) -> None:
    with pytest.raises(click.BadParameter, match="from 3, at most 86,400"):
        SUBCOMMANDS["chaos"].make_context("chaos", ["--time", text])


@pytest.mark.parametrize("name", ["dkv_timeout", "dkv_think_time", "dkv_step_time", "dkv_event_time"])
def test_the_duration_flags_of_load_tests_accept_units(name: str) -> None:
    parser, flag = argparse.ArgumentParser(exit_on_error=False), f"--{name.replace('_', '-')}"
    flags.add_flags(parser)
    assert {text: getattr(parser.parse_args([flag, text]), name) for text in TIMES} == TIMES
    with pytest.raises(argparse.ArgumentError, match=r"'soon' is not a time.* 1m30s"):
        parser.parse_args([flag, "soon"])


def test_ramps_events_and_delays_take_the_same_units() -> None:
    assert parse_stages("500ms:1,1.5m:2") == [(0.5, 1), (90, 2)]
    assert [event.at_s for event in parse_events("at 1500ms add; at 5m add")] == [1.5, 300]
    assert parse_duration("1m") == 60
    assert parse_stages("1m30s:5,1d:5") == [(90, 5), (86_400, 5)]
    assert [term.limit_ms for term in parse_requirement("stall<1m30s,recovery<2m,p99<500us")] == [90_000, 120_000, 0.5]
    assert [event.at_s for event in parse_events("at 1m30s slow-link n1 1s500ms")] == [90]


@pytest.mark.parametrize("event", ["at 20 add", "at soon add", "at 1m30 add", "slow-link n1 50", "slow-disk n1 inf"])
def test_an_event_time_without_a_unit_is_refused_with_examples(event: str) -> None:
    with pytest.raises(ValueError, match=r"written as 500ms, 30s, 1m30s, 1\.5h or 2d$"):
        parse_events(event)


@pytest.mark.parametrize(
    ("parse", "text"), [(parse_stages, "30:5"), (parse_requirement, "p99<20"), (parse_requirement, "p99<1m30")]
)
def test_a_ramp_or_requirement_without_a_time_unit_is_refused_with_examples(parse, text: str) -> None:
    with pytest.raises(ValueError, match=r"written as 500ms, 30s, 1m30s, 1\.5h or 2d$"):
        parse(text)


@pytest.mark.slow
def test_the_short_option_h_prints_the_help() -> None:
    """In a process of its own, since a command keeps the names for help that it was first called with."""
    done = subprocess.run([sys.executable, "-m", "dkv", "shards", "-h"], capture_output=True, text=True, check=True)
    assert "move-slots" in done.stdout


@pytest.mark.parametrize(
    ("typed", "meant"),
    [("dkv gte", "get"), ("dkv bakup", "backup"), ("dkv token lsit", "list"), ("dkv-harness kil", "kill")],
)
def test_a_misspelt_command_gets_the_nearest_command_as_a_suggestion(typed: str, meant: str) -> None:
    name, *words = typed.split()
    assert f"Did you mean '{meant}'" in CliRunner().invoke(command_at(name), words).stderr


@pytest.mark.parametrize("path", ["dkv get", "dkv recover", "dkv-harness", "dkv-harness status", "dkv-harness chaos"])
def test_the_output_formats_text_and_table_are_synonyms_in_both_programs(path: str) -> None:
    context = click.Context(command_at(path))
    (option,) = [each for each in context.command.params if "-o" in each.opts]
    assert [option.process_value(context, name) for name in ("text", "table", "json")] == ["text", "text", "json"]
