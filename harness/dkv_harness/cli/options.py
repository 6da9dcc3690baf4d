"""The options that several subcommands have."""

import math
from collections.abc import Callable
from typing import Any

import click

from dkv.notation import quoted
from dkv_harness.cluster.configuration.conditions import parse_cpu, parse_delay
from dkv_harness.cluster.configuration.ports import OFFSET_MAX

port_offset_option = click.option(
    "--port-offset",
    type=click.IntRange(0, OFFSET_MAX),
    default=0,
    help="A number to add to all ports of the cluster, as in `dkv-harness up`.",
)

setup_option = click.option(
    "--setup",
    "setup_name",
    metavar="FILE",
    help="A TOML file with the cluster's options, data to import, and your own services to start. A flag overrides "
    "its key. The file runs commands.",
)


class Delay(click.types.FloatParamType):
    """The click type of a simulated network round-trip time or disk flush time. The value is in seconds."""

    name = "time"

    def convert(self, value: Any, parameter: click.Parameter | None, context: click.Context | None) -> float:
        try:
            return parse_delay(str(value))
        except ValueError as error:
            self.fail(f"{quoted(value)}: {error}", parameter, context)


class CpuLimit(click.types.FloatParamType):
    """The click type of a node's CPU limit, as a fraction of one core."""

    name = "share"

    def convert(self, value: Any, parameter: click.Parameter | None, context: click.Context | None) -> float:
        try:
            return parse_cpu(str(value))
        except ValueError as error:
            self.fail(f"{quoted(value)}: {error}", parameter, context)


class Tolerance(click.types.FloatParamType):
    """The click type of the fraction by which a benchmark result may get worse, written as ``10%`` or ``0.1``."""

    name = "share"

    def convert(self, value: Any, parameter: click.Parameter | None, context: click.Context | None) -> float:
        text = str(value).strip()
        try:
            share = float(text[:-1]) / 100 if text.endswith("%") else float(text)
        except ValueError:
            share = math.nan
        if not 0 <= share < 1:
            self.fail(f"{quoted(value)}: expected a share below 100%, such as 10% or 0.1", parameter, context)
        return share


production_option = click.option(
    "--production",
    is_flag=True,
    help="Use the settings of the manual's Kubernetes example: TLS, tokens, a cluster secret, encrypted gossip, "
    "followers that forward requests to the leader, and the memory quota for a 1 GiB node.",
)
round_trip_option = click.option(
    "--round-trip",
    "round_trip_s",
    type=Delay(),
    help="Latency added to every round trip between two nodes, such as 1ms.",
)
flush_option = click.option(
    "--flush", "flush_s", type=Delay(), help="Latency added to every flush of a disk, such as 2ms."
)
cpu_option = click.option("--cpu", type=CpuLimit(), help="Limit each node to this share of a core, such as 0.15.")

_NODE_OPTIONS = (
    click.option(
        "--tls", is_flag=True, help="Generate certificates, serve only HTTPS, and use mutual TLS between nodes."
    ),
    click.option(
        "--tokens", is_flag=True, help="Generate a root token, and make the nodes refuse requests without a token."
    ),
    production_option,
    round_trip_option,
    flush_option,
    cpu_option,
)
"""The click options that configure dkv's nodes: one for each entry of ``cluster.configuration.spec.SWITCHES``."""


def node_options[Command: Callable[..., None]](command: Command) -> Command:
    """A decorator that adds the options that configure dkv's nodes, such as ``--tls``, to a click command."""
    for option in reversed(_NODE_OPTIONS):
        command = option(command)
    return command
