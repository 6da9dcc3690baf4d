"""The options of the subcommand ``scenario``. ``dkv_harness.chaos.scenarios`` does the work."""

from pathlib import Path
from typing import Any

import click

from dkv.errors import exit_codes
from dkv.runtime.command_line import output_option
from dkv_harness.cli.options import node_options, port_offset_option
from dkv_harness.cluster.configuration.layout import GROUPS_MAX
from dkv_harness.exits import ended, wants_json
lazy from dkv_harness.chaos.scenarios import commands


@click.command("scenario", epilog=exit_codes("dkv-harness scenario"))
@click.argument("name", type=click.Choice(["upgrade", "restore", "recover"]))
@click.option(
    "--from",
    "older",
    type=click.Path(exists=True, path_type=Path),
    help="The version that an upgrade begins with: a wheel, a checkout or a virtual environment.",
)
@click.option("--nodes", type=click.IntRange(3, 9), default=3, show_default=True, help="The size of the cluster.")
@click.option(
    "--groups",
    type=click.IntRange(1, GROUPS_MAX),
    help="The number of Raft groups (shards). The upgrade scenario shards the cluster only after it has upgraded the "
    "nodes. Default: 1.",
)
@click.option(
    "--replicas",
    type=click.IntRange(3, 9),
    help="Replicas per Raft group. Group 1 always has a replica on every node. Default: 5.",
)
@node_options
@click.option(
    "--node-command", help="The command that starts a node. In the upgrade scenario, it starts the new version."
)
@port_offset_option
@click.option("--out", type=click.Path(path_type=Path), help="Directory for the run (default: runs/TIME-NAME).")
@output_option
@click.pass_context
def scenario(context: click.Context, /, output: str | None, **options: Any) -> None:
    """Test an upgrade, a restore or a recovery under load. Each has a cluster of its own.

    \b
    upgrade  restart one node after the other with this version, followers first
    restore  take a backup, lose all nodes, make a new cluster of the backup
    recover  lose a majority, make a new cluster of what survives

    After a restore or a recovery the lost nodes return, and no client may be served by both clusters.

    \b
    Example:
      dkv-harness scenario restore --nodes 5
    """
    if options["name"] == "upgrade" and options["older"] is None:
        raise click.UsageError("An upgrade needs the version to begin with: --from WHEEL, or --from FOLDER.")
    if options["name"] != "upgrade" and options["older"] is not None:
        raise click.UsageError("--from can be used only with the scenario `upgrade`.")
    if options["replicas"] and (options["groups"] or 1) == 1:
        raise click.UsageError("--replicas is for a cluster with several --groups.")

    def work(as_json: bool) -> int:
        return commands.scenario(as_json=as_json, **options)

    ended(work, wants_json(context, output))
