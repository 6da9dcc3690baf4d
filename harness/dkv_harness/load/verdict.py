"""Judges a finished load test, and produces its printed tables and its exit code. Pure.

``Verdict.missed`` alone decides. The terminal, the exit code, the pages and the kept files all show its result.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from dkv_harness.history.records import Check, Validity
from dkv_harness.load import limit
from dkv_harness.load.flags import Plan
from dkv_harness.load.limit import Step
from dkv_harness.load.requirement import FAILURES, Finding, allows_failures, judge, verdict_lines
from dkv_harness.load.window import Window
from dkv_harness.measures import event_costs

LOST_USERS_S_MAX = 1.5
"""The load that a closed loop may lose to silent workers, in seconds of full load, or 1 % of the test if that is more.
It allows for one of two workers dying and its users being moved to the other.
"""
PASSED, FAILED = "PASSED", "FAILED"
CLOSED_LOOP = (
    "users wait for their answers, so they send less during a stall: that hides a part of it, in slow % and p99"
)


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of a test, based on its last measurement window, or on its ``steps`` with ``--dkv-find-limit``."""

    plan: Plan
    window: Window
    steps: Sequence[Step] = ()
    lost_workers: bool = False
    """Whether the test was cut short because its last Locust worker was lost."""
    rate_varies: bool = False
    costs: Sequence[event_costs.Cost] = ()
    """The table of events."""
    history: Check | None = None
    """The linearizability verdict on the recorded clients, if there were any."""
    lost_users_s: float = 0
    """The load lost to silent workers, in seconds of full load. It is used in a closed loop, which has no rate."""
    troubles: Sequence[str] = ()
    """The lines of what else fails the test, such as a crash."""
    failed: int = 0
    """The number of failed requests, as Locust counts them."""
    code_on_error: int = 1
    """Locust's ``--exit-code-on-error``. 0 excuses failed requests, and nothing else."""

    @property
    def shortfall(self) -> str:
        """Why the requested load was not generated; "" if it was. A search checks the load of each step separately."""
        if self.lost_workers:
            return "the last worker was lost, which ended the test early"
        if not self.plan.rate_per_s and self.lost_users_s > max(LOST_USERS_S_MAX, self.window.seconds / 100):
            return self._lost_users
        return self.window.shortfall(self.plan.rate_per_s) if self.plan.rate_per_s and not self.plan.finds_limit else ""

    @property
    def _lost_users(self) -> str:
        return f"the users of silent workers stopped sending, which cost {self.lost_users_s:.1f} s of the whole load"

    @property
    def findings(self) -> list[Finding]:
        if self.plan.finds_limit:
            return limit.findings(self.steps, self.plan.terms)
        return judge(self.plan.terms, self.window.latencies, self.window.seconds, self.costs)

    @property
    def missed(self) -> list[str]:
        """A line for each reason why the test has failed."""
        lines = [*self.troubles, *self._missed_events()]
        if self.history is not None and self.history.validity is not Validity.VALID:
            lines.append(f"recorded clients MISSED linearizability ({self.history.validity}): {self.history.sentence}")
        lines += verdict_lines([finding for finding in self.findings if not finding.held])
        if self.plan.finds_limit and limit.best(self.steps) is None:
            lines.append("limit MISSED: no rate held")
        if self.code_on_error and (failures := self._unexcused_failures()):
            lines.append(f"requests MISSED: {failures}; a term such as failures<1% in --dkv-require allows some")
        return lines + ([f"load MISSED: {self.shortfall}"] if self.shortfall else [])

    def _missed_events(self) -> Iterator[str]:
        numbers: dict[str, list[int]] = {}
        for number, cost in enumerate(self.costs[1:], 1):
            if cost.error:
                numbers.setdefault(cost.error, []).append(number)
        for error, (first, *others) in numbers.items():
            yield f"event {first}{f' and {len(others)} more' if others else ''} MISSED: {error}"
        if self.plan.events and self.costs and not numbers and not any(cost.requests for cost in self.costs):
            yield "load MISSED: no request ended in any window, so nothing was measured"

    def _unexcused_failures(self) -> str:
        """Describe the failed requests that neither an event, a search nor a term allows; "" if there are none."""
        if self.plan.events:
            before = [row for _, row in event_costs.numbered(self.costs[:1]) if row.command != event_costs.REST]
            if allows_failures(self.plan.terms, before):
                return ""
            failed, requests = sum(row.failures.total() for row in before), sum(row.requests for row in before)
            return f"{failed:,} of {requests:,} failed before the first event"
        has_term = any(term.measure == FAILURES and not term.name for term in self.plan.terms)
        return f"{self.failed:,} failed" if self.failed and not has_term and not self.plan.finds_limit else ""

    @property
    def held(self) -> bool:
        return not self.missed

    @property
    def exit_code(self) -> int:
        return 0 if self.held else self.code_on_error or 1

    def figures(self, cluster: str, shares: Sequence[str]) -> list[str]:
        """Return the lines about the test as a whole. ``shares`` is the table of requests by node.

        After a search, the first table shows the highest step that held.
        """
        window, rate_per_s = self.window, self.plan.rate_per_s
        if self.steps:
            shown = limit.best(self.steps) or self.steps[-1]
            window, rate_per_s, shares = shown.window, shown.rate_per_s, ()
        loop = f"open loop, {rate_per_s:,.10g} a second offered" if rate_per_s else "closed loop"
        if self.rate_varies:
            loop = f"open loop, {window.due / window.seconds:,.0f} a second offered on average"
        lines = [f"{cluster}, {window.seconds:.1f} s, {loop}", *window.latencies.lines(window.seconds)]
        lines += [*window.empty_lines(), *shares, *window.generator_lines()]
        if self.lost_users_s and not rate_per_s and not self.shortfall:
            lines.append(f"WARNING: {self._lost_users}")
        if self.plan.finds_limit:
            by_rate = sorted(self.steps, key=lambda step: step.rate_per_s)
            lines += ["", limit.HEAD, *map(limit.row, by_rate), *limit.conclusion(self.steps)]
        return lines

    def table(self, zero_s: float) -> list[str]:
        """Return the lines of the table of events, if there is one. Its times count from ``zero_s``."""
        if not any(cost.requests for cost in self.costs):
            return []
        return ["", *event_costs.lines(self.costs, zero_s), *([] if self.plan.rate_per_s else [CLOSED_LOOP])]

    @property
    def met(self) -> list[str]:
        """The lines of what was checked and has held: the recorded clients' history, and terms of the requirement."""
        lines = verdict_lines([finding for finding in self.findings if finding.held])
        if self.history is not None and self.history.validity is Validity.VALID:
            lines.insert(0, f"recorded clients: {self.history.sentence}")
        return lines

    def conclusion(self) -> list[str]:
        """Return the last lines of a test: what has held, what was missed, and the verdict."""
        return [*self.met, *self.missed, f"verdict: {PASSED if self.held else FAILED}"]
