"""The answer of a load test in a few sentences, and its tables of steps and stages. Pure.

Locust's page, its report and the kept report all take them from here, so they say the same.
"""

from dkv.notation import counted
from dkv_harness.load.pacing import limit
from dkv_harness.load.verdict.differences import Subject
from dkv_harness.load.verdict.verdict import Verdict
from dkv_harness.results import record, wording
from dkv_harness.results.measurements import Cell
from dkv_harness.results.record import Affects, Limit

RESET_S_MIN = 0.05
"""A reset is mentioned if it has dropped this much, which is the least that a tenth of a second shows."""


def sentences(verdict: Verdict, cell: Cell) -> list[str]:
    """Return the result first, and then what a reader must know about it."""
    result = verdict.result
    if result.limit:
        found = [f"Search for the {limit.conclusion(verdict.steps)}{record.mark(Affects.LIMIT, [result])}."]
        if result.limit.limited_by:
            found.append(f"Limited by {result.limit.limited_by.rstrip('.')}.")
        return [*found, f"The requirement was {result.limit.requirement}."]
    found = [_whole_test(verdict, cell)]
    if result.load and (dropped_s := result.load.observed.measured_s - result.duration_s) >= RESET_S_MIN:
        found.append(f"The statistics were reset after {dropped_s:.1f} s, so these results leave that time out.")
    return found


def step_table(search: Limit) -> list[list[str]]:
    """Return the headings, and a row for each step of a search in the order of their rates."""
    rows = [["offered per s", *record.BRIEF_HEADS, "outcome"]]
    for step in sorted(search.steps, key=lambda each: each.offered_per_s):
        outcome = f"missed {', '.join(step.missed)}" if step.missed else "held"
        rows.append([f"{step.offered_per_s:,}", *record.brief_cells(step.requests), outcome])
    return rows


def _whole_test(verdict: Verdict, cell: Cell) -> str:
    result = verdict.result
    requests = result.all
    load = f"{cell.offered_per_s:,} requests per second offered"
    if verdict.rate_varies:
        load = f"{verdict.window.due / verdict.window.seconds:,.0f} requests per second offered on average"
    if not cell.offered_per_s:
        load = counted(result.load.observed.users if result.load else cell.connections, "user")
    if verdict.fleet:
        load = f"{load}, {verdict.fleet}" if cell.offered_per_s else verdict.fleet
    if users := verdict.differing(Subject.USERS):
        load = f"{load}, {users}" if cell.offered_per_s or verdict.fleet else users
    if keys := verdict.differing(Subject.KEYS):
        load += f", {keys}"
    nodes = verdict.differing(Subject.NODES) or counted(cell.nodes, "node")
    duration = verdict.differing(Subject.TIME) or f"{result.duration_s:.0f} s"
    p50, p99 = (wording.NOTHING if ms is None else wording.number(ms) for ms in map(requests.percentile_ms, (50, 99)))
    rate_mark = record.mark(Affects.THROUGHPUT, [result])
    mark = record.mark(Affects.LATENCY, [result])
    return (
        f"Locust on {nodes} for {duration}, {load}: "
        f"{wording.number(requests.rate_per_s)}/s{rate_mark} succeeded, p50 {p50} ms{mark}, p99 {p99} ms{mark}, "
        f"{requests.failed:,} of {requests.succeeded + requests.failed:,} failed."
    )
