"""Registers the secrets among a test's options with ``masking``, so that they are hidden in all output.

It covers values from flags, environment variables, configuration files and the web UI.
"""

from argparse import Namespace
from functools import cache
from typing import Any

from locust.argument_parser import get_parser

from dkv_harness.load.patches import parts
from dkv_harness.runtime import masking


def hide(options: Namespace) -> None:
    """Register the secrets among ``options``, so that they are masked in all output.

    The whole value is masked if its option has ``is_secret`` or a name that suggests a secret. In other values, only
    embedded credentials are masked.
    """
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
    """Map each option name to its argparse action in Locust's parser, including the options that the
    locustfile added.
    """
    return {action.dest: action for action in parts.arguments_of(get_parser())}
