"""The options that several subcommands have."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

import click

from dkv_harness.cluster.configuration.ports import OFFSET_MAX

Command = TypeVar("Command", bound=Callable[..., None])

port_offset_option = click.option(
    "--port-offset", type=click.IntRange(0, OFFSET_MAX), default=0, help="As in `dkv-harness up`."
)

_NODE_OPTIONS = (
    click.option("--tls", is_flag=True, help="Make certificates: HTTPS only, and mutual TLS between nodes."),
    click.option("--tokens", is_flag=True, help="Make a root token: nodes refuse callers without a token."),
)
"""An option for each of ``cluster.configuration.spec.SWITCHES``."""


def node_options(command: Command) -> Command:
    """Give a command that starts dkv's nodes the options of those nodes."""
    for option in reversed(_NODE_OPTIONS):
        command = option(command)
    return command
