"""Try the alert rules and the dashboard with a real Prometheus, and print a table: about 8 minutes for all faults."""

from __future__ import annotations

import argparse
import shutil
import tempfile
import time
from pathlib import Path

from tests.alerts.faults import FAULTS
from tests.alerts.prometheus import ALERTS, SPEED, dashboard_queries
from tests.alerts.trial import Stage, staged, suffer, wait_silent


def run(stage: Stage, names: list[str], quiet_s: float) -> bool:
    """Whether the quiet time was quiet. A fault whose alerts do not fire raises."""
    began_s = time.time()
    time.sleep(quiet_s)
    false_alarms = sorted(stage.prometheus.firing(began_s))
    print("| fault | its alerts, and when they fired | others that fired |\n|---|---|---|")
    print(f"| none, for {quiet_s:g} s | | {', '.join(false_alarms) or 'none'} |", flush=True)
    for fault in (FAULTS[name] for name in names):
        fired = suffer(stage, fault)
        own = ", ".join(f"{alert} {fired[alert]:.0f} s" for alert in sorted(fault.alerts))
        print(f"| {fault.what} | {own} | {', '.join(sorted(fired.keys() - fault.alerts)) or 'none'} |", flush=True)
        wait_silent(stage, set(ALERTS))
    return not false_alarms


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.alerts", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=FAULTS, help="these faults, and not the dashboard")
    parser.add_argument("--quiet-s", type=float, default=70, help="without a fault; the longest rule waits 60 s")
    arguments = parser.parse_args()
    if shutil.which("prometheus") is None:
        parser.error("prometheus is not on the PATH; Debian's package has that name")
    with tempfile.TemporaryDirectory(prefix="dkv-alerts-") as directory, staged(Path(directory)) as stage:
        print(f"Prometheus at {stage.prometheus.address}, with all durations divided by {SPEED}.\n", flush=True)
        was_quiet = run(stage, arguments.only or list(FAULTS), arguments.quiet_s)
        if arguments.only:
            return int(not was_quiet)
        queries = dashboard_queries()
        empty = stage.prometheus.without_data(queries)
        print(
            f"\n{len(queries) - len(empty)} of the dashboard's {len(queries)} queries returned data.", *empty, sep="\n"
        )
        return int(not was_quiet or bool(empty))


if __name__ == "__main__":
    raise SystemExit(main())
