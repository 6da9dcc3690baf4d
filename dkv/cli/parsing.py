"""Tells the options of ``dkv`` from a user's own words that begin with a dash: keys, values, and a command's flags.

Invariant: a command never prints its help and exits 0 where ``-h`` may have been one of several arguments.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

import click


class TakesData(click.Command):
    """A command that refuses ``-h`` and ``--help`` where a script may have meant them as a further argument."""

    def parse_args(self, context: click.Context, args: list[str]) -> list[str]:
        values, _, given = self.make_parser(context).parse_args([*args])
        has_help = self.get_help_option(context) in given and not context.resilient_parsing
        if has_help and self._may_be_data(values, args):
            context.fail(
                "-h or --help was given in place of an argument; nothing was done. An argument that begins with a "
                "dash must follow --, as in: dkv set -- KEY -h"
            )
        return super().parse_args(context, args)

    def _may_be_data(self, values: Mapping[str, object], args: list[str]) -> bool:
        """Whether some arguments were given, and another is missing."""
        arguments = [values.get(each.name or "") for each in self.params if isinstance(each, click.Argument)]
        are_given = [isinstance(value, str | tuple) and value != () for value in arguments]
        return any(are_given) and not all(are_given)


class TakesNegativeNumbers(TakesData):
    """A command whose arguments may be numbers such as ``-5``, which click would take for unknown options."""

    _NEGATIVE = re.compile(r"-(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?")

    def parse_args(self, context: click.Context, args: list[str]) -> list[str]:
        """Parse once without these numbers, which refuses a mistyped flag, and then let unknown options pass."""
        try:
            self.make_parser(context).parse_args(["0" if self._NEGATIVE.fullmatch(word) else word for word in args])
        except click.NoSuchOption as error:
            advice = "A key or value that begins with a dash must follow --, as in: dkv set -- KEY -x"
            raise click.UsageError(f"{error.format_message()} {advice}", context) from None
        context.ignore_unknown_options = True
        return super().parse_args(context, args)


class RunsCommand(TakesData):
    """A command whose arguments are a name and another program's command, which gets all its words or does not run.

    An option after that command's first word may be meant for either program, so it needs ``--``. That may stand
    before the first word or right after it. A later one may be the command's own, as in ``git log -- file``.
    """

    def parse_args(self, context: click.Context, args: list[str]) -> list[str]:
        start = self._start_of_command(args)
        command = args[start:]
        unclear = [word for word in command if _is_option(word)]
        if unclear and command[1] != "--" and not context.resilient_parsing:
            import shlex  # Imported late, so that commands start faster.

            ours, theirs = self._split_options(command)
            text = f"{unclear[0]!r} may be meant for dkv or for {command[0]!r}; nothing was run."
            if ours:
                text += f" The line below gives {shlex.join(ours)} to dkv; move what is the command's to its end."
            if "--" in theirs:
                text += " Keep the second -- only if the command needs it."
            advised = shlex.join([*args[:start], *ours, "--", *theirs])
            context.fail(
                f"{text} Put dkv's options before --, and the command after it:\n  {context.command_path} {advised}"
            )
        return super().parse_args(context, args)

    def _split_options(self, command: list[str]) -> tuple[list[str], list[str]]:
        """Return the words of ``command`` that can be dkv's options or their values, and the other words."""
        with_value = self._option_names(are_flags=False)
        flags = self._option_names(are_flags=True)
        ours: list[str] = []
        theirs: list[str] = []
        rest = [*command]
        while rest and rest[0] != "--":
            word = rest.pop(0)
            name, equals, _ = word.partition("=")
            if word in flags or (equals and name in with_value):
                ours.append(word)
            elif word in with_value and rest and not _is_option(rest[0]):
                ours += [word, rest.pop(0)]
            else:
                theirs.append(word)
        return ours, theirs + rest

    def _option_names(self, *, are_flags: bool) -> set[str]:
        options = [each for each in self.params if isinstance(each, click.Option)]
        return {name for option in options if option.is_flag == are_flags for name in option.opts}

    def _may_be_data(self, values: Mapping[str, object], args: list[str]) -> bool:
        """Whether ``-h`` may be the name. It is no program, so after the name it asks for help."""
        name = values.get("name")
        return isinstance(name, str) and not {"-h", "--help"}.isdisjoint(args[: args.index(name)])

    def _start_of_command(self, args: list[str]) -> int:
        """Return the place of the second argument, or the end of ``args`` if ``--`` comes first."""
        with_value = self._option_names(are_flags=False)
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
