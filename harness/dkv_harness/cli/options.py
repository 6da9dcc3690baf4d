"""The options that several subcommands have."""

from __future__ import annotations

import click

from dkv_harness.cluster.ports import OFFSET_MAX

output_option = click.option(
    "-o", "--output", type=click.Choice(["table", "json"]), help="Text for people, or JSON for programs."
)
port_offset_option = click.option(
    "--port-offset", type=click.IntRange(0, OFFSET_MAX), default=0, help="As in `dkv-harness up`."
)
