"""Try the alert rules and the dashboard with a real Prometheus: a chaos run for each fault, and a quiet one."""

import argparse
import shutil
import tempfile
from pathlib import Path

from dkv_harness.faults.catalog import KINDS

from tests.alerts.faults import TRIALS
from tests.alerts.prometheus import SPEED, dashboard_queries
from tests.alerts.trial import Outcome, Trial, conduct

HEAD = """\
| fault | its alerts, and when they fired | others that fired | operations: ok, failed, unknown | verdict |
|---|---|---|---|---|"""


def row(trial: Trial, outcome: Outcome) -> str:
    """Only the catalog's kinds are named, since the others mean nothing to ``dkv-harness chaos``."""
    kinds = {f"`{fault.kind}`: " for fault in trial.faults if fault.kind in KINDS}
    fired = outcome.fired
    own = (f"{alert} {fired[alert]:.0f} s" if alert in fired else f"{alert} never" for alert in sorted(trial.alerts))
    cells = (
        "".join(kinds) + trial.what,
        ", ".join(own),
        ", ".join(sorted(fired.keys() - trial.alerts)) or "none",
        ", ".join(str(outcome.verdict.statistics[end]) for end in ("ok", "fail", "info")),
        outcome.verdict.validity,
    )
    return f"| {' | '.join(cells)} |"


def run(trials: dict[str, Trial], queries: list[str]) -> list[str]:
    """Print the report, and return what went wrong. The directory of a run that went wrong is kept."""
    print(f"All durations of Prometheus are divided by {SPEED}.\n\n{HEAD}", flush=True)
    flaws, empty = list[str](), queries
    for name, trial in trials.items():
        directory = Path(tempfile.mkdtemp(prefix=f"dkv-alerts-{name}-"))
        outcome = conduct(trial, directory, empty)
        print(row(trial, outcome), flush=True)
        flaws += [f"{name}: {flaw}; see {directory}" for flaw in outcome.flaws]
        empty = outcome.without_data
        if not outcome.flaws:
            shutil.rmtree(directory)
    if queries:
        print(f"\n{len(queries) - len(empty)} of the dashboard's {len(queries)} queries returned data.")
    return [*flaws, *(f"no data: {query}" for query in empty)]


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.alerts", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=TRIALS, help="these faults, and not the dashboard")
    parser.add_argument("--quiet-s", type=float, default=70, help="without a fault; the longest rule waits 60 s")
    arguments = parser.parse_args()
    if shutil.which("prometheus") is None:
        parser.error("prometheus is not on the PATH; Debian's package has that name")
    quiet = Trial(f"none, for {arguments.quiet_s:g} s", set(), (), quiet_s=arguments.quiet_s)
    trials = {"quiet": quiet} | {name: TRIALS[name] for name in arguments.only or TRIALS}
    flaws = run(trials, [] if arguments.only else dashboard_queries())
    for flaw in flaws:
        print(f"FAILED {flaw}")
    return int(bool(flaws))


if __name__ == "__main__":
    raise SystemExit(main())
