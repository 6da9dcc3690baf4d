"""Finds whether two runs have the same settings, without which they are shown but not judged. Pure."""

from typing import Any

import msgspec

from dkv_harness.compare.rows import (
    systems_of,
)
from dkv_harness.results import statistics
from dkv_harness.results.load_record import LoadGenerator
from dkv_harness.results.measurements import (
    CGROUP,
    CPU_LIMITER,
    HIGHEST_RATE,
    Cell,
    Figure,
)
from dkv_harness.results.recording import Recording

MEASURE = "`dkv-harness measure --vary` shows what a setting costs"


def mismatch(a: Recording, b: Recording) -> str:
    """Return why the runs can be shown side by side but not judged, or ""."""
    if differ := differences(*(run.manifest.get("definition", {}) for run in (a, b))):
        return f"the runs define their load differently ({differ}): repeat one of them; {MEASURE}"
    if differ := _other_settings(a, b):
        return f"the runs have different settings ({differ}); {MEASURE}"
    return ""


def different_settings(a: Recording, b: Recording) -> str:
    """Name the settings in which two load tests differ, or return "".

    Unlike two runs that a user has paired, a history must find the tests that belong together. So every flag that
    shapes the load counts here, unless one of the versions did not record it.
    """
    settings = []
    for run in (a, b):
        lists = {row.events for row in run.events}
        own: dict[str, object] = {"definition": "; ".join(run.manifest.get("definition", {}).values()) or "none"}
        if systems := systems_of(run):  # A test that failed at once has no samples or events, and so no system.
            own["system"] = "/".join(sorted(systems))
            own["events"] = "; ".join(command for listed in lists for command in listed.commands) or "none"
        if run.samples:
            own |= _settings(run)
        if lists:
            own["conditions of the events"] = sorted(listed.conditions for listed in lists)
        settings.append(run.manifest.get("load", {}) | _cluster_settings(run) | own)
    common = [name for name in settings[0] if name in settings[1]]
    return differences(*({name: known[name] for name in common} for known in settings))


def comparable(run: Recording) -> dict[str, str]:
    """Return the settings of a run's load, except for the client, since each system has its own client."""
    definition = {name: text for name, text in run.manifest.get("definition", {}).items() if name != "client"}
    return _settings(run) | definition


def _other_settings(a: Recording, b: Recording) -> str:
    """Describe the settings in which the runs differ, if that makes them incomparable. Otherwise return ""."""
    known_a = _cluster_settings(a)
    known_b = _cluster_settings(b)
    before = {name: known_a[name] for name in known_a if name in known_b}
    after = {name: known_b[name] for name in before}
    cells_a = statistics.by_cell(a.samples).keys()
    cells_b = statistics.by_cell(b.samples).keys()
    have_other_results = not a.is_load_test and (a.figures or a.events)
    if cells_a and cells_b and cells_a.isdisjoint(cells_b) and not (have_other_results or have_alike_limits(a, b)):
        before |= _settings(a)
        after |= _settings(b)
    return differences(before, after)


def _cluster_settings(run: Recording) -> dict[str, object]:
    """Return the settings of a run's cluster, as far as the run recorded them.

    ``conditions``, such as a CPU limit, is missing if the run used an existing cluster that it knew only by its host.
    """
    settings = dict(run.manifest.get("cluster", {}))
    if (conditions := run.manifest.get("conditions", "")) is not None:
        settings["conditions"] = conditions or "none"
    if "CPU limit" in (conditions or "") or any(figure.name == "shared-rate" for figure in run.figures):
        settings["CPU limiter"] = next(filter(None, (part.get(CPU_LIMITER) for part in run.parts)), CGROUP)
    return settings


def _settings(run: Recording) -> dict[str, str]:
    """Return, for each workload property (a field of ``Cell``), the values that occur in the run.

    If the run searched for the maximum throughput, the request rates that it tried are left out.
    """
    settings = {}
    for name in Cell.__struct_fields__:
        values = sorted({getattr(sample.cell, name) for sample in run.samples})
        settings[name] = "/".join(map(str, values))
    if limit_of(run):
        settings["offered_per_s"] = "a search"
    return settings


def generators_of(run: Recording) -> set[LoadGenerator]:
    """Return what sent the requests of a load test, or of several that were joined."""
    found = {result.load.observed.generator for result in run.results if result.load}
    return found or {LoadGenerator.USERS}


def limit_of(run: Recording) -> Figure | None:
    return next((figure for figure in run.figures if figure.name == HIGHEST_RATE), None)


def have_alike_limits(a: Recording, b: Recording) -> bool | None:
    """Whether both runs completed a search for the maximum throughput, with the same load and the same requirement.

    Returns None if either run is not such a search (``--dkv-find-limit``).
    """
    before = limit_of(a)
    after = limit_of(b)
    if before is None or after is None:
        return None

    def search(run: Recording) -> object:
        cells = {msgspec.structs.replace(sample.cell, offered_per_s=0) for sample in run.samples}
        return cells, run.manifest.get("load", {}).get("require")

    return before.system == after.system and search(a) == search(b) and not before.note and not after.note


def differences(a: Any, b: Any) -> str:
    """Describe how two manifest fields differ, such as ``etcd 3.4.23 → 3.5.1``; "" if they do not."""
    if not isinstance(a, dict) or not isinstance(b, dict):
        return "" if a == b else f"{a} → {b}"
    keys = [key for key in {**a, **b} if a.get(key) != b.get(key)]

    def value(fields: dict[str, Any], key: str) -> str:
        return str(fields.get(key, "none")).removeprefix(f"{key} ")  # A version begins with its program's name.

    return ", ".join(f"{key} {value(a, key)} → {value(b, key)}" for key in keys)
