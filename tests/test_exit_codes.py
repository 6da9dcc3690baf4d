"""Help texts and the manual give the exit codes of ``dkv.errors.EXIT_CODES``."""

from pathlib import Path

import click
import pytest
from dkv_harness.cli.main import verbs

from dkv.cli.main import program
from dkv.errors import EXIT_CODES, exit_codes

PAGE = Path(__file__).parent.parent / "dkv" / "docs" / "exit-codes.md"
OF_EVERY_VERB = {64: "64 means wrong usage", 130: "130 means Ctrl-C"}
"""The page gives these once for all commands of ``dkv-harness``."""


def documented(heading: str) -> list[int]:
    """The codes that have a meaning in the page's one column with ``heading`` in its head."""
    blocks = [block for block in PAGE.read_text().split("\n\n") if block.startswith("| code |")]
    tables = [[line.split("|")[1:] for line in block.splitlines()] for block in blocks]
    ((rows, column),) = [(rows, at) for rows in tables for at, head in enumerate(rows[0]) if heading in head]
    return [int(row[0]) for row in rows[2:] if row[column].strip()]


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
    if command.startswith("dkv-harness"):
        verb = command.partition(" ")[2] or "up"
        codes = documented(f"`{verb}`") + [code for code, words in OF_EVERY_VERB.items() if words in PAGE.read_text()]
    else:
        codes = documented(f"`{command}`")
    assert codes == [code.value for code in EXIT_CODES[command]]
