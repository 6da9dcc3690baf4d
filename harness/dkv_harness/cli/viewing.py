"""The read-only subcommands that show a cluster: ``status``, ``top``, ``ui`` and ``logs``."""

import random
import sys

import click

from dkv.errors import VerbExit
from dkv.notation import counted
from dkv_harness.cli.verb import adapted_cluster_in, cluster_in, verb
from dkv_harness.cluster.configuration import rundir
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.selectors import ROLES, groups_named, select, split_services
from dkv_harness.cluster.verbs import partitions
from dkv_harness.cluster.views import view as view_module
from dkv_harness.cluster.views.view import View
from dkv_harness.errors import Refused
from dkv_harness.runtime import terminal
from dkv_harness.survey.survey import serves
lazy from dkv_harness.live import screen, server

LOG_LINES = 100


@verb("status")
def status(view: View, run_dir: RunDir) -> None:
    """Show the cluster's health and its nodes. Exits with 1 if it cannot serve."""
    if run_dir.supervisor_pid() is None:
        roster = run_dir.load()
        known = f"; `up` starts its {counted(len(roster.nodes), 'node')} again" if roster else "; `up` makes one"
        raise Refused(f"no cluster is running in {run_dir.path}{known}")
    survey, broken = partitions.survey_with_faults(cluster_in(run_dir), detailed=True)
    view.survey(survey, broken)
    if not serves(survey):
        sys.exit(VerbExit.REFUSED)


@verb("top")
@click.option("--once", is_flag=True, help="Measure for two seconds, print the screen once, and exit.")
def top(view: View, run_dir: RunDir, once: bool) -> None:
    """Show the cluster live in the terminal, until q or Ctrl-C."""
    screen.top(run_dir, view, adapted_cluster_in, once=once)


@verb("ui")
@click.option("--port", type=click.IntRange(0, 65535), default=0, help="The port of the page. [default: a free one]")
@click.option(
    "--bind",
    default="127.0.0.1",
    show_default=True,
    metavar="ADDRESS",
    help="The address to listen on, such as 0.0.0.0 in a container. Whoever can reach the port can control the "
    "cluster.",
)
def ui(view: View, run_dir: RunDir, port: int, bind: str) -> None:
    """Show the cluster live in a browser, with controls, until Ctrl-C.

    The page plots the leaders, the throughput and p99 on one time axis. Its buttons run the commands that break, heal,
    add, restart and remove nodes. The cluster keeps running afterwards, also the nodes that were added.
    """
    options = [] if run_dir.path == rundir.find(None).path else ["--dir", str(run_dir.path)]
    server.ui(run_dir, view, port, options, bind, adapted_cluster_in)


@verb("logs", "leader --follow")
@click.argument("selector", default="all")
@click.option("-f", "--follow", is_flag=True, help="Print new lines until Ctrl-C.")
@click.option(
    "-n",
    "--lines",
    default=LOG_LINES,
    show_default=True,
    type=click.IntRange(0),
    help="How many of the last lines to show.",
)
def show_logs(view: View, run_dir: RunDir, selector: str, follow: bool, lines: int) -> None:
    """Print the last lines of the logs of nodes or services, also of dead ones."""
    roster = run_dir.load()
    if roster is None:
        raise Refused(f"there is no cluster in {run_dir.path}")
    names, of_nodes = split_services(selector, run_dir.logged_services)
    if {*of_nodes.split(",")} & {*ROLES} - {"all"} or groups_named(of_nodes):  # Roles need a running cluster.
        cluster = cluster_in(run_dir)
        names += [member.name for member in cluster.choose(of_nodes, lambda _: True, cluster.survey_for(of_nodes))]
    elif of_nodes or not names:
        names += select(of_nodes, roster.names, None, random.Random())

    def emit(name: str, line: str) -> bool:
        if view.as_json:
            view.line({"node": name, "line": line})
        else:
            print(line if len(names) == 1 else f"{name} {line}", flush=True)
        return not terminal.unheard()

    view_module.show(run_dir, names, lines, emit)
    if follow:
        view_module.follow(run_dir, names, emit)


VERBS = (status, top, ui, show_logs)
