"""The options that several subcommands have."""

from __future__ import annotations

import click

from dkv_harness.cluster.ports import OFFSET_MAX

port_offset_option = click.option(
    "--port-offset", type=click.IntRange(0, OFFSET_MAX), default=0, help="As in `dkv-harness up`."
)
