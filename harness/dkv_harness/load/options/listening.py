"""Makes Locust listen on loopback by default.

Its page can kill nodes and load any host, and its master obeys whoever connects. Locust's own default for both is every
address, without a login.
"""

from argparse import Namespace
from collections.abc import Callable
from typing import Any

from dkv.protocol.addresses import is_loopback
from dkv_harness.load.patches.parts import wrap

LOOPBACK = "127.0.0.1"


def default_to_loopback(parser: Any) -> None:
    """Change the defaults of Locust's parser. They depend on other options, so they are filled in after parsing."""

    def parse(inner: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
        options, unknown = inner(*arguments, **named)
        if options.web_host is None:
            options.web_host = "" if options.web_login else LOOPBACK
        if options.master_bind_host is None:
            options.master_bind_host = _masters_host(options)
        return options, unknown

    parser.set_defaults(web_host=None, master_bind_host=None)
    wrap(parser, "parse_known_args", parse)


def _masters_host(options: Namespace) -> str:
    """Return the address at which the workers of ``--processes`` look for their master, if that is on loopback."""
    if options.master or not (options.processes and is_loopback(options.master_host)):
        return "*"
    return LOOPBACK if options.master_host == "localhost" else str(options.master_host)
