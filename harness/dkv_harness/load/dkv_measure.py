"""A locustfile without users, which ``dkv-harness measure`` passes to Locust after all other locustfiles.

It adds dkv's flags, and three hidden flags for ``measure``. ``--dkv-describe`` reports which options the user has set,
``--dkv-unset`` resets options to their defaults, and ``--dkv-own-pace`` keeps a rate from an application's users.

``measure`` cannot parse the options itself. Only Locust's parser knows every abbreviation, configuration file and
environment variable, and the flags that a locustfile adds.
"""

import argparse
import json
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from locust import User
from locust.argument_parser import parse_locustfile_paths
from locust.env import Environment

from dkv_harness.load.pacing import choices
from dkv_harness.load.run import events, install

DESCRIBE = "--dkv-describe"


class _Unset(argparse.Action):
    """An argparse action that resets options to their defaults.

    Locust has no flag that turns off a switch which ``locust.conf`` has turned on.
    """

    def __call__(
        self, parser: Any, namespace: argparse.Namespace, names: Any, option_string: str | None = None
    ) -> None:
        for name in names.split(","):
            setattr(namespace, name, parser.get_default(name))


def _is_for_fleet(options: argparse.Namespace, locustfiles: str) -> bool:
    """Whether the test would run a ``FleetUser`` and no ``KvUser``. Locust has imported the files by now."""
    paths = parse_locustfile_paths([file.strip() for file in locustfiles.split(",")])
    modules = filter(None, (sys.modules.get(Path(path).stem) for path in paths))
    found = [each for module in modules for each in vars(module).values() if isinstance(each, type)]
    users = [user for user in found if issubclass(user, User) and not user.abstract]
    test = SimpleNamespace(user_classes=[user for user in users if user.__name__ in options.user_classes] or users)
    choices.drop_unnamed_users(
        cast(Environment, test), argparse.Namespace(**vars(options) | {"locustfile": locustfiles})
    )
    return any(map(choices.is_fleet, test.user_classes)) and not any(map(choices.is_ours, test.user_classes))


def _describe(parser: Any, words: list[str], path: Path, locustfiles: str) -> None:
    """Write to ``path``, as JSON, which options are set and from where.

    It lists the options that the arguments in ``words`` set, those that configuration files and environment variables
    set, and the arguments that the parser does not recognise.
    """
    options, unknown = parser.parse_known_args(words)

    def given(parse: Any) -> dict[str, Any]:
        without_defaults = argparse.Namespace(**dict.fromkeys(vars(options)))
        found, _ = parse(parser, words, without_defaults)
        return {name: value for name, value in vars(found).items() if value is not None}

    typed = given(argparse.ArgumentParser.parse_known_args)
    configured = {name: value for name, value in given(type(parser).parse_known_args).items() if name not in typed}
    settings = {"typed": typed, "configured": configured, "unknown": unknown}
    path.write_text(json.dumps(settings | {"is_for_fleet": _is_for_fleet(options, locustfiles)}, default=str))


def _extend(parser: Any) -> None:
    parser.add_argument("--dkv-unset", action=_Unset, help=argparse.SUPPRESS, include_in_web_ui=False)
    parser.add_argument("--dkv-own-pace", action="store_true", help=argparse.SUPPRESS, include_in_web_ui=False)
    if DESCRIBE in sys.argv:  # The user's words stand before it, and the locustfiles at the end.
        place = sys.argv.index(DESCRIBE)
        _describe(parser, sys.argv[1:place], Path(sys.argv[place + 1]), sys.argv[-1])
        sys.exit(0)


install()
events.init_command_line_parser.add_listener(_extend)
