"""Implements ``dkv-harness doctor``: tries the kinds of faults on this machine and shows which of them work.

If the machine allows network namespaces, the command restarts itself inside one and has the kernel cut the links.
"""

import json
import sys
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
import uvloop
from rich import box
from rich.cells import cell_len
from rich.console import Console
from rich.table import Table
from rich.text import Text

from dkv.errors import DoctorExit
from dkv_harness.cli.doctor import (
    NODES,
    Doctor,
    Finding,
    State,
    counted,
    examine_faketime,
    examine_fuse,
    examine_relay,
    examine_reset,
)
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.cluster.processes.process import module_command
from dkv_harness.cluster.views.view import ENDLESS, WIDE, View
from dkv_harness.experiment.target import build
from dkv_harness.faults.injectors.network_kernel import KernelNetwork, enter_namespace, is_inside, obstacle
from dkv_harness.interfaces import CLIENTS
from dkv_harness.runtime import signals
from dkv_harness.runtime.terminal import clean

_COLUMNS = (("family", "kind", "here", "by", "remark"), ("kind", "here", "remark"))
"""The table's columns: all of them, and the essential ones for a narrow terminal."""
REMARK = 30
"""The minimum width, in characters, at which the table's "remark" column is readable."""
RELAYED = {"delay": ("n1", "n2"), "delay-clients": ("n1", CLIENTS)}
"""The kinds of fault that need the testbed's packet relay, each with the link on which ``doctor`` tries it."""
_STYLE = {State.WORKS: "green", State.SUBSTITUTE: "yellow", State.NOT_AVAILABLE: "bold red"}


def examine(*, as_json: bool, port_offset: int) -> int:
    """Run the command and return its exit code. Raises HarnessError if no cluster can be started."""
    reason = obstacle() or ""
    if not reason and not is_inside():
        enter_namespace([*module_command("dkv_harness"), *sys.argv[1:]])
    kernel = None if reason else KernelNetwork()
    view = View(as_json=as_json)
    try:
        with tempfile.TemporaryDirectory(prefix="dkv-doctor-") as directory, view.progress() as say:
            target = build(ClusterSpec(nodes=NODES, port_offset=port_offset), Path(directory), kernel=kernel)
            findings = signals.run(Doctor(target, reason, say).examine(), uvloop.new_event_loop)
            relayed = [signals.run(examine_relay(kernel, reason, kind, link)) for kind, link in RELAYED.items()]
            outside = [examine_fuse(), *relayed, examine_faketime(), signals.run(examine_reset(kernel, reason))]
    finally:
        if kernel is not None:
            kernel.close()
    counts = counted(findings)
    if as_json:
        document = {"ok": not counts[State.NOT_AVAILABLE], "kinds": findings, "outside": outside}
        print(json.dumps(msgspec.to_builtins(document)))
    else:
        show(findings, counts, reason)
        for finding in outside:
            why = f": {clean(finding.why)}" if finding.why else ""
            print(f"{finding.kind} for any system, by {finding.by}: {finding.state}{why}")
    return DoctorExit.UNABLE if counts[State.NOT_AVAILABLE] else DoctorExit.ABLE


def show(findings: Sequence[Finding], counts: dict[State, int], reason: str) -> None:
    """Print a table with a row for each kind of fault, fitted to the terminal's width.

    ``reason`` says why network faults cannot be injected through the kernel. It is printed once below the table instead
    of in every row.
    """
    console = Console(highlight=False, markup=False, emoji=False)
    if not console.is_terminal:
        console.width = WIDE
    rows = [
        {
            "family": finding.family,
            "kind": finding.kind,
            "here": Text(finding.state, style=_STYLE[finding.state]),
            "by": finding.by,
            "remark": "" if finding.why == reason else clean(finding.why),
        }
        for finding in findings
    ]
    _print_fitting(console, (_table_of(rows, columns) for columns in _COLUMNS))
    console.print(", ".join(f"{count} {state}" for state, count in counts.items() if count))
    if reason:
        console.print(f"network faults through the kernel are not available: {clean(reason)}")


def _print_fitting(console: Console, tables: Iterable[Table]) -> None:
    """Print the first of these tables that fits. If none does, print the last in full and let the terminal wrap it."""
    for table in tables:
        needed = console.measure(table, options=console.options.update(max_width=ENDLESS)).minimum
        if needed <= console.width:
            break
    room, console.width = console.width, max(console.width, needed)
    console.print(table)
    console.width = room


def _table_of(rows: Sequence[Mapping[str, Any]], columns: Sequence[str]) -> Table:
    """Return a table of these columns. Each row maps a column to a string or a rich text. Only the remark may wrap."""
    table = Table(box=box.SIMPLE_HEAD, padding=(0, 2, 0, 0), show_edge=False)
    for column in columns:
        longest = max(cell_len(str(cell)) for cell in (column, *(row[column] for row in rows)))
        wraps = column == "remark"
        table.add_column(column, no_wrap=not wraps, min_width=REMARK if wraps else longest)
    for row in rows:
        table.add_row(*(row[column] for column in columns))
    return table
