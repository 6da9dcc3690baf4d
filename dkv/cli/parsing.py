"""Tells the options of ``dkv`` from a user's own words that begin with a dash: keys, values, and a command's flags.

Invariant: a command that was given arguments never exits 0 after it has only printed its help.
"""

from __future__ import annotations

import re
import shlex

import click


class TakesData(click.Command):
    """A command that refuses ``-h`` and ``--help`` beside an argument, where a script may have meant them as data."""

    def parse_args(self, context: click.Context, args: list[str]) -> list[str]:
        values, _, given = self.make_parser(context).parse_args([*args])
        arguments = [values.get(each.name or "") for each in self.params if isinstance(each, click.Argument)]
        has_argument = any(isinstance(value, str | tuple) and value != () for value in arguments)
        if has_argument and self.get_help_option(context) in given and not context.resilient_parsing:
            context.fail(
                "-h and --help take no arguments; nothing was done. An argument that begins with a dash stands "
                "after --, as in: dkv set -- KEY -h"
            )
        return super().parse_args(context, args)


class TakesNegativeNumbers(TakesData):
    """A command whose arguments may be numbers such as ``-5``, which click would take for unknown options."""

    _NEGATIVE = re.compile(r"-(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?")

    def parse_args(self, context: click.Context, args: list[str]) -> list[str]:
        """Parse once without these numbers, which refuses a mistyped flag, and then let unknown options pass."""
        try:
            self.make_parser(context).parse_args(["0" if self._NEGATIVE.fullmatch(word) else word for word in args])
        except click.NoSuchOption as error:
            advice = "A key or value that begins with a dash stands after --, as in: dkv set -- KEY -x"
            raise click.UsageError(f"{error.format_message()} {advice}", context) from None
        context.ignore_unknown_options = True
        return super().parse_args(context, args)


class RunsCommand(TakesData):
    """A command whose arguments are a name and another program's command, which gets all its words or does not run.

    An option after that command's first word may be meant for either program, so it needs ``--``.
    """

    def parse_args(self, context: click.Context, args: list[str]) -> list[str]:
        start = self._start_of_command(args)
        unclear = [word for word in args[start:] if _is_option(word)]
        if unclear and not context.resilient_parsing:
            advised = shlex.join([*args[:start], "--", *args[start:]])
            context.fail(
                f"{unclear[0]!r} may be meant for dkv or for {args[start]!r}; nothing was run. Put dkv's options "
                f"before --, and the command after it: {context.command_path} {advised}"
            )
        return super().parse_args(context, args)

    def _start_of_command(self, args: list[str]) -> int:
        """Return the place of the second argument, or the end of ``args`` if ``--`` comes first."""
        options = [each for each in self.params if isinstance(each, click.Option)]
        with_value = {name for option in options if not option.is_flag for name in option.opts}
        has_name = False
        words = enumerate(args)
        for place, word in words:
            if word == "--":
                break
            if word in with_value:
                next(words, None)
            elif not _is_option(word):
                if has_name:
                    return place
                has_name = True
        return len(args)


def _is_option(word: str) -> bool:
    return word.startswith("-") and word != "-"
