"""The subcommand ``compare``, which judges kept runs."""

from __future__ import annotations

from pathlib import Path

import click

from dkv.errors import exit_codes
from dkv.runtime.command_line import output_option
from dkv_harness.cli.options import Tolerance
from dkv_harness.exits import ended, wants_json


@click.command("compare", epilog=exit_codes("dkv-harness compare"))
@click.argument("before", type=click.Path(exists=True, file_okay=False, path_type=Path), metavar="A")
@click.argument("after", type=click.Path(exists=True, file_okay=False, path_type=Path), metavar="B")
@click.option(
    "--tolerance",
    type=Tolerance(),
    help="How much worse throughput and latency may become, such as 10%. [default: 5%, but 50% for a load test's "
    "latency]",
)
@output_option
@click.pass_context
def compare(context: click.Context, /, before: Path, after: Path, tolerance: float | None, output: str | None) -> None:
    """Compare two runs of `bench`, Locust or `measure`. Tell what became faster or slower from A to B.

    Intervals are bootstrapped from the rounds. A machine's speed varies over time, so if both runs have a peer,
    the ratios to it are compared. A load test is judged by its throughput, failures, latency and limit, and also by
    each request name. Two curves are compared value by value.

    The exit code is 2 if the settings differ, if nothing could be judged, or if an event or a limit that both runs
    have could not be. It is also 2 if a result of all requests is worse by a fifth, or by --tolerance, but
    too noisy to be sure.

    \b
    Examples:
      dkv-harness compare results/before results/after
      dkv-harness compare --tolerance 10% runs/before runs/after
    """
    from dkv_harness.compare import commands  # Imported late, so that the other subcommands start quickly.
    from dkv_harness.results.changes import Thresholds

    def work(as_json: bool) -> int:
        return commands.compare(before, after, as_json=as_json, thresholds=Thresholds(tolerance))

    ended(work, wants_json(context, output))
