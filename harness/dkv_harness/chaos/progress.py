"""Shows a run's progress: as a few lines that update in place on a terminal, and as an occasional line elsewhere."""

import logging
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

lazy from rich.console import Console
lazy from rich.live import Live
lazy from rich.table import Table
lazy from rich.text import Text

from dkv.notation import counted
from dkv_harness.chaos.run import Progress
from dkv_harness.experiment.command import STYLE
from dkv_harness.faults.catalog import KINDS
from dkv_harness.faults.plan.plan import Plan
from dkv_harness.runtime.terminal import clean

LINE_EVERY_S = 5.0
"""The interval between progress lines when stderr is not a terminal; frequent enough for a CI log."""

Watch = Callable[[Progress], None]


def opening(plan: Plan, path: Path) -> str:
    """Return the line that announces a run: what it will do, and its directory.

    It is printed before the nodes start, so that the directory is known however the run ends.
    """
    if plan.episodes is not None:
        length = (
            f"for {plan.duration_s:g} s"
            if plan.episodes.is_timed
            else f"of {counted(len(plan.episodes.steps), 'step')}"
        )
        return f"seed {plan.seed}: {counted(plan.nodes, 'node')}, episodes {length}; output in {path}"
    families = Counter(KINDS[fault.kind].family for fault in plan.faults)
    faults = ", ".join(f"{count} {family}" for family, count in sorted(families.items())) or "none"
    return (
        f"seed {plan.seed}: {counted(plan.nodes, 'node')}, {counted(plan.clients, 'client')}, {plan.operations.count} "
        f"operations in {plan.duration_s:g} s; faults: {faults}; output in {path}"
    )


def line(progress: Progress) -> str:
    """Format the progress as one line."""
    counts = progress.counts
    done = counts["ok"] + counts["fail"]
    rate = done / progress.elapsed_s if progress.elapsed_s > 0 else 0.0
    faults = ", ".join(progress.faults) or "none"
    return (
        f"{progress.elapsed_s:5.1f}/{progress.duration_s:g} s  {clean(progress.phase)}  {rate:.0f} op/s"
        f"  ok {counts['ok']} fail {counts['fail']} info {counts['info']}  faults: {faults}"
        f"  leader {progress.leader or '–'} term {progress.term}  {_judged(progress)}"
    )


def _judged(progress: Progress) -> str:
    behind = progress.recorded - progress.judged
    return f"so far {progress.validity} ({behind} events to judge)" + (
        f": {clean(progress.violation)}" if progress.violation else ""
    )


@contextmanager
def watching(*, as_json: bool) -> Iterator[Watch]:
    """Yield a function that shows the progress on stderr. With ``as_json`` it shows nothing.

    During the ``with`` block, the log of dkv's client library is disabled. It would warn of outages that the run itself
    causes and records.
    """
    logger = logging.getLogger("dkv.client")
    was_disabled, logger.disabled = logger.disabled, True
    try:
        if as_json:
            yield lambda _: None
        elif sys.stderr.isatty():
            with Live(console=Console(stderr=True), transient=True, auto_refresh=False) as live:
                yield lambda progress: live.update(_lines(progress), refresh=True)
        else:
            yield _Sparse()
    finally:
        logger.disabled = was_disabled


class _Sparse:
    """Prints a progress line whenever the phase changes, and every ``LINE_EVERY_S``."""

    def __init__(self) -> None:
        self._phase = ""
        self._due_s = 0.0

    def __call__(self, progress: Progress) -> None:
        now = time.monotonic()
        if progress.phase != self._phase or now >= self._due_s:
            self._phase = progress.phase
            self._due_s = now + LINE_EVERY_S
            print(line(progress), file=sys.stderr, flush=True)


def _lines(progress: Progress) -> Any:
    counts = progress.counts
    done = counts["ok"] + counts["fail"]
    rate = done / progress.elapsed_s if progress.elapsed_s > 0 else 0.0
    table = Table.grid(padding=(0, 2))
    table.add_column(style="dim", no_wrap=True)
    table.add_column()
    phase, _, awaited = progress.phase.partition(": ")
    table.add_row(phase, Text(clean(awaited) or f"{progress.elapsed_s:.1f} of {progress.duration_s:g} s"))
    table.add_row("clients", f"{rate:.0f} op/s · ok {counts['ok']} · fail {counts['fail']} · info {counts['info']}")
    table.add_row("cluster", f"leader {progress.leader or '–'} · term {progress.term}")
    table.add_row("faults", " · ".join(progress.faults) or "none just now")
    table.add_row("verdict", Text(_judged(progress), style=STYLE[progress.validity]))
    return table
