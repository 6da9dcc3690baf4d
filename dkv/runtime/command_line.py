"""What the command lines of ``dkv`` and ``dkv-harness`` share: options for a time, and the list of commands."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Any

import click

from dkv.notation import quoted, seconds_in


class Time(click.types.FloatParamType):
    """A time within a range, written with a unit or as a number of seconds. Its value is in seconds."""

    name = "time"

    def __init__(self, least_s: float, most_s: float, *, min_open: bool = False) -> None:
        self._least_s, self._most_s, self._min_open = least_s, most_s, min_open

    def convert(self, value: Any, parameter: click.Parameter | None, context: click.Context | None) -> float:
        seconds = seconds_in(str(value))
        if not self._least_s <= seconds <= self._most_s or (self._min_open and seconds == self._least_s):
            least = f"{'above' if self._min_open else 'from'} {self._least_s:g}"
            most = f", at most {self._most_s:,.0f}" if self._most_s < math.inf else ""
            units = "nor such a time with a unit: ms, s, m or h"
            self.fail(f"{quoted(value)} is not a number of seconds {least}{most}, {units}.", parameter, context)
        return seconds


class CommandsByTask(click.Group):
    """A group whose help lists its commands by task, each with the whole first sentence of its own help.

    ``tasks`` maps a heading to the names of its commands, divided by blanks, the commonest first. A command's second
    name is left out there. Without ``tasks``, the commands are listed in the order in which they were added.
    """

    def __init__(self, *arguments: Any, tasks: Mapping[str, str] | None = None, **more: Any) -> None:
        super().__init__(*arguments, **more)
        self._tasks = tasks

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
