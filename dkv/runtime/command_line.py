"""Shared parts of the ``dkv`` and ``dkv-harness`` command lines: duration and output options, and the help."""

import math
import re
from collections.abc import Mapping
from typing import Any
lazy import difflib

import click

from dkv.notation import TIMES, quoted, seconds_in

HELP_OPTIONS = {"help_option_names": ["-h", "--help"]}
"""The ``context_settings`` of a program, which its commands inherit."""

output_option = click.option(
    "-o",
    "--output",
    type=click.Choice(["text", "table", "json"]),
    metavar="text|json",
    callback=lambda context, parameter, name: "text" if name == "table" else name,
    help="Text for people (the default, also called table), or JSON for programs.",
)
"""The ``--output`` option. Its value is "text", "json", or None if the option was not given."""


class Time(click.types.FloatParamType):
    """A command-line duration within a range, written with a unit or as a number of seconds. Parsed to seconds."""

    name = "time"

    def __init__(self, least_s: float, most_s: float, *, min_open: bool = False) -> None:
        self._least_s = least_s
        self._most_s = most_s
        self._min_open = min_open

    def convert(self, value: Any, parameter: click.Parameter | None, context: click.Context | None) -> float:
        seconds = seconds_in(str(value))
        if not self._least_s <= seconds <= self._most_s or (self._min_open and seconds == self._least_s):
            least = f"{'above' if self._min_open else 'from'} {self._least_s:g}"
            most = f", at most {self._most_s:,.0f}" if self._most_s < math.inf else ""
            forms = f"A time is written as {TIMES}."
            self.fail(f"{quoted(value)} is not a number of seconds {least}{most}. {forms}", parameter, context)
        return seconds


class CommandsByTask(click.Group):
    """A command group whose help lists the commands under headings, each with the first sentence of its own help in
    full.

    ``tasks`` maps each heading to a string of command names, separated by spaces, with the most common command first.
    Do not list aliases in ``tasks``. Without ``tasks``, the commands are listed in the order in which they were added.
    """

    def __init__(self, *arguments: Any, tasks: Mapping[str, str] | None = None, **more: Any) -> None:
        super().__init__(*arguments, **more)
        self._tasks = tasks

    def resolve_command(
        self, context: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Suggest the nearest commands for a typo. click's own suggestions miss commands that load lazily."""
        name = args[0]
        if not (context.resilient_parsing or name.startswith("-") or self.get_command(context, name)):
            close = " or ".join(map(repr, difflib.get_close_matches(name, self.list_commands(context))))
            context.fail(f"No such command {quoted(name)}." + (f" Did you mean {close}?" if close else ""))
        return super().resolve_command(context, args)

    def format_commands(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        tasks = self._tasks or {"Commands": " ".join(self.commands)}
        width = max(len(name) for names in tasks.values() for name in names.split())
        for heading, names in tasks.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), self._summary(context, name)) for name in names.split()])

    def _summary(self, context: click.Context, name: str) -> str:
        command = self.get_command(context, name)
        assert command is not None, f"the help lists {name}, which is no command"
        return re.split(r"(?<=\.) ", " ".join((command.help or "").split()))[0]
