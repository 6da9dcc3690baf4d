"""Registers the secrets among a test's options with ``masking``, so that they are hidden in all output.

It covers values from flags, environment variables, configuration files and the web UI.
"""

from __future__ import annotations

from argparse import Namespace
from functools import cache
from typing import Any

from locust.argument_parser import get_parser

from dkv_harness.load.patches import parts
from dkv_harness.runtime import masking


def hide(options: Namespace) -> None:
    """Hide the values of options that have ``is_secret`` or a secret's name, and the credentials in all others."""
    for name, value in vars(options).items():
        argument = _arguments().get(name)
        names = [name, *getattr(argument, "option_strings", ()), getattr(argument, "env_var", None) or ""]
        for each in value if isinstance(value, list | tuple) else [value]:
            if _may_be_secret(each, getattr(argument, "default", None)):
                masking.hide_option(names, str(each), is_secret=getattr(argument, "is_secret", False))


def _may_be_secret(value: object, default: object) -> bool:
    """Whether an option's value could be a secret.

    A boolean or None cannot. Nor can a number that was left at its default, such as that of ``--requests-per-token``.
    """
    return not isinstance(value, bool | None) and not (isinstance(value, int | float) and value == default)


@cache
def _arguments() -> dict[str, Any]:
    """Return the arguments of Locust's parser, with those that the locustfile has added, by their options' names."""
    return {action.dest: action for action in parts.arguments_of(get_parser())}
