"""Implements ``dkv-harness measure``, whose options are defined in ``cli/measure.py``."""

from __future__ import annotations

import math
import re
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

import dkv
from dkv.errors import MeasureExit
from dkv.notation import counted
from dkv_harness.bench.runner import in_turn
from dkv_harness.cluster.configuration.conditions import inexact
from dkv_harness.cluster.processes.builds import part
from dkv_harness.curve import results, runs
from dkv_harness.curve.factors import variants_of
from dkv_harness.curve.figures import Curve, Row, common_rate
from dkv_harness.curve.locust_words import LocustWords
from dkv_harness.errors import HarnessError, UsageError
from dkv_harness.load.pages.results import PAGE
from dkv_harness.measures import wording
from dkv_harness.report import fields
from dkv_harness.runtime import signals
from dkv_harness.runtime.masking import masked
from dkv_harness.runtime.terminal import clean

RUN_OVERHEAD_S = 9.0
NODE_START_S = 1.0
"""About what a run takes on two cores beside its load: for Locust's start, the fill and the report, and for a node."""


def measure(
    *,
    vary: str,
    fixed: Mapping[str, str],
    words: Sequence[str],
    rounds: int,
    out: Path | None,
    port_offset: int,
    as_json: bool,
) -> int:
    """Measure the curve, keep it in ``out``, and return the exit code. Raises HarnessError."""
    factor, variants = variants_of(vary, fixed, port_offset)
    locust = LocustWords(words, variants)
    out = out or Path("runs", time.strftime(f"%Y%m%d-%H%M%S-{factor}", time.gmtime()))
    if out.exists() and any(out.iterdir()):
        raise UsageError(f"{out} is not empty, and two curves would be mixed: choose another --out")
    if words:
        signals.run(runs.check(locust.for_listing()))
    out.mkdir(parents=True, exist_ok=True)
    curve = Curve(factor, [Row(variant) for variant in variants], locust.keys)
    facts = _facts(curve, fixed)
    try:
        signals.run(Series(curve, locust, rounds, out).run())
    except KeyboardInterrupt:
        _say("interrupted: every process was stopped; what was measured is kept")
    code = _exit_code(curve)
    if as_json:
        document = {"ok": code == MeasureExit.DONE, "run": str(out), "rows": list(results.records(curve))}
        print(msgspec.json.encode(document).decode())
    else:
        print("", *map(clean, results.text(curve).splitlines()), sep="\n", flush=True)
    results.write_csv(out, curve)
    results.write_page(out, curve, facts)
    _say(f"plots: {out / PAGE}; figures: {out / results.CSV}")
    return code


def _exit_code(curve: Curve) -> MeasureExit:
    if not curve.is_complete:
        return MeasureExit.INTERRUPTED
    if any(row.failures for row in curve.rows):
        return MeasureExit.FAILED
    return MeasureExit.DONE


class Series:
    """The runs of one curve: a search for each row, and then the rounds. Each run's figures go into its row at once."""

    def __init__(self, curve: Curve, locust: LocustWords, rounds: int, out: Path) -> None:
        self._curve = curve
        self._locust = locust
        self._rounds = rounds
        self._out = out
        self._began_s = time.monotonic()

    async def run(self) -> None:
        curve = self._curve
        self._announce()
        try:
            for row in curve.rows:
                await self._search(row)
        except runs.Unpaced:
            _say("no limit is searched for, since the locustfile has no KvUser: its users keep their own pace")
            rows = curve.rows
            for row in rows:
                row.warnings += [f"{flag} has no effect: no user is a KvUser" for flag in row.variant.load_flags]
        else:
            curve.rate_per_s = self._locust.rate_per_s or common_rate(curve.rows)
            rows = [row for row in curve.rows if curve.rate_per_s and row.limit_per_s is not None]
        for number in range(self._rounds):
            for row in in_turn(rows, number):
                await self._round(row, number + 1)
        curve.is_complete = True

    def _announce(self) -> None:
        rows = self._curve.rows
        total_s = 0.0
        warnings = set()
        for row in rows:
            spec = row.variant.spec
            total_s += self._locust.search_s + self._rounds * self._locust.round_s
            total_s += (1 + self._rounds) * (RUN_OVERHEAD_S + NODE_START_S * spec.count)
            warnings.update(inexact(link_s=spec.round_trip_s, flush_s=spec.flush_s))
        _say(
            f"{counted(len(rows), 'value')}, each with a search for its limit and {counted(self._rounds, 'round')}: "
            f"about {math.ceil(total_s / 60)} min; everything goes to {self._out}"
        )
        for warning in sorted(warnings):
            _say(warning)

    async def _search(self, row: Row) -> None:
        if await self._run(row, "limit", self._locust.for_search(row.variant), self._locust.search_s):
            _say(f"{row.limit_per_s or 0:,.0f} a second")

    async def _round(self, row: Row, number: int) -> None:
        words = self._locust.for_round(row.variant, self._curve.rate_per_s)
        if await self._run(row, f"round {number}", words, self._locust.round_s):
            p50, p99 = (wording.duration(row.rounds[-1].get(name, math.inf)) for name in ("p50_ms", "p99_ms"))
            _say(f"p50 {p50}, p99 {p99}")

    async def _run(self, row: Row, name: str, words: Sequence[str], expected_s: float) -> bool:
        """Do one run, and return whether it passed. If so, the caller ends its line of progress."""
        curve = self._curve
        label = row.variant.label
        minutes, seconds = divmod(int(time.monotonic() - self._began_s), 60)
        width = max(len(each.variant.label) for each in curve.rows)
        _say(f"{minutes:2}:{seconds:02}  {curve.factor} {label:{width}}  {name:9}", end="")
        folder = re.sub(r"[^\w./]", "-", f"{curve.factor} {label}/{name}".replace("%", " per cent"))
        failures = len(row.failures)
        try:
            row.add(name, folder, await runs.run(row.variant.spec, words, self._out / folder, expected_s))
        except runs.Unpaced:
            raise
        except HarnessError as error:
            row.failures.append(masked(f"{name}: {error}"))
        if has_failed := len(row.failures) > failures:
            _say(f"FAILED; the logs are in {self._out / folder}")
        results.write_csv(self._out, curve)
        return not has_failed


def _facts(curve: Curve, fixed: Mapping[str, str]) -> dict[str, str]:
    manifest = part(["dkv-harness"])
    host = manifest["host"]
    facts = {}
    if curve.factor != "nodes":
        facts["nodes"] = str(curve.rows[0].variant.spec.count)
    facts |= {name: masked(text) for name, text in fixed.items()}
    return facts | {
        "keys": f"{curve.keys:,}",
        "command": manifest["command"],
        "testbed": f"dkv {dkv.BUILD}",
        "host": f"{host['system']}, {counted(host['processors'], 'processor')}, "
        f"load average before {wording.number(host['load_average_before'])}",
        "begun": fields.in_words(manifest["began"], "began"),
    }


def _say(text: str, end: str = "\n") -> None:
    print(clean(text), end=end, file=sys.stderr, flush=True)
