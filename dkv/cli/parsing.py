"""Tells the options of ``dkv`` from arguments that merely begin with a dash.

Such arguments can be keys, values, or the flags of another program.

Invariant: if ``-h`` may have been meant as data, as in ``dkv set key -h``, the command fails. Printing the help and
exiting with 0 would make a script believe that the command has succeeded.
"""

import re
from collections.abc import Mapping
lazy import shlex

import click
from click.core import ParameterSource


class TakesData(click.Command):
    """A command that rejects ``-h`` and ``--help`` as an error where a script may have meant them as a key or value."""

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
        """Whether ``-h`` may have been meant as a key or a value, as in ``dkv set key -h``.

        That is assumed if some positional arguments were given, but not all.
        """
        arguments = [values.get(each.name or "") for each in self.params if isinstance(each, click.Argument)]
        are_given = [isinstance(value, str | tuple) and value != () for value in arguments]
        return any(are_given) and not all(are_given)


class RemembersOptions(TakesData):
    """A command that can repeat the user's options in a command that it suggests."""

    _TYPED = "dkv.typed_options"

    def parse_args(self, context: click.Context, args: list[str]) -> list[str]:
        context.meta[self._TYPED], _, _ = self.make_parser(context).parse_args([*args])
        return super().parse_args(context, args)

    @classmethod
    def given_options(cls) -> list[str]:
        """Return the running command's options as arguments, including those that came from the environment.

        They have the text that the user gave. So ``--token-file`` has its path, whereas its parsed value is the token.
        """
        context = click.get_current_context()
        arguments = []
        for option in context.command.params:
            if not isinstance(option, click.Option):
                continue
            name = max(option.opts, key=len)
            source = context.get_parameter_source(str(option.name))
            if source is ParameterSource.ENVIRONMENT:
                arguments += [name, str(option.resolve_envvar_value(context))]
            elif source is ParameterSource.COMMANDLINE:
                arguments += [name] if option.is_flag else [name, context.meta[cls._TYPED][option.name]]
        return arguments


class TakesNegativeNumbers(TakesData):
    """A command whose arguments may be numbers such as ``-5``, which click would take for unknown options."""

    _NEGATIVE = re.compile(r"-(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?")

    def parse_args(self, context: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments twice, so that negative numbers are accepted and mistyped flags are still rejected.

        The first pass replaces negative numbers by 0, and fails on any unknown option. The second pass keeps the
        numbers, and lets unknown options through as arguments.
        """
        try:
            self.make_parser(context).parse_args(["0" if self._NEGATIVE.fullmatch(word) else word for word in args])
        except click.NoSuchOption as error:
            advice = "A key or value that begins with a dash must follow --, as in: dkv set -- KEY -x"
            raise click.UsageError(f"{error.format_message()} {advice}", context) from None
        context.ignore_unknown_options = True
        return super().parse_args(context, args)


class RunsCommand(TakesData):
    """A command that takes a name followed by another program's command line, as ``dkv lock`` does.

    An option after the program's name is ambiguous, since it could be meant for dkv or for the program. So such an
    option is an error unless ``--`` comes before the program's name. A later ``--`` is an error too, because it may
    belong to the program, as in ``rm -- *``. So the program is never run with some of its arguments missing.
    """

    def parse_args(self, context: click.Context, args: list[str]) -> list[str]:
        start = self._start_of_command(args)
        command = args[start:]
        unclear = [word for word in command if _is_option(word)]
        if unclear and not context.resilient_parsing:
            if command[1] == "--":
                head = f"{context.command_path} {shlex.join([*args[:start], '--', command[0]])}"
                context.fail(
                    f"The -- after {command[0]!r} may be meant for dkv or for the command; nothing was run.\n"
                    f"If the command needs it:\n  {head} {shlex.join(command[1:])}\n"
                    f"If it only ends dkv's options:\n  {head} {shlex.join(command[2:])}"
                )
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
        """Split ``command`` into the arguments that could be dkv's options or their values, and all other arguments."""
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
        """Whether ``-h`` comes before the first positional argument, and so may have been meant as the lock's name.

        After that argument, ``-h`` can only be a request for help, since no program is called ``-h``.
        """
        name = values.get("name")
        return isinstance(name, str) and not {"-h", "--help"}.isdisjoint(args[: args.index(name)])

    def _start_of_command(self, args: list[str]) -> int:
        """Return the index in ``args`` at which the other program's command line begins.

        That is the second positional argument. If ``--`` comes before it, the result is ``len(args)``.
        """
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
