"""The subcommands ``chaos``, which runs, replays or shrinks a test under faults, and ``doctor``."""

import math
import os
import re
import textwrap
import time
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from dkv.errors import exit_codes
from dkv.notation import quoted
from dkv.runtime.command_line import Time, output_option
from dkv_harness.checker.promises.ladder import ISOLATIONS
from dkv_harness.cli.options import node_options, port_offset_option
from dkv_harness.cluster.configuration.layout import GROUPS_MAX, PER_NODE
from dkv_harness.exits import ended, wants_json
from dkv_harness.faults.plan.workloads import WORKLOADS
lazy from dkv_harness.chaos import commands
lazy from dkv_harness.cli.examination import examine
lazy from dkv_harness.faults.catalog import KINDS

PLANNED = (
    "nodes",
    "groups",
    "replicas",
    "duration_s",
    "seed",
    "seeds",
    "budget_s",
    "faults",
    "episodes",
    "every_s",
    "lasting_s",
    "workload",
    "rate",
    "clients",
    "system",
    "settings",
)
"""The options that are stored in a run's plan. ``--replay`` and ``--shrink`` read them from that plan."""
VARIED = ("duration_s", "faults", "workload", "rate")
"""The options that ``--budget`` varies between runs unless the user gives them. Their usual defaults do not apply."""
HEADINGS = {
    "How long": "--budget --time --seed --seeds --known",
    "Cluster": "--system --nodes --groups --replicas --setting --node-command --port-offset",
    "Conditions": "--tls --tokens --production --round-trip --flush --cpu",
    "Load": "--workload --promise --rate --clients --backups --flood",
    "Faults": "--faults --episodes --every --lasting --network --fuse --writeback",
    "After a violation": "--keep-going --hold --replay --trial --shrink --reruns --shrink-time",
}
"""The section headings in the command's help, each with its options. Unlisted options go under "Other options"."""
FAMILY_HELP = {
    "kill": "Kill or stop nodes, and restart them",
    "pause": "Freeze nodes with SIGSTOP",
    "partition": "Cut links between nodes",
    "links": "Degrade links between nodes",
    "messages": "Delay, drop or duplicate one type of Raft message",
    "clients": "Disturb the links between clients and nodes",
    "resets": "Reset TCP connections",
    "slow": "Slow one node down for several seconds",
    "clock": "Make clocks jump or drift",
    "disk": "Make disk writes fail or stall",
    "power": "Kill nodes, and discard unflushed writes",
    "points": "Crash a node at a chosen point in its code",
    "corruption": "Damage a node's files",
    "members": "Change the members or the leader",
    "shards": "Move data between groups, and fail their leaders",
}
LONGEST_S = 86_400.0
RATE_MAX = 100_000.0
EVERY_S_MIN = 0.1
"""The shortest ``--every``. Injecting a fault and checking its effect takes about this long."""
LASTING_S_MIN = 0.2
"""The minimum value of ``--lasting``, the duration of a fault. Generated plans never have shorter faults."""
SEEDS_MAX = 100_000
"""The most seeds in one command. More would take weeks."""
BEGAN = "DKV_HARNESS_BEGAN_S"
"""The environment variable that holds the time at which the command started.

It preserves that time when the command re-executes itself in a new network namespace.
"""


class Number(click.FloatRange):
    """A float in a range. Unlike ``click.FloatRange``, it refuses "nan"."""

    def convert(self, value: Any, parameter: click.Parameter | None, context: click.Context | None) -> Any:
        number = super().convert(value, parameter, context)
        if math.isnan(number):
            self.fail(f"{quoted(value)} is not a number.", parameter, context)
        return number


class Age(Time):
    """A duration, or "never", which is infinite."""

    def convert(self, value: Any, parameter: click.Parameter | None, context: click.Context | None) -> Any:
        return math.inf if value == "never" else super().convert(value, parameter, context)


class ChaosCommand(click.Command):
    """The click class of ``chaos``. Its help groups the options under headings, and lists all workloads and faults."""

    def format_options(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        rows = {each.opts[0]: row for each in self.get_params(context) if (row := each.get_help_record(context))}
        sections = {heading: [*map(rows.pop, flags.split())] for heading, flags in HEADINGS.items()}
        sections["Other options"] = [*rows.values()]
        sections["Workloads"] = [(name, each.does) for name, each in WORKLOADS.items() if each.needs]
        sections["Workloads for dkv only"] = [(name, each.does) for name, each in WORKLOADS.items() if not each.needs]
        families: dict[str, list[str]] = {}
        for name, kind in KINDS.items():
            families.setdefault(kind.family, []).append(name)
        sections["Families and kinds of fault"] = [
            (family, _in_lines(FAMILY_HELP[family], names)) for family, names in families.items()
        ]
        for heading, its_rows in sections.items():
            with formatter.section(heading):
                formatter.write_dl(its_rows, col_max=22)


def _in_lines(summary: str, names: list[str]) -> str:
    """Format ``summary`` and the wrapped ``names`` as a paragraph of the command's help.

    The paragraph begins with a backspace character, which tells click not to rewrap it. click would break the names at
    their hyphens.
    """
    return f"\b\n{summary}:\n" + textwrap.fill(", ".join(names), 64, break_on_hyphens=False)


def _seeds(_: click.Context, __: click.Parameter, text: str | None) -> tuple[int, ...]:
    seeds: list[int] = []
    for part in () if text is None else text.split(","):
        found = re.fullmatch(r"(\d{1,18})(?:-(\d{1,18}))?", part.strip())
        if found is None or not (some := range(int(found[1]), int(found[2] or found[1]) + 1)):
            raise click.BadParameter(f"{quoted(part)} is neither a seed nor a rising range such as 1-200.")
        if len(seeds) + len(some) > SEEDS_MAX:
            raise click.BadParameter(f"one command runs {SEEDS_MAX} seeds at most.")
        seeds += some
    return tuple(dict.fromkeys(seeds))


def _groups(context: click.Context, parameter: click.Parameter, text: str | None) -> int | str | None:
    if text is None or text == PER_NODE:
        return text
    if not text.isdecimal() or not 1 <= int(text) <= GROUPS_MAX:
        raise click.BadParameter(f"{quoted(text)} is neither {PER_NODE} nor a number from 1 to {GROUPS_MAX}.")
    return int(text)


@click.command("chaos", cls=ChaosCommand, epilog=exit_codes("dkv-harness chaos"))
@click.option(
    "--budget",
    "budget_s",
    type=Time(0.0, LONGEST_S, min_open=True),
    help="Spend this time, such as 10m, on short runs that differ in workload, cluster, settings and faults. Up to "
    "half of the time goes to runs with --episodes. Options that you give apply to every run. Stops at the first "
    "violation that is not in --known.",
)
@click.option(
    "--nodes",
    type=click.IntRange(1, 15),
    help="The number of nodes. Default: 5, or the system's maximum if that is lower.",
)
@click.option(
    "--groups",
    metavar="N|per-node",
    callback=_groups,
    help="The number of Raft groups (shards) of dkv, or `per-node` for as many groups as nodes. With several groups, "
    "`--faults all` includes shard faults. Default: 1.",
)
@click.option(
    "--replicas",
    type=click.IntRange(1),
    help="Replicas per Raft group. Group 1 always has a replica on every node. Default: 5.",
)
@click.option(
    "--time", "duration_s", type=Time(3.0, LONGEST_S), default="60s", show_default=True, help="How long a run lasts."
)
@click.option("--seed", type=int, help="The random seed. Default: a new one, which is printed.")
@click.option("--seeds", callback=_seeds, metavar="1-200,305", help="Run once per seed, and print a summary.")
@click.option(
    "--known",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="With --seeds or --budget: a TOML file of known violations. Only violations that it does not list cause "
    "exit code 1.",
)
@click.option(
    "--every",
    "every_s",
    type=Time(EVERY_S_MIN, LONGEST_S),
    help="Inject one fault at this interval, such as 1s. Each fault waits until all nodes have recovered from the "
    "previous one. Default: random.",
)
@click.option(
    "--lasting",
    "lasting_s",
    type=Time(LASTING_S_MIN, LONGEST_S),
    help="How long each fault lasts, such as 10s. Default: random, a few seconds.",
)
@click.option(
    "--faults",
    default="all",
    show_default=True,
    help="The faults or families to inject, comma-separated; see the list below. `none` injects no faults. "
    "`everything` is `all` plus the families `clients`, `resets` and `slow`. For dkv it also adds `rough` "
    "(misbehaving clients); for other systems it adds disk, link and clock faults.",
)
@click.option(
    "--episodes",
    is_flag=True,
    help="Inject faults in the middle of elections, leadership transfers, snapshots, joins and removals. After each, "
    "check that a bare majority serves requests while the other nodes are still faulty. Changes the defaults to 3 "
    "nodes and no background load.",
)
@click.option(
    "--workload",
    type=click.Choice([*WORKLOADS]),
    metavar="NAME",
    default="register",
    show_default=True,
    help="What the clients do; see the list below.",
)
@click.option(
    "--promise",
    type=click.Choice([promise.value for promise in ISOLATIONS]),
    help="The isolation level to check in the workloads txn, bank and list-append. Default: the system's own.",
)
@click.option(
    "--rate",
    type=Number(1.0, RATE_MAX),
    default=300.0,
    show_default=True,
    help="Target throughput, in operations per second.",
)
@click.option(
    "--clients",
    type=click.IntRange(1, 200),
    help="The number of clients. Default: one for every 30 operations per second, and at least 10.",
)
@click.option(
    "--system",
    default="dkv",
    show_default=True,
    metavar="NAME",
    help="The system to test: dkv, etcd, zookeeper, nats, redis, pysyncobj, postgresql, an installed adapter, or "
    "your own adapter as package.module:Class. `maelstrom` tests a program that speaks Maelstrom's protocol; name it "
    "with --node-command.",
)
@click.option(
    "--setting",
    "settings",
    multiple=True,
    metavar="NAME=VALUE",
    help="Set a numeric option in the [raft_options] table of dkv's configuration; otherwise the seed chooses it. "
    "For another system, the setting goes to its adapter.",
)
@node_options
@click.option(
    "--backups",
    type=click.IntRange(0, 100),
    help="How many backups to take during faults; each is restored and checked at the end. Default: one for every 20 "
    "seconds, and at most 10.",
)
@click.option(
    "--flood",
    metavar="'KIND [N]'",
    help="Add a heavy client that keeps N requests in flight (default: 64), as in 'scans 128'. KIND is batches, "
    "values, scans, gets or bursts.",
)
@click.option(
    "--network",
    type=click.Choice(["auto", "kernel", "hook"]),
    default="auto",
    show_default=True,
    help="How link faults are injected: by the kernel, or by a hook in dkv's nodes. `auto` uses the kernel if this "
    "machine allows it.",
)
@click.option("--fuse", is_flag=True, help="Inject dkv's disk faults through a FUSE file system, as for other systems.")
@click.option(
    "--writeback",
    "writeback_s",
    type=Age(0.001, LONGEST_S),
    metavar="TIME|never",
    help="Let unflushed writes survive a simulated power loss once they are this old, such as 30s (as on Linux). "
    "Writes from before the workload began then survive too. Default: never, unless the adapter asks for it.",
)
@click.option("--node-command", help="The command that starts a node.")
@port_offset_option
@click.option("--out", type=click.Path(path_type=Path), help="Directory for the run (default: runs/TIME-seed).")
@click.option(
    "--replay", type=click.Path(exists=True, file_okay=False, path_type=Path), help="Replay the run in this directory."
)
@click.option(
    "--trial",
    metavar="NAME",
    help="With --replay of the workload `replies`: repeat only this trial. A violation's report has the command.",
)
@click.option(
    "--shrink",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Look for a smaller fault schedule that reproduces the failure of the run in this directory.",
)
@click.option(
    "--reruns",
    type=click.IntRange(1),
    help="With --replay: try up to this many times, and stop at the first violation (default: 1). "
    "With --shrink: how often each smaller plan is run (default: 2).",
)
@click.option(
    "--shrink-time",
    "shrink_s",
    type=Time(1.0, math.inf),
    default="10m",
    show_default=True,
    help="How long --shrink may take, with all its runs.",
)
@click.option("--keep-going", is_flag=True, help="Continue the run after a violation.")
@click.option("--hold", is_flag=True, help="After a violation, keep the nodes paused for inspection until Ctrl-C.")
@output_option
@click.pass_context
def chaos(context: click.Context, /, output: str | None, **options: Any) -> None:
    """Inject faults under load, and check the clients' history.

    The run has a real cluster of its own, and explains any violation.

    \b
    Examples:
      dkv-harness chaos --budget 10m
      dkv-harness chaos --time 20s --seed 7
      dkv-harness chaos --episodes --time 2m
      dkv-harness chaos --system etcd --nodes 3 --faults kill-follower --every 1s
      dkv-harness chaos --system postgresql --workload list-append --setting isolation=repeatable-read
      dkv-harness chaos --system maelstrom --node-command ./my-raft --nodes 3 --rate 30
      dkv-harness chaos --system my_adapter:MyStore --seeds 1-200 --known known.toml
    """
    _refuse_what_a_plan_holds(context)
    if options["seeds"] and (options["seed"] is not None or options["hold"]):
        raise click.UsageError("--seed and --hold are for one run, so they cannot be combined with --seeds.")
    if (options["lasting_s"] or 0) >= (options["every_s"] or math.inf):
        raise click.UsageError("--lasting must be shorter than --every, because --every injects one fault at a time.")
    if options["budget_s"] and (options["seeds"] or options["hold"]):
        raise click.UsageError("--budget chooses its own runs: it takes one --seed, but neither --seeds nor --hold.")
    if options["known"] and not (options["seeds"] or options["budget_s"]):
        raise click.UsageError("--known needs --seeds or --budget. For a single run, give one seed, as in --seeds 7.")
    if options["trial"] is not None and not options["replay"]:
        raise click.UsageError("--trial repeats one trial of an earlier run: give that run's directory to --replay.")
    if options["episodes"] and (options["every_s"] or options["lasting_s"]):
        raise click.UsageError(
            "--episodes ends each fault when the cluster has responded, so it cannot be combined with --every or "
            "--lasting."
        )
    varied = VARIED if options["budget_s"] else ("rate",) if options["episodes"] else ()
    options |= {name: None for name in varied if context.get_parameter_source(name) is ParameterSource.DEFAULT}

    def work(as_json: bool) -> int:
        # A budget includes the lazy import of ``commands``, which takes seconds on a busy machine.
        began_s = float(os.environ.setdefault(BEGAN, str(time.monotonic())))
        try:
            return commands.chaos(as_json=as_json, began_s=began_s, **options)
        finally:
            del os.environ[BEGAN]

    ended(work, wants_json(context, output))


def _refuse_what_a_plan_holds(context: click.Context) -> None:
    """Raise click.UsageError if ``--replay`` or ``--shrink`` is combined with an option such as ``--nodes``.

    Both commands take such options from the run's recorded plan, so a value on the command line would be ignored.
    """
    given = [name for name in ("replay", "shrink") if context.params[name] is not None]
    if len(given) > 1:
        raise click.UsageError("--replay and --shrink cannot be combined: give one of them at a time.")
    typed = [name for name in PLANNED if context.get_parameter_source(name) is ParameterSource.COMMANDLINE]
    if given and typed:
        flags = {parameter.name: parameter.opts[0] for parameter in context.command.params}
        raise click.UsageError(
            f"--{given[0]} takes {', '.join(flags[name] for name in typed)} from the run's own plan: remove that from "
            "the command line."
        )


@click.command("doctor", epilog=exit_codes("dkv-harness doctor"))
@port_offset_option
@output_option
@click.pass_context
def doctor(context: click.Context, /, output: str | None, port_offset: int) -> None:
    """Try every kind of fault on this machine.

    Each works, has a substitute, or is not available. This takes about 15 seconds.

    \b
    Example:
      dkv-harness doctor
    """

    def work(as_json: bool) -> int:
        return examine(as_json=as_json, port_offset=port_offset)

    ended(work, wants_json(context, output))
