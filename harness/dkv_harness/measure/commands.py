"""Implements ``dkv-harness measure``, whose options are defined in ``cli/measure.py``."""

import math
import os
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

import dkv
from dkv.errors import MeasureExit
from dkv.notation import counted
from dkv_harness.cluster import setup_file
from dkv_harness.cluster.configuration.conditions import inexact
from dkv_harness.cluster.processes import control_groups
from dkv_harness.cluster.processes.builds import part
from dkv_harness.errors import UsageError
from dkv_harness.load.pages.results import PAGE
from dkv_harness.measure import cores, results, runs, tables, tolerance
from dkv_harness.measure.factors import variants_of
from dkv_harness.measure.figures import Curve, Row
from dkv_harness.measure.files import CSV
from dkv_harness.measure.locust_words import LocustWords
from dkv_harness.measure.series import Series, say
from dkv_harness.report import fields
from dkv_harness.results import wording
from dkv_harness.runtime import linux, signals
from dkv_harness.runtime.masking import masked
from dkv_harness.runtime.terminal import clean


def measure(
    *,
    vary: str | Sequence[str],
    fixed: Mapping[str, str],
    words: Sequence[str],
    rounds: int,
    out: Path | None,
    port_offset: int,
    as_json: bool,
    setup_name: str | None = None,
    finds_limits: bool = True,
    tolerated_share: float | None = None,
) -> int:
    """Measure the curve, keep it in ``out``, and return the exit code. Raises HarnessError."""
    setup = setup_file.read(setup_name)
    variants = variants_of([vary] if isinstance(vary, str) else vary, fixed, port_offset, setup)
    if tolerated_share is not None and len(variants) == 1:
        raise UsageError("--tolerance judges each row against the first, so give --vary two or more values")
    curve = Curve([Row(variant) for variant in variants], tolerance=tolerated_share)
    out = out or Path("runs", "-".join([time.strftime("%Y%m%d-%H%M%S", time.gmtime()), *curve.factors]))
    if out.exists() and any(out.iterdir()):
        raise UsageError(f"{out} is not empty, and its results would be mixed with the new ones: choose another --out")
    specs = [variant.spec for variant in variants]
    locust = LocustWords(words, runs.settings(words), variants)
    curve.terms = locust.terms
    curve.is_of_fleet = locust.is_for_fleet
    out.mkdir(parents=True, exist_ok=True)
    facts = _facts(curve, fixed, locust.keys)
    for notice in locust.notices():
        say(f"note: {notice}")
    for warning in sorted({each for spec in specs for each in inexact(link_s=spec.round_trip_s, flush_s=spec.flush_s)}):
        say(warning)
        curve.warnings.append(warning.removeprefix("WARNING: "))
    curve.cpu_to_try = cores.cpu_to_try(specs, _cores())
    workers = cores.workers(specs, _cores()) if locust.allows_workers else 0
    finds_limits = finds_limits and not variants[0].sets_pace and not locust.is_for_fleet
    try:
        signals.run(Series(curve, locust, out, rounds=rounds, finds_limits=finds_limits, workers=workers).run())
    except KeyboardInterrupt:
        say("interrupted: every process was stopped; what was measured is kept")
    code = _exit_code(curve)
    if as_json:
        document = {"ok": code == MeasureExit.DONE, "run": str(out), "rows": list(tables.records(curve))}
        if curve.tolerance is not None:
            document["judged"] = tolerance.judge(curve)
        print(msgspec.json.encode(document).decode())
    else:
        print("", *map(clean, tables.text(curve).splitlines()), sep="\n", flush=True)
    results.write_csv(out, curve)
    if curve.is_of_services:
        facts.pop("keys", None)
    elif "keys" in facts and curve.lacks_preload:
        facts["keys"] += ", not preloaded"
    results.write_page(out, curve, facts)
    say(f"plots: {out / PAGE}; data: {out / CSV}")
    return code


def _exit_code(curve: Curve) -> MeasureExit:
    if not curve.is_complete:
        return MeasureExit.INTERRUPTED
    if curve.tolerance is not None:
        return tolerance.exit_code(curve)
    if any(row.failures for row in curve.rows):
        return MeasureExit.FAILED
    return MeasureExit.DONE


def _cores() -> float:
    """Return the cores that this process may use. A container's CPU limit can be below the number that it sees."""
    quota = control_groups.quota_of(os.getpid())
    return min(linux.processors(), quota.share if quota else math.inf)


def _facts(curve: Curve, fixed: Mapping[str, str], keys: int) -> dict[str, str]:
    manifest = part(["dkv-harness"])
    host = manifest["host"]
    facts = {}
    if path := curve.rows[0].variant.setup.path:
        facts["set-up file"] = path.name
        facts["conditions"] = "; ".join(dict.fromkeys(row.variant.spec.conditions or "none" for row in curve.rows))
    if "nodes" not in curve.factors:
        facts["nodes"] = str(curve.rows[0].variant.spec.count)
    facts |= {name: masked(text) for name, text in fixed.items()}
    if "keys" not in curve.factors:
        facts["keys"] = f"{keys:,}"
    return facts | {
        "command": manifest["command"],
        "testbed": f"dkv {dkv.BUILD}",
        "host": f"{host['system']}, {counted(host['processors'], 'CPU')}, "
        f"load average before {wording.number(host['load_average_before'])}",
        "begun": fields.in_words(manifest["began"], "began"),
    }
