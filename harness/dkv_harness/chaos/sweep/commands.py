"""Implements ``dkv-harness sweep``, which crashes a node at each chosen crash point and fsync, and checks the cluster.

It prints a line for each crash, then a table and the verdict.
"""

import asyncio
import json
import shlex
import shutil
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
lazy from rich import box
lazy from rich.console import Console
lazy from rich.table import Table
lazy from rich.text import Text

from dkv.notation import counted
from dkv_harness.chaos.sweep import findings
from dkv_harness.chaos.sweep.crash import SETTINGS
from dkv_harness.chaos.sweep.findings import Crash, Finding
from dkv_harness.chaos.sweep.run import Sweep
from dkv_harness.cluster.access.exchange import Unanswered, exchange
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.cluster.views.view import WIDE
from dkv_harness.errors import UsageError
from dkv_harness.exits import VERDICTS, Results
from dkv_harness.experiment.command import STYLE, run_to_end
from dkv_harness.experiment.experiment import Experiment
from dkv_harness.experiment.online_checker import SubprocessChecker
from dkv_harness.experiment.target import set_up
from dkv_harness.faults.plan.drawing import draw
from dkv_harness.history.records import Validity, Verdict
from dkv_harness.report import files as reports
from dkv_harness.runtime.masking import masked
from dkv_harness.runtime.terminal import clean
from dkv_harness.workloads.random_clients import CLIENTS, WORKLOAD

ROLES = {"leader": (findings.LEADER,), "follower": (findings.FOLLOWER,), "both": (findings.LEADER, findings.FOLLOWER)}
HOWS = {True: (findings.POWER,), False: (findings.KILL,), None: (findings.KILL, findings.POWER)}
SWEEP = "sweep.json"
"""The file in the run's directory that lists every crash and its outcome."""
ASK_S = 0.3
"""The timeout of a request to transfer leadership. The transfer only has to begin, so its reply does not matter."""


def sweep(*, as_json: bool, **options: Any) -> int:
    """Run the sweep and return the exit code. Raises HarnessError for trouble that is not dkv's fault."""
    crashes = _crashes(options)
    given: Path | None = options["out"]
    out = given or Path(tempfile.mkdtemp(prefix="dkv-sweep-"))
    on_progress = (lambda _: None) if as_json else _progress_printer(len(crashes))
    try:
        verdict, done = _execute(crashes, out, options, on_progress)
    except BaseException:
        if given is None:  # The user was never told of the temporary directory, so delete it.
            shutil.rmtree(out, ignore_errors=True)
        raise
    kept = given is not None or verdict.validity is not Validity.VALID
    results = Results()
    if kept:
        with results.writing("the report"):
            (out / SWEEP).write_bytes(msgspec.json.format(msgspec.json.encode(done), indent=1) + b"\n")
            reports.write(out)
    else:
        shutil.rmtree(out)
    guilty = _exposing_crash(verdict, done)
    again = _rerun_command(guilty, options) if guilty else None
    left_out = [] if options["only"] else findings.left_out(findings.chosen(options["points"]), crashes)
    run = str(out) if kept else None
    with results.writing("the verdict"):
        if as_json:
            fields = {"run": run, "again": again, "left_out": left_out, "crashes": msgspec.to_builtins(done)}
            print(json.dumps({"ok": verdict.validity is Validity.VALID, **fields, **msgspec.to_builtins(verdict)}))
        else:
            without = f"left out, since only followers install snapshots: {', '.join(left_out)}" if left_out else None
            _show(verdict, done, guilty, [line for line in (without, again, run) if line])
    return results.code(VERDICTS[verdict.validity])


def _crashes(options: dict[str, Any]) -> list[Crash]:
    if options["only"]:
        return [findings.named(name) for name in options["only"]]
    points = findings.chosen(options["points"])
    roles = ROLES[options["on"]]
    crashes = findings.agenda(points, options["fsyncs"], roles, HOWS[options["power"]])
    if not crashes:
        raise UsageError(
            "these options leave nothing to sweep: --fsyncs is 0, and --points selects no crash point for this role "
            "(only followers install snapshots)"
        )
    return crashes


def _execute(
    crashes: Sequence[Crash], out: Path, options: dict[str, Any], tell: Callable[[Finding], None]
) -> tuple[Verdict, list[Finding]]:
    spec = ClusterSpec.of(options)
    # This dummy plan has no faults. It only tells the final checks and the report what kind of run this is.
    plan, _ = draw(
        seed=0,
        duration_s=1.0,
        nodes=spec.count,
        kinds=(),
        workload=WORKLOAD,
        clients=CLIENTS,
        rate=1.0,
        settings=SETTINGS,
    )
    target, files = set_up(spec, (plan, []), out, again=shlex.join(["dkv-harness", *sys.argv[1:]]))
    run = Sweep(
        Experiment(target, plan, files, SubprocessChecker()), crashes, _leadership_transfer(files.cluster), tell
    )
    return run_to_end(run.run()), run.findings


def _leadership_transfer(path: Path) -> Callable[[str, str], Any]:
    """Return a function that asks a leader to transfer its leadership to a target node.

    The sweep uses a transfer to make one of these two nodes reach a crash point. That node dies during the transfer, so
    the function does not wait for the transfer to finish.
    """

    def ask(leader: str, target: str) -> None:
        roster = RunDir(path).load()
        assert roster is not None, "the system was never started"
        with suppress(Unanswered):
            exchange(roster.node(leader).rest, "POST", "/leader", {"target": target}, timeout_s=ASK_S)

    async def elect(leader: str, target: str) -> None:
        await asyncio.to_thread(ask, leader, target)

    return elect


def _exposing_crash(verdict: Verdict, done: Sequence[Finding]) -> Finding | None:
    """Return the crash that exposed the violation, or None if there is no violation."""
    wrong = [check for check in verdict.checks if check.validity is Validity.INVALID]
    stuck = [finding for finding in done if finding.validity is Validity.INVALID]
    if stuck:
        return stuck[0]
    return findings.culprit(wrong[0], done) if wrong else None


def _rerun_command(finding: Finding, options: dict[str, Any]) -> str:
    """Return the command that repeats just this crash."""
    command = ["dkv-harness", "sweep", "--only", finding.crash.name, "--nodes", str(options["nodes"])]
    if options["flush_s"]:
        command += ["--flush", f"{options['flush_s'] * 1000:g}ms"]
    if options["node_command"]:
        command += ["--node-command", masked(options["node_command"])]
    return shlex.join(command)


def _progress_printer(planned: int) -> Callable[[Finding], None]:
    def tell(finding: Finding) -> None:
        print(clean(findings.line(finding, planned)), file=sys.stderr, flush=True)

    return tell


def _show(verdict: Verdict, done: Sequence[Finding], guilty: Finding | None, last: Sequence[str]) -> None:
    console = Console(highlight=False, markup=False, emoji=False)
    if not console.is_terminal:
        console.width = WIDE
    table = Table(box=box.SIMPLE_HEAD, padding=(0, 2, 0, 0), show_edge=False)
    for column in findings.COLUMNS:
        table.add_column(column, no_wrap=True)
    for row in findings.rows(done, guilty):
        table.add_row(*map(clean, row))
    console.print(table)
    stats = verdict.statistics
    console.print(
        f"{stats['operations']} operations in {stats['elapsed_s']:.0f} s: {stats['ok']} ok, {stats['fail']} fail, "
        f"{stats['info']} unknown; {counted(stats['leaders'], 'leader')}, last term {stats['last_term']}"
    )
    console.print(Text(f"{verdict.validity.upper()}: {clean(verdict.sentence)}", style=STYLE[verdict.validity]))
    for line in last:
        console.print(f"  {clean(line)}", soft_wrap=True)
