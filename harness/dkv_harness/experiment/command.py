"""Runs an experiment and shows its verdict. Shared by the commands ``chaos``, ``sweep`` and ``scenario``."""

import asyncio
import json
from collections.abc import Coroutine, Sequence
from pathlib import Path
from typing import Any

import msgspec
import uvloop
lazy from rich import box
lazy from rich.console import Console
lazy from rich.table import Table
lazy from rich.text import Text

from dkv.notation import counted
from dkv_harness.cluster.views.view import WIDE
from dkv_harness.exits import VERDICTS, Results
from dkv_harness.history.records import Validity, Verdict
from dkv_harness.report import files as reports
from dkv_harness.runtime import signals
from dkv_harness.runtime.terminal import clean

STYLE = {Validity.VALID: "bold green", Validity.INVALID: "bold red", Validity.UNKNOWN: "bold yellow"}


def run_to_end[T](work: Coroutine[Any, Any, T]) -> T:
    """Run ``work`` on a new event loop. A failure is raised without the exception groups that wrap it."""

    async def main() -> T:
        asyncio.get_running_loop().set_exception_handler(_unhandled)
        return await work

    try:
        return signals.run(main(), uvloop.new_event_loop)
    except BaseExceptionGroup as group:
        raise _cause(group) from group
    finally:
        work.close()  # If a signal came early, the coroutine was never started and would cause a warning.


def _unhandled(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Handle an exception that reached the event loop.

    The tracebacks caused by a node that dies during a TLS connection are dropped. The client still gets its error.
    """
    message = context.get("message")
    error = context.get("exception")
    is_closed = message == "Fatal error on SSL protocol" and "the handler is closed" in str(error)
    is_reset = message == "Future exception was never retrieved" and isinstance(error, ConnectionError)
    if not (is_closed or is_reset):
        loop.default_exception_handler(context)


def _cause(group: BaseExceptionGroup[BaseException]) -> BaseException:
    """Return the first exception inside the group. Each level of task groups wraps it once."""
    inner = group.exceptions[0]
    return _cause(inner) if isinstance(inner, BaseExceptionGroup) else inner


def present(out: Path, verdict: Verdict, commands: Sequence[str], as_json: bool, tries: int | None = None) -> int:
    """Write the reports, print the verdict and the suggested next ``commands``, and return the exit code.

    ``tries`` is how often a replay with ``--reruns`` ran its plan.
    """
    report: Path | None = None
    results = Results()
    with results.writing("the report"):
        report = reports.write(out)
    with results.writing("the verdict"):
        if as_json:
            print(json.dumps(document(out, verdict, report, tries)))
        else:
            summary(out, verdict, report, commands, tries)
    return results.code(VERDICTS[verdict.validity])


def summary(
    path: Path, verdict: Verdict, report: Path | None, commands: Sequence[str], tries: int | None = None
) -> None:
    """Print the checks, the statistics, the verdict and the commands to type next."""
    console = Console(highlight=False, markup=False, emoji=False)
    if not console.is_terminal:
        console.width = WIDE
    table = Table(box=box.SIMPLE_HEAD, padding=(0, 2, 0, 0), show_edge=False)
    table.add_column("check", no_wrap=True)
    table.add_column("verdict", no_wrap=True)
    table.add_column("why")
    for check in verdict.checks:
        if not check.why_not_run:
            table.add_row(check.name, Text(check.validity, style=STYLE[check.validity]), clean(check.sentence))
    for assumption in verdict.assumptions:
        word = Text("held", style="green") if assumption.held else Text("did not hold", style="bold yellow")
        table.add_row(f"assumption: {assumption.name}", word, clean(assumption.sentence))
    console.print(table)
    console.print(figures(verdict.statistics))
    if tries is not None:
        found = "a violation in the last" if verdict.validity is Validity.INVALID else "no violation"
        console.print(f"{counted(tries, 'replay')}, {found}")
    if verdict.validity is not Validity.VALID:
        console.print(Text("FAILED", style=STYLE[verdict.validity]))
    console.print(Text(f"{verdict.validity.upper()}: {clean(verdict.sentence)}", style=STYLE[verdict.validity]))
    for command in commands:
        console.print(f"  {clean(command)}")
    console.print(f"  {clean(str(report or path))}")
    if verdict.validity is Validity.VALID and report is not None:  # Without its report, the command fails.
        console.print(Text("PASSED", style=STYLE[verdict.validity]))


def figures(statistics: dict[str, Any]) -> str:
    """Format the statistics as two lines: operations and latencies, then leaders and faults."""
    latency = " · ".join(
        f"{f} p50 {numbers['p50']:g} ms p99 {numbers['p99']:g} ms" for f, numbers in statistics["latency_ms"].items()
    )
    faults = ", ".join(f"{count} {kind}" for kind, count in statistics["faults"].items())
    return (
        f"{statistics['operations']} operations in {statistics['elapsed_s']:g} s:"
        f" {statistics['ok']} ok, {statistics['fail']} fail,"
        f" {statistics['info']} unknown; {latency}\n"
        f"{counted(statistics['leaders'], 'leader')} seen, last term {statistics['last_term']}; "
        f"faults: {faults or 'none'}"
    )


def document(path: Path, verdict: Verdict, report: Path | None, tries: int | None = None) -> dict[str, Any]:
    """Return the verdict as the object that ``-o json`` prints."""
    fields: dict[str, Any] = msgspec.to_builtins(verdict)
    if tries is not None:
        fields["tries"] = tries
    return {"ok": verdict.validity is Validity.VALID, "run": str(path), "report": report and str(report), **fields}
