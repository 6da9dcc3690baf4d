"""The subcommand ``measure``, which plots throughput and latency against a parameter, such as the number of nodes."""

from importlib.util import find_spec
from pathlib import Path

import click

from dkv.errors import exit_codes
from dkv.runtime.command_line import output_option
from dkv_harness.cli.options import Tolerance, port_offset_option, production_option, setup_option
from dkv_harness.errors import Refused, how_to_install
from dkv_harness.exits import ended, wants_json
lazy from dkv_harness.measure import commands


@click.command("measure", epilog=exit_codes("dkv-harness measure"))
@click.option(
    "--vary",
    multiple=True,
    metavar="NAME=VALUE,...",
    help="The option to vary and its values, such as nodes=3,5,7. NAME is any option below, from --nodes to "
    "--node-command. With a second --vary, the plots get one line for each of its values.",
)
@setup_option
@click.option("--nodes", metavar="N", help="The size of the cluster. [default: 3]")
@click.option("--groups", metavar="N|per-node|auto", help="The number of Raft groups that share the keys. [default: 1]")
@click.option(
    "--keys", metavar="N", help="The number of keys that are written before the load, such as 1M. [default: 10k]"
)
@click.option("--value-size", metavar="SIZE", help="The size of a value, such as 100 or 10KB. [default: 100]")
@click.option("--read-share", metavar="SHARE", help="Send only gets and sets, with this fraction of gets, such as 0.9.")
@click.option(
    "--level", metavar="LEVEL", help="Read level: linearizable, weak, none or strong. [default: linearizable]"
)
@click.option("--round-trip", metavar="TIME", help="Latency added to every round trip between two nodes, such as 1ms.")
@click.option("--flush", metavar="TIME", help="Latency added to every flush of a disk, such as 2ms.")
@click.option("--cpu", metavar="SHARE", help="Limits each node to this share of a core, such as 0.15.")
@click.option(
    "--rate",
    metavar="N",
    help="An open loop with this many requests per second. Skips the search for the maximum throughput.",
)
@click.option(
    "--users", metavar="N", help="A closed loop with this many users. Skips the search for the maximum throughput."
)
@click.option("--system", metavar="NAME", help="The store to measure, such as etcd. [default: dkv]")
@production_option
@click.option("--node-command", metavar="COMMAND", help="The command that starts a node, such as another build's.")
@click.option(
    "--no-limit",
    is_flag=True,
    help="Skip the search for the maximum throughput, and measure at Locust's --dkv-rate (default: 500 requests per "
    "second).",
)
@click.option(
    "--tolerance",
    type=Tolerance(),
    help="Exit with 1 if a configuration is slower than the first by more than this, such as 10%. Implies --no-limit.",
)
@click.option(
    "--rounds",
    type=click.IntRange(1, 99),
    default=3,
    show_default=True,
    help="How many times to measure each configuration at the same load.",
)
@click.option(
    "--out",
    type=click.Path(file_okay=False, path_type=Path),
    help="Directory for the results. [default: runs/TIME-NAME]",
)
@port_offset_option
@output_option
@click.argument("words", nargs=-1, metavar="[-- LOCUST'S OPTIONS]")
@click.pass_context
def measure(
    context: click.Context,
    /,
    vary: tuple[str, ...],
    setup_name: str | None,
    production: bool,
    no_limit: bool,
    tolerance: float | None,
    rounds: int,
    out: Path | None,
    port_offset: int,
    output: str | None,
    words: tuple[str, ...],
    **factors: str | None,
) -> None:
    """Show how throughput and latency change with a choice, such as the number of nodes.

    For each value, Locust first finds the highest throughput of a new cluster. Then it measures the latency of all
    values at half of the lowest limit, in alternating rounds. You get tables that name the cause of each result, a
    page with plots, and a CSV file.

    Options after -- go to Locust: -t is the length of a round (10s), --dkv-rate its rate, --dkv-require sets the
    requirement, --dkv-events shows each event's cost beside the undisturbed latency, and -f names your own users.

    \b
    Examples:
      dkv-harness measure --vary nodes=3,5,7 --cpu 0.15 -- --dkv-require 'p99<250ms'
      dkv-harness measure --vary rate=500,1000,2000 --vary flush=0,5ms
      dkv-harness measure --setup testbed.toml --vary nodes=3,5 -- -f locustfile.py
      dkv-harness measure --vary users=1,8,64
      dkv-harness measure --vary production=no,yes --round-trip 1ms --flush 2ms
      dkv-harness measure --vary round-trip=0,1ms,10ms -- --dkv-events 'kill leader'
      dkv-harness measure --vary nodes=3,5 --rate 1000 -- --dkv-require 'p99<50ms' --dkv-events 'roll all'
      dkv-harness measure --vary 'node-command=old/bin/dkv serve,dkv serve' --tolerance 10%
    """
    if len(vary) not in (1, 2):
        raise click.UsageError("`measure` needs one or two --vary options, such as --vary nodes=3,5,7.")
    fixed = {name.replace("_", "-"): text for name, text in factors.items() if text is not None}
    if production:
        fixed["production"] = "yes"

    def work(as_json: bool) -> int:
        if missing := [package for package in ("hdrh", "locust", "matplotlib") if find_spec(package) is None]:
            raise Refused(f"`measure` cannot run without {' and '.join(missing)}: {how_to_install('load')}")
        return commands.measure(
            vary=vary,
            fixed=fixed,
            setup_name=setup_name,
            words=words,
            rounds=rounds,
            out=out,
            port_offset=port_offset,
            as_json=as_json,
            finds_limits=not no_limit and tolerance is None,
            tolerated_share=tolerance,
        )

    ended(work, wants_json(context, output))
