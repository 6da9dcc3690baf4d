"""Shows a benchmark's progress: as a live table on a terminal, and otherwise line by line."""

import json
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from statistics import median
from typing import Any, Protocol

import msgspec
lazy from rich import box
lazy from rich.console import Group
lazy from rich.live import Live
lazy from rich.spinner import Spinner
lazy from rich.table import Table

from dkv_harness.bench import matrix
from dkv_harness.results import statistics
from dkv_harness.results.measurements import Figure, Sample
from dkv_harness.results.wording import order


class Progress(Protocol):
    """Receives messages and results from the ``Runner`` as they happen."""

    def say(self, sentence: str) -> None:
        """Show a message that is not a measurement."""
        ...

    def begin(self, what: str, left_s: float) -> None:
        """Announce what is measured next. ``left_s`` is the estimated time remaining."""
        ...

    def sample(self, sample: Sample) -> None: ...

    def figure(self, figure: Figure) -> None: ...


def medians(samples: Sequence[Sample], figures: Sequence[Figure]) -> tuple[list[str], list[tuple[str, ...]]]:
    """Return the column headings (the systems, dkv first) and the rows of the live progress table.

    Each row has the name of a workload or measurement, and then each system's median so far, or "" if it has none.
    """
    cells = statistics.by_cell(samples)
    once = statistics.by_figure(figures)
    systems = sorted({one.system for one in samples} | {one.system for one in figures}, key=order)
    rows = [(matrix.name(cell), *(_shown(row.get(one, ())) for one in systems)) for cell, row in cells.items()]
    rows += [
        (
            _what(key.name, key.nodes, key.keys),
            *(f"{median(f.value for f in row[one]):,.3g} {key.unit}" if one in row else "" for one in systems),
        )
        for key, row in once.items()
    ]
    return systems, rows


def _what(name: str, nodes: int, keys: int) -> str:
    return f"{name} {nodes}n" + (f" {keys:,} keys" if keys else "")


def _shown(samples: Sequence[Sample]) -> str:
    if not samples:
        return ""
    rate = median(one.rate_per_s for one in samples)
    p99_ms = median(one.p99_ms for one in samples)
    failed = sum(one.failed for one in samples)
    return f"{rate:,.0f}/s  p99 {p99_ms:.3g} ms" + (f"  {failed} failed" if failed else "")


class LineProgress:
    """Prints a line for each message or result, as text or as JSON."""

    def __init__(self, *, as_json: bool) -> None:
        self._as_json = as_json

    def say(self, sentence: str) -> None:
        print(json.dumps({"event": sentence}) if self._as_json else sentence, flush=True)

    def begin(self, what: str, left_s: float) -> None:
        if self._as_json:
            print(json.dumps({"begin": what, "left_s": round(left_s)}), flush=True)

    def sample(self, sample: Sample) -> None:
        if self._as_json:
            fields = {**msgspec.to_builtins(sample), "rate_per_s": sample.rate_per_s}
            fields.pop("histogram")
            print(json.dumps({"sample": fields}), flush=True)
            return
        print(f"{sample.system:18} {matrix.name(sample.cell):40} round {sample.round}  {_shown([sample])}", flush=True)

    def figure(self, figure: Figure) -> None:
        if self._as_json:
            print(json.dumps({"figure": msgspec.to_builtins(figure)}), flush=True)
            return
        what = _what(figure.name, figure.nodes, figure.keys)
        print(f"{figure.system:18} {what:40} round {figure.round}  {figure.value:,.4g} {figure.unit}", flush=True)


class ScreenProgress:
    """Shows a growing table of medians, with the current activity below it."""

    def __init__(self, live: Any) -> None:
        self._live = live
        self._now = "starting"
        self._samples: list[Sample] = []
        self._figures: list[Figure] = []

    def say(self, sentence: str) -> None:
        self._live.console.print(sentence, highlight=False)
        self._show()

    def begin(self, what: str, left_s: float) -> None:
        self._now = f"{what}; about {left_s / 60:.0f} min left"
        self._show()

    def sample(self, sample: Sample) -> None:
        self._samples.append(sample)
        self._show()

    def figure(self, figure: Figure) -> None:
        self._figures.append(figure)
        self._show()

    def _show(self) -> None:
        systems, rows = medians(self._samples, self._figures)
        table = Table("medians so far", *systems, box=box.SIMPLE_HEAD, show_edge=False)
        for row in rows:
            table.add_row(*row)
        self._live.update(Group(table, Spinner("dots", self._now)))


@contextmanager
def showing_progress(*, as_json: bool) -> Iterator[Progress]:
    """Yield a ``ScreenProgress`` on a terminal, and a ``LineProgress`` otherwise or if ``as_json`` is true."""
    if as_json or not sys.stdout.isatty():
        yield LineProgress(as_json=as_json)
        return
    with Live(refresh_per_second=8) as live:
        yield ScreenProgress(live)
