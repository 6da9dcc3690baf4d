"""Help texts and manual say of exit codes what the one table says."""

from __future__ import annotations

from pathlib import Path

import click
import pytest
from dkv_harness.cli.main import verbs

from dkv.cli.main import program
from dkv.errors import EXIT_CODES, exit_codes

ROOT = Path(__file__).parent.parent

PAGES = {
    "dkv serve": ("dkv/docs/commands.md", "| `dkv serve` |"),
    "dkv": ("dkv/docs/commands.md", "| other commands of `dkv` |"),
    "dkv-harness": ("harness/docs/testbed.md", "| code | `up` … `clean` |"),
    "dkv-harness chaos": ("harness/docs/chaos.md", "| code | `chaos`, `sweep` |"),
    "dkv-harness scenario": ("harness/docs/chaos.md", "| code | `chaos`, `sweep` |"),
    "dkv-harness sweep": ("harness/docs/chaos.md", "| code | `chaos`, `sweep` |"),
    "dkv-harness doctor": ("harness/docs/chaos.md", "| code | `chaos`, `sweep` | `doctor` |"),
    "dkv-harness check": ("harness/docs/checker.md", "| code | |"),
    "dkv-harness bench": ("harness/docs/benchmarks.md", "| code | `bench` |"),
    "dkv-harness loadtests": ("harness/docs/benchmarks.md", "| code | `bench` |"),
    "dkv-harness compare": ("harness/docs/benchmarks.md", "| code | `bench` | `compare` |"),
}
"""Command → the page with its exit codes, and how their table begins; the command's is the last column named."""


def commands() -> dict[str, click.Command]:
    found: dict[str, click.Command] = {"dkv-harness": verbs}
    for name, group in (("dkv", program), ("dkv-harness", verbs)):
        context = click.Context(group)
        for verb in group.list_commands(context):
            command = group.get_command(context, verb)
            assert command is not None, verb
            found[f"{name} {verb}"] = command
    return found


@pytest.mark.parametrize(("path", "command"), commands().items(), ids=commands())
def test_each_help_text_ends_with_the_exit_codes(path: str, command: click.Command) -> None:
    told = exit_codes(path if path in EXIT_CODES else path.split()[0])
    assert command.epilog == told


@pytest.mark.parametrize("command", EXIT_CODES)
def test_the_manual_has_each_exit_code(command: str) -> None:
    page, beginning = PAGES[command]
    text = (ROOT / page).read_text()
    column = max(1, beginning.count("|") - 2)
    rows = [line.split("|")[1:] for line in text[text.index(beginning) :].partition("\n\n")[0].splitlines()[2:]]
    assert [int(row[0]) for row in rows if row[column].strip()] == [code.value for code in EXIT_CODES[command]]
