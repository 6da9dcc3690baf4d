"""The options of the subcommand ``sweep``. ``dkv_harness.chaos.sweep`` does the work."""

from pathlib import Path
from typing import Any

import click

from dkv.errors import exit_codes
from dkv.runtime.command_line import output_option
from dkv_harness.cli.options import flush_option, port_offset_option
from dkv_harness.exits import ended, wants_json
lazy from dkv_harness.chaos.sweep import commands


@click.command("sweep", epilog=exit_codes("dkv-harness sweep"))
@click.option("--nodes", type=click.IntRange(3, 9), default=3, show_default=True, help="The size of the cluster.")
@click.option(
    "--fsyncs",
    type=click.IntRange(0, 1000),
    default=50,
    show_default=True,
    help="How many fsyncs to crash at: one crash at a node's 1st fsync, one at its 2nd, and so on.",
)
@click.option("--points", default="all", show_default=True, help="Crash points: comma-separated names, all, or none.")
@click.option(
    "--on",
    type=click.Choice(["leader", "follower", "both"]),
    default="both",
    show_default=True,
    help="Which node crashes.",
)
@click.option(
    "--power/--no-power",
    default=None,
    help="Whether each crash simulates a power loss, which discards unflushed writes. [default: test each crash "
    "point both ways, and alternate between the two for fsyncs]",
)
@click.option(
    "--only", multiple=True, metavar="CRASH", help="Run only the crash with this name, such as fsync@7/leader/power."
)
@click.option("--node-command", help="The command that starts a node.")
@flush_option
@port_offset_option
@click.option(
    "--out",
    type=click.Path(path_type=Path),
    help="Directory for the run (default: a temporary one, deleted if the verdict is valid).",
)
@output_option
@click.pass_context
def sweep(context: click.Context, /, output: str | None, **options: Any) -> None:
    """Crash a node at every crash point and fsync, and look for losses.

    After each crash, the restarted node is the only connected one that had the last acknowledged writes. The verdict
    is unknown if a crash point was not reached. Nodes commit in a thread unless their disk is very fast, so sweep
    with --flush 2ms too.

    \b
    Example:
      dkv-harness sweep --on leader --fsyncs 10
    """

    def work(as_json: bool) -> int:
        return commands.sweep(as_json=as_json, **options)

    ended(work, wants_json(context, output))
