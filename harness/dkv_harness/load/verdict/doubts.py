"""Warns if the result of a ``--dkv-require`` limit on events, such as ``stall<1s``, is not trustworthy. Pure.

A limit may have been met only because too few requests tested it. Or it may have been missed only because the machine
was overloaded.
"""

from collections.abc import Iterator, Sequence

from dkv_harness.load.counters.bottleneck import Cores
from dkv_harness.load.counters.folding import as_requests
from dkv_harness.load.counters.ledger import Ledger
from dkv_harness.load.counters.requirement import EVENT_TIMES, Finding, Term, covered, is_about
from dkv_harness.load.verdict import table
from dkv_harness.results import stalls, wording
from dkv_harness.results.event_result import EventResult
from dkv_harness.results.request_log import Request


def of_terms(
    findings: Sequence[Finding],
    ledger: Ledger,
    waiting: list[Request],
    costs: Sequence[EventResult],
    unused_cluster: str,
) -> Iterator[str]:
    """Yield a warning for each ``--dkv-require`` limit on events that was met, but with too few requests to prove it.

    ``waiting`` has the unanswered requests. ``unused_cluster`` describes the period in which the application sent the
    cluster no request, or is "".
    """
    terms = [finding.term for finding in findings if finding.held and finding.term.event is not None]
    if terms and unused_cluster:
        texts = ",".join(term.text for term in terms)
        yield f"{texts} was not tested: the application sent this cluster no request {unused_cluster}"
    if of_times := [term for term in terms if term.measure in EVENT_TIMES]:
        requests = [*ledger.log.requests(), *waiting, *table.silences(ledger), *as_requests(ledger.window.pauses_s)]
        for term in of_times:
            own = [request for request in requests if is_about(term, request.route, request.is_write)]
            yield from _of_sparse(term, sorted(own + ledger.folded.observed(term)), costs)


def of_machine(findings: Sequence[Finding], cores: Cores) -> Iterator[str]:
    """Yield a warning if a ``recovery`` term was missed while all cores of the machine were busy.

    On such a machine, a node that starts takes CPU time from all other processes.
    """
    recoveries = [finding for finding in findings if finding.term.measure == "recovery" and finding.value is not None]
    if cores.is_machine_full and not all(finding.held for finding in recoveries):
        yield f"the recovery time may be due to {cores.cause()}; lower the load, or free some cores"


def _of_sparse(term: Term, ordered: Sequence[Request], costs: Sequence[EventResult]) -> Iterator[str]:
    """Yield a warning if requests were so far apart that a stall as long as ``term`` allows could have gone
    unnoticed.
    """
    gaps_ms = [
        (stalls.unobserved_s(ordered, cost.window.at_s, cost.window.to_s) * 1e3, name)
        for name, cost in covered(term, costs)
        if cost.window.to_s and not cost.window.left_out
    ]
    gap_ms, name = max(gaps_ms, default=(0, ""))
    if gap_ms > (term.limit_ms or 0):
        gap = wording.duration(gap_ms)
        yield f"{term.text} was not tested in {name}: requests were too sparse, up to {gap} apart"
