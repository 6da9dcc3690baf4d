"""What the harness's own messages advise exists: every option and every verb that one of them names.

Messages are the strings of its sources with a blank in them; what is handed to other programs has none.
"""

import ast
import itertools
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import click
import dkv_harness
import pytest
from dkv_harness.cli.main import verbs

from tests.harness.subcommands import SUBCOMMANDS

ROOT = Path(dkv_harness.__file__).parent
OPTION = re.compile(r'(?<![\w-])(?<!var\()(?<!style=")--[a-z][a-z-]*[a-z](?![a-z-])')
"""An option, but not a variable of CSS, nor a prefix of options such as ``--dkv-``."""
COMMAND = re.compile(r"`(?:dkv-harness )?([a-z]+)((?: [^`]*)?)`")
VERBS = {
    "bench": ("bench", "compare"),
    "compare": ("compare", "measure", "loadtests"),
    "results": ("bench", "compare"),
    "load": ("loadtests",),
    "cli/bench.py": ("bench", "loadtests"),
    "cli/compare.py": ("compare",),
    "cluster/processes/builds.py": ("bench",),
    "chaos": ("chaos",),
    "experiment": ("chaos", "sweep", "scenario"),
    "cli/chaos.py": ("chaos", "doctor"),
    "chaos/scenarios": ("scenario", "chaos"),
    "chaos/scenarios/commands.py": ("scenario",),
    "cli/scenario.py": ("scenario",),
    "checker": ("check",),
    "cli/check.py": ("check",),
    "cli/checking.py": ("check",),
    "history": ("check",),
    "measure": ("measure", "loadtests"),
    "cli/measure.py": ("measure", "loadtests"),
    "faults": ("chaos", "sweep"),
    "live": ("top", "ui"),
    "faults/plan": ("chaos",),
    "report": ("report", "chaos"),
    "chaos/sweep": ("sweep",),
    "cli/sweep.py": ("sweep",),
    "systems": ("chaos", "sweep"),
    "workloads": ("chaos",),
}
"""Part of the harness → whose users read its messages; of all others, those who start and break clusters."""
CLUSTERS = tuple(name for name in SUBCOMMANDS if name not in {verb for named in VERBS.values() for verb in named})
LOCUST = {"--exit-code-on-error", "--headless", "--host", "--json", "--processes", "--web-login"}
"""Flags of its own that messages of the load test, and the verb that tells where it is, may name."""
DOCKER = {"--device"}
"""Messages about a device that is closed say how a container gets it."""
QUOTED = re.compile(r"error|refusal|reason|remark|sentence|why")
"""What names a sentence of somebody else's, which may have its own full stop."""
BARE = re.compile(r"strerror|explained\(|rstrip\('\.'\)")
"""These have none."""


@cache
def options_of(names: tuple[str, ...]) -> set[str]:
    group = {option for parameter in verbs.params for option in parameter.opts}
    if "loadtests" in names:
        group |= LOCUST | set(re.findall(r'"(--dkv-[a-z-]+)"', (ROOT / "load/options/flags.py").read_text("utf-8")))
    return group.union(
        option
        for name in names
        for parameter in SUBCOMMANDS[name].params
        for option in (*parameter.opts, *parameter.secondary_opts, "--help")
    )


def messages(tree: ast.AST, *, is_help: bool) -> Iterator[tuple[ast.expr, str]]:
    """Every string with a blank in it, ``{}`` for what is put in; docstrings where they are help."""
    nodes = list(ast.walk(tree))
    comments = {id(node.value) for node in nodes if isinstance(node, ast.Expr) and not is_help}
    parts = {id(part) for node in nodes if isinstance(node, ast.JoinedStr) for part in node.values}
    for node in nodes:
        if isinstance(node, ast.JoinedStr):
            text = "".join(str(part.value) if isinstance(part, ast.Constant) else "{}" for part in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and id(node) not in parts | comments:
            text = node.value
        else:
            continue
        if " " in text:
            yield node, text


def unknown(text: str, readers: tuple[str, ...]) -> list[str]:
    """Options and verbs that this message names and its readers do not have."""
    found = []
    for verb, rest in COMMAND.findall(text):
        if verb in SUBCOMMANDS:
            found += [f"{verb} {option}" for option in set(OPTION.findall(rest)) - options_of((verb,))]
    found += [verb for verb in re.findall(r"`?dkv-harness ([a-z]+)", text) if verb not in SUBCOMMANDS]
    outside = COMMAND.sub(lambda match: "" if match[1] in SUBCOMMANDS else match[0], text)
    return found + sorted(set(OPTION.findall(outside)) - options_of(readers) - DOCKER)


def double_stops(node: ast.expr) -> list[str]:
    """Where a full stop is put behind somebody else's sentence."""
    parts = node.values if isinstance(node, ast.JoinedStr) else []
    return [
        ast.unparse(value)
        for value, after in itertools.pairwise(parts)
        if isinstance(value, ast.FormattedValue) and isinstance(after, ast.Constant)
        if re.match(r"\.(\s|$)", str(after.value)) and QUOTED.search(ast.unparse(value.value))
        if not BARE.search(ast.unparse(value.value))
    ]


def flaws(path: Path) -> list[str]:
    place = path.relative_to(ROOT)
    readers = VERBS.get(place.as_posix()) or VERBS.get(place.parent.as_posix()) or VERBS.get(place.parts[0], CLUSTERS)
    wrong = []
    for node, text in messages(ast.parse(path.read_text("utf-8")), is_help=path.parent.name == "cli"):
        wrong += [f"line {node.lineno}: no {name} for users of {', '.join(readers)}" for name in unknown(text, readers)]
        wrong += [f"line {node.lineno}: {value}." for value in double_stops(node)]
        if re.search(r"(?<!\.)\.\.$", text):
            wrong.append(f"line {node.lineno}: {text[-40:]}")
    return wrong


@pytest.mark.slow
def test_messages_name_only_existing_commands_and_options_and_have_no_double_period() -> None:
    found = [f"{path.relative_to(ROOT)}: {flaw}" for path in sorted(ROOT.rglob("*.py")) for flaw in flaws(path)]
    assert not found, "\n".join(found)


@pytest.mark.parametrize(
    ("text", "readers", "expected"),
    [
        ("no program etcd: or --etcd PATH", ("bench",), []),
        ("no program etcd: or --etcd PATH", ("chaos",), ["--etcd"]),
        ("started without one (`up --no-fault-port`)", ("chaos",), []),
        ("started without one (`up --no-faults`)", ("chaos",), ["up --no-faults"]),
        ("`dkv-harness fly` gets it there", ("up",), ["fly"]),
        ("with `--network hook` it works", ("chaos",), []),
    ],
)
def test_the_message_check_detects_unknown_commands_and_options(
    text: str, readers: tuple[str, ...], expected: list[str]
) -> None:
    assert unknown(text, readers) == expected


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ('f"it failed: {error}."', 1),
        ('f"it failed: {error}. Try again"', 1),
        ('f"{error}: it failed."', 0),
        ('f"{count}."', 0),
        ("f\"it failed: {str(error).rstrip('.')}. Try again\"", 0),
    ],
)
def test_the_message_check_detects_a_double_period(source: str, expected: int) -> None:
    assert len(double_stops(ast.parse(source, mode="eval").body)) == expected


def test_the_paths_and_commands_that_the_message_check_relies_on_exist() -> None:
    assert [part for part in VERBS if not (ROOT / part).exists()] == []
    assert isinstance(verbs, click.Group)
    assert {"up", "status", "slow"} <= set(CLUSTERS)
