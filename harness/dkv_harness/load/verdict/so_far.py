"""Finds the reasons for which a running test is already sure to fail, for Locust's page. Pure."""

import math
from collections.abc import Sequence
from dataclasses import replace

from dkv_harness.load.counters import requirement
from dkv_harness.load.counters.ledger import Ledger
from dkv_harness.load.counters.requirement import FAILURES, Finding
from dkv_harness.load.options.flags import Plan
from dkv_harness.load.verdict import breaches
from dkv_harness.results.event_result import EventResult, EventWindow


def missed(ledger: Ledger, plan: Plan, rows: Sequence[EventResult]) -> list[str]:
    """Return a line for each broken guarantee, and one for the missed requirements. ``rows`` is the table of events."""
    windows = [_including_now(row.window) for row in rows]
    broken = breaches.reasons(ledger.breaches, plan.terms, windows)
    findings = [*_too_many_failures(ledger, plan), *requirement.missed_so_far(plan.terms, rows)]
    return [*map(str, broken), *requirement.verdict_lines(findings)]


def _including_now(window: EventWindow) -> EventWindow:
    """Give an open window an end, so that a requirement on its event can allow a loss in it."""
    return replace(window, to_s=math.inf) if window.from_s and window.to_s is None else window


def _too_many_failures(ledger: Ledger, plan: Plan) -> list[Finding]:
    """Return the missed limits on the whole test's number of failures. Unlike a share, a number cannot fall again.

    A search for the limit judges each step separately, and is expected to miss some.
    """
    if plan.finds_limit:
        return []
    terms = [term for term in plan.terms if term.measure == FAILURES and term.event is None and not term.unit]
    findings = requirement.judge(terms, ledger.window.latencies, ledger.window.seconds)
    return [finding for finding in findings if finding.value and not finding.held]
