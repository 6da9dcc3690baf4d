"""The subcommands ``bench``, which measures dkv and other stores, and ``loadtests``."""

import json
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from dkv.errors import exit_codes
from dkv.runtime import linux
from dkv.runtime.command_line import Time, output_option
from dkv_harness.cli.options import Tolerance, flush_option, port_offset_option, round_trip_option
from dkv_harness.errors import Refused, how_to_install
from dkv_harness.exits import ended, wants_json
lazy from dkv_harness.bench import commands

MATRICES = ("quick", "ycsb", "full", "builds", "shards", "events", "none")
LOADTESTS = Path(__file__).parent.parent / "load" / "dkv_users.py"
HELP_SECTIONS = {
    "Values of --matrix": {
        "quick": "the main operations; about 20 minutes",
        "ycsb": "the YCSB workloads A to F",
        "full": "the largest matrix; about two hours",
        "builds": "this dkv against each --build; about 3 minutes. Each round loads new clusters in alternating slices "
        "of 0.2 s, for --seconds (2) each. With --tolerance and without --rounds, noise adds rounds for up to "
        "5 minutes",
        "shards": "several Raft groups against one, in samples of 3 s; about 12 minutes. --build adds another version "
        "with one group",
        "events": "the impact of each of --events, under 300 sets and 300 gets per second. Each event is measured for "
        "--seconds (8), in --rounds (3)",
        "none": "only --figures",
    },
    "Values of --figures": {
        "overview": "one client, 64 clients, and reads under write load",
        "failover": "from kill -9 of the leader to the next acknowledged write",
        "first-write": "startup of 3 and 5 nodes",
        "costs": "CPU time, disk and network per set",
        "keys": "memory, disk and restart with 1e5 and 1e6 keys",
        "install": "a snapshot installed under load",
        "openloop": "latency by offered load",
        "growth-nodes": "write throughput with 3, 5 and 7 nodes",
        "growth-keys": "write throughput with 1e3, 1e5 and 1e6 keys",
        "watches": "latency from a set to its event",
        "pipelining": "one connection against 64",
        "clients": "1 and 8 clients and one AsyncClient, against each --build",
        "import": "dkv import, against each --build",
        "calm": "elections in ten minutes of full load",
    },
    "Words of --only": {
        "names": 'A case is named like "set@leader 64c 16B 3n 1000keys": operation@target, concurrent requests, value '
        "size, nodes, keys. All words must match, and may contain * and ?",
        "operations": "set, get-linearizable, get-none, batch-100, scan-100, txn-2, mixed-95, mixed-50, ycsb-[a-f]",
        "targets": "leader, follower, spread",
    },
    "Words of --only with --matrix shards": {
        "costs": "sets and batches",
        "placement": "idle cost, balance, and a node that joins",
        "moves": "64 slots move under load",
        "hot": "skewed keys before and after balancing",
        "per-node": "a set and a batch with a group for each node",
        "growth": "3, 6 and 9 nodes with equal shares of a core",
    },
}


class BenchCommand(click.Command):
    """A click command whose help ends with a section that explains the values of its options."""

    def format_options(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        super().format_options(context, formatter)
        for heading, rows in HELP_SECTIONS.items():
            with formatter.section(heading):
                formatter.write_dl(list(rows.items()))


@click.command("bench", cls=BenchCommand, epilog=exit_codes("dkv-harness bench"))
@click.option(
    "--against",
    default="etcd",
    show_default=True,
    help="Systems to compare with, comma-separated: etcd (both etcd-grpc and etcd-json), nats, zookeeper, redis, "
    "pysyncobj, the name of an installed adapter, or package.module:Class. Use `none` to measure only dkv.",
)
@click.option(
    "--build",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    multiple=True,
    metavar="FOLDER",
    help="Another build of dkv to compare with: a checkout, an unpacked wheel, a virtual environment. May be repeated.",
)
@click.option(
    "--tolerance",
    type=Tolerance(),
    help="Exit with 1 if this dkv is slower than a --build by more than this, such as 10%. With this option, "
    "--matrix defaults to `builds`.",
)
@click.option("--matrix", type=click.Choice(MATRICES), default="quick", show_default=True, help="What is measured.")
@click.option(
    "--rounds", type=click.IntRange(1, 1000), default=5, show_default=True, help="Samples per benchmark case."
)
@click.option("--seconds", type=Time(1, 3600), default="4s", show_default=True, help="Length of one sample.")
@click.option(
    "--only",
    multiple=True,
    metavar="WORDS",
    help="Run only the cases that match these words; see below. May be repeated.",
)
@click.option(
    "--events",
    default="all",
    show_default=True,
    metavar="LIST",
    help="The faults and cluster changes that --matrix events measures: commands such as 'kill leader; start all', a "
    "predefined list (churn, slow, all, busy), or @FILE.",
)
@click.option(
    "--clients",
    default="common,AsyncClient",
    show_default=True,
    help="The clients that send load to dkv in --matrix events, comma-separated: `common` (the one used for other "
    "systems too), `AsyncClient` or `Client` (dkv's Python clients). `none` leaves dkv out.",
)
@click.option(
    "--figures",
    default="none",
    show_default=True,
    help="Extra measurements from the list below, comma-separated, or `all`.",
)
@click.option(
    "--repetitions",
    type=click.IntRange(1),
    help="How many times to take each measurement of --figures (default: depends on the measurement).",
)
@click.option(
    "--out", type=click.Path(path_type=Path), help="The run's directory (default: results/TIME-bench-MATRIX)."
)
@click.option(
    "--into",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    metavar="RUN",
    help="Continue the run in this directory: take only the measurements that it lacks. Replaces --out.",
)
@click.option("--seed", type=int, help="The random seed (default: a new one, which is saved in the run's manifest).")
@click.option("--etcd", metavar="PATH", help="The etcd to measure (default: the one on PATH).")
@click.option("--node-command", help="The command that starts a node of dkv.")
@click.option(
    "--tls",
    is_flag=True,
    help="Use TLS for clients, and mutual TLS between nodes. Works with dkv, --build and etcd-grpc, which becomes the "
    "default of --against; with the matrices quick, ycsb and full; and with --figures overview.",
)
@round_trip_option
@flush_option
@port_offset_option
@output_option
@click.pass_context
def bench(context: click.Context, /, output: str | None, **options: Any) -> None:
    """Measure dkv and other stores side by side. They get the same operations, in turn, on this machine.

    One system at a time is loaded while the others are paused, so noise affects all alike. Compare the ratios within a
    run, rather than the absolute results of two runs.

    \b
    Examples:
      dkv-harness bench
      dkv-harness bench --round-trip 1ms --flush 2ms
      dkv-harness bench --tls --matrix none --figures overview
      dkv-harness bench --matrix events --events slow --against etcd,nats,zookeeper
      dkv-harness bench --matrix shards --only moves --only hot
      dkv-harness bench --against etcd,nats,zookeeper --matrix full --out results/evening
      dkv-harness bench --only "set 64c" --only "get* 64c" --rounds 9
      dkv-harness bench --matrix none --figures failover,first-write --against etcd,zookeeper
      dkv-harness bench --build ../dkv-main --tolerance 10%
      dkv-harness bench --into results/evening --matrix none --figures growth-keys --against none

    An interrupted run keeps its partial results. --into completes or extends a run of the same machine and commit.
    """

    def work(as_json: bool) -> int:
        if not linux.has_timers():
            raise Refused(
                "bench needs Linux's timers and counters. On other systems, run a load test with Locust: see "
                "`dkv-harness loadtests`"
            )
        given = [name for name in options if context.get_parameter_source(name) is not ParameterSource.DEFAULT]
        return commands.bench(given, as_json=as_json, **options)

    ended(work, wants_json(context, output))


@click.command("loadtests", epilog=exit_codes("dkv-harness loadtests"))
@output_option
@click.pass_context
def loadtests(context: click.Context, /, output: str | None) -> None:
    """Print the locustfile's path; its help lists the --dkv- flags.

    It loads the nodes of --host, else the cluster that `up` started, else the nodes of DKV_NODES, else at a terminal
    a temporary cluster. Give these flags to `locust`:

    \b
    The load:
      --dkv-rate N          requests per second, or a ramp: 30s:1000,1m:1000
      --dkv-ramp STAGES     users over time, in place of -u: 30s:100,10s:0
      --dkv-think-time T    a user's pause, without a rate (20ms)
      --dkv-workload W      a workload of YCSB, a to f, in place of the tasks
      --dkv-read-share S    only gets and sets, with this share of gets: 0.9
      --dkv-keys N          the number of keys (10000)
      --dkv-zipf S          the skew of the keys; 0 is uniform (0.99)
      --dkv-value-size N    the bytes of a value, or 1KB (100; with YCSB 1000)
      --dkv-level L         read level: linearizable, weak, none or strong
      --dkv-client C        Client or AsyncClient, which retry, or raw
      --dkv-reads HOW       where gets go: auto, or spread over all nodes
      --dkv-generator G     users turns the light generator of plain tests off
      --dkv-timeout T       how long a user waits for an answer (5s)

    \b
    The test:
      --dkv-events LIST     break the cluster: 'kill leader; start all', churn
      --dkv-event-time T    how long each event is measured (4s)
      --dkv-repeat N        run the events N times, for their distribution
      --dkv-requests N      end the test after N requests
      --dkv-require TERMS   fail unless these hold: 'p99<20ms,stall<1s'
      --dkv-find-limit      find the highest throughput within --dkv-require
      --dkv-step-time T     how long the search stays at each rate (5s)
      --dkv-out DIR         keep all results and plots, also for `compare`

    \b
    The cluster:
      --dkv-run-dir DIR     the directory of `up` ($DKV_RUN_DIR, else .dkv)
      --dkv-nodes N         start N temporary nodes, if none run
      --dkv-setup FILE      start temporary nodes and your services from FILE
      --dkv-system NAME     load another store, such as etcd

    \b
    Examples:
      locust -f "$(dkv-harness loadtests)" --headless -u 50 -r 25 -t 20s
      locust -f "$(dkv-harness loadtests)" WriteHeavyUser --headless -u 10 -r 10 -t 5s --dkv-value-size 1000
    """

    def print_path(as_json: bool) -> int:
        if missing := [package for package in ("hdrh", "locust") if find_spec(package) is None]:
            raise Refused(f"the load test cannot run without {' and '.join(missing)}: {how_to_install('load')}")
        print(json.dumps({"path": str(LOADTESTS)}) if as_json else LOADTESTS)
        return 0

    ended(print_path, wants_json(context, output))
