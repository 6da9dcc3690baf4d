"""Joins several load tests with the same settings into one run, whose results are their medians. Pure."""

import math
from collections.abc import Sequence
from dataclasses import replace
from statistics import median

import msgspec

from dkv_harness.results.measurements import CPU_MODEL
from dkv_harness.results.recording import Recording


def joined(runs: Sequence[Recording]) -> Recording:
    """Return one run with the samples, verdicts and warnings of all. Its other fields are those of the first.

    It names the CPU models of all, so that a comparison notes one that any of them had.
    """
    manifest = {**runs[0].manifest, "held": all(run.manifest.get("held") for run in runs)}
    for name in ("missed", "warnings"):
        manifest[name] = [f"{run.name}: {text}" for run in runs for text in run.manifest.get(name, ())]
    if models := dict.fromkeys(run.cpu_model for run in runs if run.cpu_model):
        manifest["host"] = {**manifest.get("host", {}), CPU_MODEL: " and ".join(models)}
    events = (replace(row, round=number) for number, run in enumerate(runs, 1) for row in run.events)
    figures = (
        msgspec.structs.replace(alike[0], value=median(figure.value for figure in alike))
        for alike in zip(*(run.figures for run in runs), strict=False)
    )
    return replace(
        runs[0],
        manifest=manifest,
        samples=tuple(sample for run in runs for sample in run.samples),
        figures=tuple(figures),
        events=tuple(events),
        results=tuple(result for run in runs for result in run.results),
    )


def thinned(run: Recording, stretches_max: int) -> Recording:
    """Keep only so many stretches of a joined run, from all over it. They tell the noise, and change no result."""
    by_name: dict[str, list[dict[int, int]]] = {}
    for result in run.results:
        for name, stretches in result.stretches_us.items():
            by_name.setdefault(name, []).extend(stretches)
    kept = {name: _evenly(stretches, stretches_max) for name, stretches in by_name.items()}
    results = [
        msgspec.structs.replace(result, stretches_us={} if number else kept)
        for number, result in enumerate(run.results)
    ]
    return replace(run, samples=tuple(_evenly(run.samples, stretches_max)), results=tuple(results))


def _evenly[Item](items: Sequence[Item], count_max: int) -> list[Item]:
    """Return at most ``count_max`` items, in their order.

    The golden ratio spreads the choice evenly without a period. Every tenth item would be the same second of each
    test, such as the one in which its users start.
    """
    golden = (math.sqrt(5) - 1) / 2
    places = sorted(range(len(items)), key=lambda place: place * golden % 1)[:count_max]
    return [items[place] for place in sorted(places)]
