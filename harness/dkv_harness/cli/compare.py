"""The subcommand ``compare``, which judges kept runs."""

from pathlib import Path

import click

from dkv.errors import exit_codes
from dkv.runtime.command_line import output_option
from dkv_harness.cli.options import Tolerance
from dkv_harness.exits import ended, wants_json
lazy from dkv_harness.compare import commands
lazy from dkv_harness.results.changes import Thresholds

RUN = click.Path(exists=True, file_okay=False, path_type=Path)


@click.command("compare", epilog=exit_codes("dkv-harness compare"))
@click.argument("before", type=RUN, metavar="A")
@click.argument("after", type=RUN, required=False, metavar="[B]")
@click.argument("later", type=RUN, nargs=-1, metavar="[LATER]...")
@click.option(
    "--out",
    type=click.Path(path_type=Path),
    help="Judge the runs as a history, however few they are, and write a page with their trend: to this file if its "
    "name ends with .html, and else to report.html in this directory.",
)
@click.option(
    "--tolerance",
    type=Tolerance(),
    help="How much worse throughput and latency may become, such as 10%. [default: 5%, but 50% for a load test's "
    "latency]",
)
@output_option
@click.pass_context
def compare(
    context: click.Context,
    /,
    before: Path,
    after: Path | None,
    later: tuple[Path, ...],
    out: Path | None,
    tolerance: float | None,
    output: str | None,
) -> None:
    """Tell what became faster or slower between two runs, or in the last of a series of load tests.

    Two runs, A and B, may be of `bench`, Locust or `measure`. Intervals are bootstrapped from the rounds. A machine's
    speed varies over time, so if both runs have a peer, the ratios to it are compared. A load test is judged by its
    throughput, failures, latency and limit, and also by each request name. Two curves are compared value by value.

    Three or more load tests, oldest first, are a history. The last is judged against the median of the earlier ones
    with the same settings, and must also be worse than each of the latest five. Tests that failed, were disturbed or
    were regressions do not count. To accept a new level, create an empty file named "accepted" in that test's
    directory.

    The exit code is 2 if the settings differ, if nothing could be judged, or if an event or a limit that both runs
    have could not be. It is also 2 if a result of all requests is worse by a fifth, or by --tolerance, but
    too noisy to be sure, and if other programs or the load generator disturbed the slower run.

    \b
    Examples:
      dkv-harness compare results/before results/after
      dkv-harness compare --tolerance 10% runs/before runs/after
      dkv-harness compare runs/nightly/* --out trend.html
    """
    runs = [before] if after is None else [before, after, *later]
    if len(runs) == 1 and out is None:
        raise click.UsageError("`compare` needs two or more runs, or --out to begin a history with one.")

    def work(as_json: bool) -> int:
        thresholds = Thresholds(tolerance)
        if len(runs) == 2 and out is None:
            return commands.compare(runs[0], runs[1], as_json=as_json, thresholds=thresholds)
        return commands.compare_history(runs, out=out, as_json=as_json, thresholds=thresholds)

    ended(work, wants_json(context, output))
