"""The table of modules that were released under another path, and the finder by which those paths still import.

An old path gives the same module object, because a copy would register each flag with Locust a second time. A module
is imported only when it is asked for, because importing Locust patches the standard library for gevent.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

PREFIX = "dkv_harness."
MOVED = {
    "cluster.process": "cluster.processes.process",
    "cluster.rundir": "cluster.configuration.rundir",
    "injectors": "faults.injectors",
    "injectors.relay": "faults.injectors.relay",
    "linux": "runtime.linux",
    "system": "interfaces",
    "terminal": "runtime.terminal",
    "bench.control_groups": "cluster.processes.control_groups",
    "bench.load.dkv_users": "load.dkv_users",
    "bench.load.run": "load.run",
    "bench.load.verdict": "load.verdict.verdict",
    "load.asyncio_loop": "load.clients.asyncio_loop",
    "load.by_hand": "load.events.by_hand",
    "load.calls": "load.counters.calls",
    "load.chart": "load.pages.chart",
    "load.choices": "load.pacing.choices",
    "load.conditions": "load.cluster.conditions",
    "load.connection": "load.clients.connection",
    "load.coordinating": "load.roles.coordinating",
    "load.course": "load.events.course",
    "load.deliveries": "load.users.deliveries",
    "load.edits": "load.options.edits",
    "load.event_process": "load.cluster.event_process",
    "load.event_run": "load.events.event_run",
    "load.flags": "load.options.flags",
    "load.foreign": "load.cluster.foreign",
    "load.health": "load.clients.health",
    "load.hiccups": "load.counters.hiccups",
    "load.judging": "load.verdict.judging",
    "load.latency": "load.counters.latency",
    "load.ledger": "load.counters.ledger",
    "load.limit": "load.pacing.limit",
    # These three were released in ``load.measurements``, which RENAMED leads here.
    "load.counters.quick_stop": "load.patches.runners",
    "load.counters.raised": "load.patches.raised",
    "load.counters.streams": "load.patches.streams",
    "load.mix": "load.pacing.mix",
    "load.pacer": "load.pacing.pacer",
    "load.page": "load.pages.page",
    "load.polling": "load.cluster.polling",
    "load.python_client": "load.clients.python_client",
    "load.quiet": "load.events.quiet",
    "load.rates": "load.pacing.rates",
    "load.recorded_clients": "load.events.recorded_clients",
    "load.records": "load.clients.records",
    "load.replies": "load.clients.replies",
    "load.requirement": "load.counters.requirement",
    "load.results": "load.pages.results",
    "load.roles.exits": "load.patches.exits",
    "load.run_state": "load.roles.run_state",
    "load.schedule": "load.pacing.schedule",
    "load.sending": "load.roles.sending",
    "load.shares": "load.counters.shares",
    "load.stages": "load.pacing.stages",
    "load.targets": "load.clients.targets",
    "load.temporary": "load.cluster.temporary",
    "load.timeline": "load.counters.timeline",
    "load.under_load": "load.cluster.under_load",
    "load.unused": "load.options.unused",
    "load.user": "load.users.user",
    "load.watching_user": "load.users.watching_user",
    "load.window": "load.counters.window",
    "load.workers": "load.roles.workers",
    "load.zipf": "workloads.zipf",
    "rundir": "cluster.configuration.rundir",
}
"""Each released path below ``dkv_harness``, with today's. A row for ``load.…`` also holds for ``bench.load.…``."""
RENAMED = {
    "curve": "measure",
    "measures": "results",
    "load.measurements": "load.counters",
    "owners": "workloads.owners",
}
"""Each released package that has moved with all its modules."""


def install() -> None:
    """Have Python look into the table first, or it would load a second copy of a module of a moved package."""
    sys.meta_path.insert(0, _Finder())


def _in_renamed_package(path: str) -> str | None:
    for old, new in RENAMED.items():
        if f"{path}.".startswith(f"{old}."):
            return new + path.removeprefix(old)
    return None


class _Finder:
    """A finder and loader of modules. It has no base class, since ``importlib.abc`` would slow each command's start."""

    def find_spec(self, name: str, *_: object, **__: object) -> ModuleSpec | None:
        if not name.startswith(PREFIX):
            return None
        path = name.removeprefix(PREFIX)
        moved_to = MOVED.get(path) or MOVED.get(path.replace("bench.load.", "load.")) or _in_renamed_package(path)
        if moved_to is None:
            return None
        return ModuleSpec(name, self, loader_state=PREFIX + moved_to)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Leave it to Python to make the empty module that ``exec_module`` replaces."""

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None, f"{module.__name__} was not found by this finder"
        sys.modules[module.__name__] = import_module(module.__spec__.loader_state)
