"""Judges a finished load test, and produces its printed tables and its exit code. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from dkv_harness.history.records import Check, Validity
from dkv_harness.load import limit
from dkv_harness.load.flags import Plan
from dkv_harness.load.limit import Step
from dkv_harness.load.requirement import FAILURES, Finding, judge, verdict_lines
from dkv_harness.load.window import Window
from dkv_harness.measures import event_costs

LOST_USERS_S_MAX = 1.5
"""The load that a closed loop may lose to silent workers, in seconds of full load, or 1 % of the test if that is more.
It allows for one of two workers dying and its users being moved to the other.
"""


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
    def held(self) -> bool:
        has_limit = not self.plan.finds_limit or limit.best(self.steps) is not None
        is_whole = not self.shortfall and not any(cost.error for cost in self.costs)
        is_valid = self.history is None or self.history.validity is Validity.VALID
        return has_limit and is_whole and is_valid and all(finding.held for finding in self.findings)

    def exit_code(self, *, is_broken: bool) -> int | None:
        """Return Locust's exit code, or None to leave it to Locust, which exits with 1 if any request failed.

        Failed requests are acceptable in a search, in a test with events, and if the requirement has a term on all
        failures. The code is then 0 if the test held, unless a task or a listener raised an exception (``is_broken``).
        """
        if not self.held:
            return 1
        allows = self.plan.finds_limit or any(term.measure == FAILURES and not term.name for term in self.plan.terms)
        allows |= bool(self.plan.events)
        return 0 if allows and not is_broken else None

    def lines(self, cluster: str, shares: Sequence[str]) -> list[str]:
        """Return all lines of the printed report. ``shares`` is the table of requests by node.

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
        if self.costs:
            lines += ["", *event_costs.lines(self.costs)]
        if self.plan.finds_limit:
            by_rate = sorted(self.steps, key=lambda step: step.rate_per_s)
            lines += ["", limit.HEAD, *map(limit.row, by_rate), *limit.conclusion(self.steps)]
        return lines + self.conclusion()

    def conclusion(self) -> list[str]:
        """Return the verdict lines: on the recorded clients, the requirement, and any shortfall of the load."""
        lines = []
        if self.history is not None:
            validity = self.history.validity
            missed = "" if validity is Validity.VALID else f" MISSED linearizability ({validity})"
            lines.append(f"recorded clients{missed}: {self.history.sentence}")
        return lines + verdict_lines(self.findings) + ([f"load MISSED: {self.shortfall}"] if self.shortfall else [])
