"""Locust's peak memory in a long test: ``python -m tests.benchmarks.long_load [MILLIONS MILLIONS]``.

For each number of requests, 5 and 50 million by default, a new process plays a master in virtual time. It gets a
worker's synthetic reports at 1,000 requests per second, polls of three nodes, an event every five minutes, and an
outage in the last minute. It keeps Locust's own statistics too, judges the test, and writes the files of ``--dkv-out``.

The exit code is 1 if the longer test needs over 1.5 times the memory, or if a test overlooks the outage.
"""

import json
import resource
import subprocess
import sys
import tempfile
from dataclasses import replace
from pathlib import Path
from random import Random

RATE_PER_S = 1_000
EVENT_PERIOD_S = 300
OUTAGE_S = 4.0
RATIO_MAX = 1.5
ZERO_S = 1_800_000_000
NODES = ("n1", "n2", "n3")
NAMES = ("kv:get", "kv:set", "kv:delete")


def report_of_a_second(rng: Random, delay_s: float = 0.0) -> dict:
    from dkv_harness.load.counters.ledger import Ledger

    worker = Ledger(0)
    worker.keeps_seconds = worker.keeps_requests = True
    for number in range(RATE_PER_S):
        node = rng.choice(NODES)
        worker.note(number / RATE_PER_S, delay_s + rng.lognormvariate(-6, 0.7), "POST", rng.choice(NAMES), "", 0, node)
        worker.timeline.shares.answered(node, 0)
    return worker.take()


def moved(report: dict, at_s: int) -> dict:
    numbers, codes, routes = report["requests"]
    numbers = list(numbers)
    numbers[::4] = [at_s + began_s for began_s in numbers[::4]]
    by_second = {field: [(at_s, *rest) for _, *rest in report[field]] for field in ("seconds", "nodes")}
    return report | by_second | {"requests": (numbers, codes, routes)}


def play(requests: int) -> dict:
    """Run one test in this process. Locust patches the standard library, so only that process imports it."""
    from locust.stats import RequestStats  # noqa: I001
    import dkv_harness.load.dkv_users  # noqa: F401
    from dkv_harness.load.counters.ledger import Ledger
    from dkv_harness.load.counters.resources import Quantity, Reading
    from dkv_harness.load.counters.timeline import Usage
    from dkv_harness.load.events.event_run import FOLD_PERIOD_S
    from dkv_harness.load.pages import results
    from dkv_harness.load.verdict.judging import Happened, judge
    from dkv_harness.results.event_result import EventWindow
    from tests.loadtests.pages.outcomes import outcome
    from tests.loadtests.verdict.plans import plan_of

    rng = Random(1)
    usual = [report_of_a_second(rng) for _ in range(10)]
    plan = plan_of("stall<3s")
    ledger = Ledger(ZERO_S)
    ledger.keeps_seconds = ledger.keeps_requests = True
    ledger.require(plan.terms)
    stats = RequestStats()
    windows = [EventWindow("quiet", ZERO_S, ZERO_S, ZERO_S + 5)]
    seconds = requests // RATE_PER_S
    for second in range(seconds):
        now_s = ZERO_S + second
        ledger.add(moved(report_of_a_second(rng, OUTAGE_S) if second == seconds - 30 else rng.choice(usual), now_s))
        for entry in (stats.total, *(stats.get(name, "POST") for name in NAMES)):
            entry.num_reqs_per_sec[ZERO_S + second] = rng.randrange(RATE_PER_S)
        ledger.timeline.note_poll(now_s, (), 100)
        readings = [
            Reading(quantity, second / 1e3, second, node) for quantity in list(Quantity)[1:10] for node in NODES
        ]
        ledger.used(now_s, {node: Usage(second / 4, 10**8 + second) for node in NODES}, readings)
        ledger.advance(now_s + 1)
        if second % EVENT_PERIOD_S == 5:
            windows.append(EventWindow("transfer", now_s, now_s, now_s + 5))
        if second % FOLD_PERIOD_S == 0:
            list(ledger.fold(now_s, windows))
    during_mib = peak_mib()
    verdict = judge(ledger, Happened(windows), plan)
    with tempfile.TemporaryDirectory() as folder:
        results.write(
            Path(folder), replace(outcome(1), verdict=verdict, timeline=ledger.timeline, folded=ledger.folded)
        )
    rows = [*verdict.costs, *verdict.costs[0].outside.values()]
    assert sum(row.requests for row in rows) == requests, "the table lacks requests"
    assert verdict.findings[0].value >= OUTAGE_S, "the outage was overlooked"
    return {"during_mib": during_mib, "peak_mib": peak_mib(), "missed": verdict.missed}


def peak_mib() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> (20 if sys.platform == "darwin" else 10)


def main(millions: list[str]) -> int:
    if len(millions) == 1:
        print(json.dumps(play(round(float(millions[0]) * 1e6))))
        return 0
    peaks_mib = []
    for each in millions:
        found = json.loads(subprocess.check_output([sys.executable, "-m", __spec__.name, each]))
        peaks_mib.append(found["peak_mib"])
        memory = f"{found['during_mib']} MiB under load, {found['peak_mib']} MiB with the report"
        print(f"{each} million requests: {memory}; {'; '.join(found['missed'])}", flush=True)
    ratio = peaks_mib[-1] / peaks_mib[0]
    print(f"ratio {ratio:.2f}, of at most {RATIO_MAX}")
    return int(ratio > RATIO_MAX)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:] or ["5", "50"]))
