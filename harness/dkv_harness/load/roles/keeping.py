"""``Keeper`` decides whether and where a test is saved, and collects the settings for its manifest."""

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import locust

from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.processes import builds
from dkv_harness.errors import HarnessError
from dkv_harness.load.cluster import usage
from dkv_harness.load.events import recorded_clients
from dkv_harness.load.events.event_run import EventRun
from dkv_harness.load.options import settings
from dkv_harness.load.pacing.limit import Step
from dkv_harness.load.pages import results
from dkv_harness.load.roles.run_state import Run
from dkv_harness.load.verdict.verdict import Verdict
from dkv_harness.results import recording
from dkv_harness.results.load_record import Observed
from dkv_harness.results.measurements import CPU_LIMITER, FAULTS, Cell

LOG_LINES = 1_000
"""How much of each node's log a failed run keeps. That is enough for several restarts and elections."""


class Keeper:
    """Saves the results of the tests of one ``Run``.

    Without ``--dkv-out``, it saves only the result of ``--dkv-find-limit``, and a history that is not linearizable.
    """

    def __init__(self, run: Run) -> None:
        self._run = run
        self._out: Path | None = None
        self._manifest: dict[str, Any] = {}
        self.path: Path | None = None
        """The directory of the last run that was kept."""
        self._options_at_launch = dict(vars(run.options))

    def reserve(self) -> None:
        """Create the directory of ``--dkv-out`` before the test starts. Raises ValueError."""
        given = self._run.options.dkv_out
        out = Path(given).absolute() if given else None
        if out and out != self._out:  # Later tests from the web UI go to ``out-2`` and so on.
            results.reserve(out)
        self._out = out

    @property
    def may_keep(self) -> bool:
        plan = self._run.plan
        return bool(self._out or plan.finds_limit or plan.events)

    def must_keep(self, events: EventRun) -> bool:
        return bool(self._out or self._run.plan.finds_limit or (events.judged and events.judged.events))

    def begin(self) -> None:
        """Start the manifest of a test. The cluster's details are queried in the background."""
        versions = {"locust": f"Locust {locust.__version__}"}
        self._manifest = {"kind": "locust", **builds.part(["locust"]), "versions": versions}
        self._run.tasks.spawn(self._note_cluster)

    def _note_cluster(self) -> None:
        cluster = self._run.cluster
        if version := cluster.version():
            self._manifest["versions"]["dkv"] = version
        self._manifest["cluster"] = cluster.settings()
        if cluster.run_dir and (limiter := usage.cpu_limiter(cluster.run_dir)):
            self._manifest[CPU_LIMITER] = limiter

    def keep_step(self, step: Step) -> None:
        if self._out:
            with suppress(HarnessError):  # Saving the whole run reports a full disk.
                recording.add_step(results.free_place(self._out), step.record)

    def keep(
        self, verdict: Verdict, summary: Sequence[str], events: EventRun, rates: Sequence[str], cell: Cell
    ) -> Iterator[str]:
        """Write the files of a test, and yield a line for each page. Raises HarnessError and OSError.

        ``rates`` lists the rates of a test that had several.
        """
        assert verdict.load is not None, "a test that ran has a record of its load"
        run = self._run
        plan = run.plan
        system = run.options.dkv_system
        observed = verdict.load.observed
        name = time.strftime(f"%Y-%m-%d-%H%M%S-{'limit' if plan.finds_limit else 'events'}")
        path = results.free_place(self._out or Path("runs", name))
        if (judged := events.judged) and judged.events:
            history = recorded_clients.keep(path / results.HISTORY, judged, system, events.seen().acts)
            yield f"history: {history}"
        manifest = self._manifest | self._settings(observed, rates)
        manifest[results.SETTINGS] = settings.of_test(
            run.options, self._options_at_launch, plan, verdict.load, run.environment.host, rates
        )
        if run.cluster.setup.path:
            manifest[results.SETTINGS]["--dkv-setup"] = run.cluster.setup.path.name
        logs = {} if verdict.held else _ends_of_logs(run.cluster.run_dir)
        listed = events.listed(plan.listed, verdict.event_rows)
        log = run.ledger.measured.log
        outcome = results.Outcome(
            system, cell, manifest, verdict, run.timeline, summary, listed, log, run.ledger.folded, logs
        )
        results.write(path, outcome)
        self.path = path
        yield f"plots: {path / results.PAGE}"

    def _settings(self, observed: Observed, rates: Sequence[str]) -> dict[str, Any]:
        run = self._run
        plan = run.plan
        load = results.load_of(run.options, plan)
        if observed.is_preloaded and not plan.workload:
            load["preloaded"] = True
        if plan.rate_per_s and len(observed.kv_classes + observed.other_classes) > 1 and not plan.workload:
            load["mix"] = "by weight"
        if run.cluster.proxy:
            load["through"] = "a proxy"
        fleets = {name: f"{name}: {settings}" for name, settings in observed.fleets.items()}
        return {
            "load": load,
            "conditions": run.cluster.conditions if observed.is_testbed else None,
            FAULTS: [*observed.active_faults] if observed.is_testbed else None,
            "definition": results.definition_of(run.options, plan, rates) | fleets,
        }


def _ends_of_logs(run_dir: RunDir | None) -> dict[str, str]:
    """Return the end of each process's log, without secrets. A build deletes its cluster, and the logs with it."""
    if run_dir is None:
        return {}
    return {
        name: "".join(f"{line}\n" for line in run_dir.public_tail(name, LOG_LINES)) for name in run_dir.logged_names
    }
