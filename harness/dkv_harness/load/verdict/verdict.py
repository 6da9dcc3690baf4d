"""The ``Verdict`` on a load test, with its result record, its printed tables and its exit code. Pure.

Only its ``reasons`` decide whether the test has failed. The terminal output, the exit code, the HTML pages and the
saved files are all based on them.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import cached_property
from typing import NamedTuple

import msgspec

from dkv_harness.history.records import Check, Validity
from dkv_harness.load.counters import profiling
from dkv_harness.load.counters.bottleneck import LoadedApplication
from dkv_harness.load.counters.latency import success_lines
from dkv_harness.load.counters.profiling import Evidence
from dkv_harness.load.counters.requirement import Finding, verdict_lines
from dkv_harness.load.counters.window import Window
from dkv_harness.load.options.flags import Plan
from dkv_harness.load.pacing import limit
from dkv_harness.load.pacing.limit import Step
from dkv_harness.load.verdict import by_window, profile_text
from dkv_harness.load.verdict.differences import Difference, Subject
from dkv_harness.load.verdict.screen import Line, Rank, lines
from dkv_harness.results import event_table, repetitions, stalls_by_name
from dkv_harness.results.causes import Profile
from dkv_harness.results.event_result import REST, WARM_UP, EventResult, numbered
from dkv_harness.results.load_record import LoadRecord
from dkv_harness.results.record import Affects, Caveat, FailureMessage, Result, StageResult, stage_table
from dkv_harness.runtime.masking import masked
from dkv_harness.runtime.terminal import clean, table

LOST_USERS = "the users of silent workers stopped sending, which cost {:.1f} s of the whole load"
OVERTIME = (
    "failures lasted beyond the last event, so the load continued for {:.1f} s; only Locust's own tables have that time"
)
PASSED = "PASSED"
FAILED = "FAILED"
CLOSED_LOOP = "users wait for their answers, so they send less during a stall: slow % and p99 understate it"


class Cause(Enum):
    """The kinds of reasons for which a test fails.

    Each value is a pair whose first element starts the printed line. For example, CRASH is printed as ``cluster MISSED:
    …``.
    """

    CRASH = "cluster", auto()
    SERVICE_CRASH = "service", auto()
    STOPPED_EARLY = "test", auto()
    EVENT = "events", auto()
    HISTORY = "recorded clients", auto()
    GUARANTEE = "guarantee", auto()
    TERM = "requirement", auto()
    NO_RATE = "limit", auto()
    FAILURES = "requests", auto()
    NO_RECOVERY = "requests", auto()
    UNCOUNTED = "requests", auto()
    NO_LOAD = "load", auto()
    USERS_STOPPED = "load", auto()
    TASK_RAISED = "locustfile", auto()
    LISTENER_RAISED = "locustfile", auto()
    OWN_EXIT_CODE = "locustfile", auto()
    UNFINISHED = "workers", auto()
    DEFECT = "dkv", auto()
    UNSAVED = "files", auto()


class Reason(NamedTuple):
    """One reason why a test has failed.

    It is printed as a line such as ``requests MISSED: <detail>``. If ``heading`` is set, it replaces the text before
    the colon.
    """

    cause: Cause
    detail: str
    heading: str = ""

    def __str__(self) -> str:
        return f"{self.heading or f'{self.cause.value[0]} MISSED'}: {self.detail}"


@dataclass(frozen=True)
class Verdict:
    """The result of a test, based on its last measurement window, or on its ``steps`` with ``--dkv-find-limit``."""

    plan: Plan
    window: Window
    reasons: Sequence[Reason]
    findings: Sequence[Finding] = ()
    costs: Sequence[EventResult] = ()
    """The table of events, with a row for each repetition."""
    steps: Sequence[Step] = ()
    history: Check | None = None
    lost_users_s: float = 0
    code_on_error: int = 1
    overtime_s: float = 0
    """How long the load continued after the last listed event, to see whether the failures would stop."""
    caveats: Sequence[Caveat] = ()
    profile: Profile = field(default_factory=Profile)
    """The resource profile of the measurement window that ``explained`` returns."""
    evidence: Evidence = field(default_factory=Evidence)
    stored_keys: int | None = None
    load: LoadRecord | None = None
    differences: Sequence[Difference] = ()
    allowed_failures: str = ""
    """Why the test passes although requests failed."""
    elections: int | None = None
    fleet: str = ""
    """The size and the rate of the test's fleets in words, or "" if it had none."""
    stages: Sequence[StageResult] = ()
    rate_varies: bool = False
    """Whether the test has had several rates, by a ramp or by an edit."""

    def differing(self, subject: Subject) -> str:
        """Return the observed and the asked value, such as "6 of 500 users", or "" if they do not differ."""
        return next((each.short for each in self.differences if each.subject is subject), "")

    @cached_property
    def event_rows(self) -> list[EventResult]:
        """The table of events as it is shown and kept, with one row for all repetitions of an event."""
        return repetitions.summarised(self.costs)

    @property
    def warnings(self) -> list[str]:
        return [caveat.text for caveat in self._all_caveats]

    @property
    def _all_caveats(self) -> list[Caveat]:
        """The ``caveats``, and the warnings of the events' commands, which a terminal shows below their table."""
        of_events = (Caveat(masked(text), (Affects.EVENTS,)) for text in event_table.event_warnings(self.costs))
        return [*self.caveats, *of_events]

    @property
    def _shown_step(self) -> Step:
        return limit.best(self.steps) or self.steps[-1]

    @property
    def shown(self) -> Window:
        """The measurement window whose requests are reported.

        With ``--dkv-find-limit``, it is that of the highest rate that met the requirement.
        """
        return self._shown_step.window if self.steps else self.window

    @property
    def explained(self) -> Window:
        """The measurement window for which the cause of the latency is diagnosed.

        After a search for the limit, it is that of the lowest rate that failed.
        """
        missed = limit.lowest_missed(self.steps)
        return missed.window if missed else self.shown

    @cached_property
    def result(self) -> Result:
        explained = self.explained
        diagnosis = profiling.diagnosis_of(explained, self.profile, self.plan.terms, self.plan.level, self.evidence)
        stall_ms = max((cost.stall_ms for cost in self.costs[1:] if cost.stall_ms is not None), default=None)
        listed = self.costs[: len(self.plan.schedule) + 1] if self.plan.events else []
        windows = by_window.results(self.plan.terms, listed, self.evidence.requests())
        is_of_application = not (self.plan.has_our_users or self.plan.has_fleet)
        services = self.profile.services if self.evidence.is_of_service else {}
        application = LoadedApplication(services) if is_of_application else None
        why_not_light = self.load.observed.why_not_light if self.load else ""
        return msgspec.structs.replace(
            self.shown.latencies.result(self.shown.seconds),
            nodes=explained.by_node.record(explained.seconds, self.evidence.names, explained.latencies.reads),
            stall_ms=stall_ms,
            is_stall_endless=stall_ms == math.inf,
            limit=limit.record(self.steps, self.plan.terms, diagnosis, why_not_light, application)
            if self.steps
            else None,
            dkv_requests=profiling.dkv_requests_of(self.shown, self.evidence.resources) if is_of_application else None,
            stages=tuple(self.stages),
            profile=self.profile,
            diagnosis=diagnosis,
            warnings=tuple(self._all_caveats),
            held=self.held,
            missed=tuple(self.missed),
            stored_keys=self.stored_keys,
            events=tuple(windows[1:]),
            load=self.load,
            elections=self.elections,
            allowed_failures=self.allowed_failures if self.held else "",
            undisturbed=windows[0] if windows else None,
            terms={finding.term.text: finding.held for finding in self.findings},
            failure_messages=tuple(FailureMessage(*key, text) for key, text in self.shown.messages.items()),
            broken_guarantees=self._broken_guarantees,
        )

    @property
    def _broken_guarantees(self) -> tuple[str, ...]:
        causes = {Cause.GUARANTEE}
        if self.history and self.history.validity is Validity.INVALID:
            causes.add(Cause.HISTORY)
        return tuple(str(reason) for reason in self.reasons if reason.cause in causes)

    @property
    def causes(self) -> set[Cause]:
        return {reason.cause for reason in self.reasons}

    @property
    def missed(self) -> list[str]:
        return [*map(str, self.reasons)]

    @property
    def held(self) -> bool:
        return not self.reasons

    @property
    def exit_code(self) -> int:
        if self.causes == {Cause.LISTENER_RAISED} and self.code_on_error in (0, 1):
            return 2  # Locust's own code for that.
        return 0 if self.held else self.code_on_error or 1

    def figures(self, cluster: str, shares: Sequence[str]) -> list[str]:
        """Return the lines that summarise the whole test. They are those of ``ranked_figures``, without the display
        priorities.
        """
        return [line.text for line in self.ranked_figures(cluster, shares)]

    def ranked_figures(self, cluster: str, shares: Sequence[str]) -> list[Line]:
        """Return the lines about the test as a whole. ``shares`` is the table of requests by node."""
        result = self.result
        window = self.shown
        rate_per_s = self.plan.rate_per_s
        if self.steps:
            rate_per_s = self._shown_step.rate_per_s
            shares = ()
        loop = f"open loop, {rate_per_s:,.10g} per second offered" if rate_per_s else "closed loop"
        if self.rate_varies:
            loop = f"open loop, {window.due / window.seconds:,.0f} per second offered on average"
        if self.fleet:
            loop = f"{loop}, {self.fleet}" if rate_per_s else self.fleet
        latencies = window.latencies
        head, *rows = success_lines(result)
        duration = self.differing(Subject.TIME) or f"{window.seconds:.1f} s"
        headline = [cluster, duration, loop, self.differing(Subject.USERS), self.differing(Subject.KEYS)]
        found = [
            *lines(Rank.FIGURES, ", ".join(filter(None, headline)), head),
            *lines(Rank.NAMES, *rows[:-1]),
            *lines(Rank.FIGURES, *rows[-1:]),
            *lines(Rank.REMARKS, *latencies.remarks()),
            *lines(Rank.CODES if latencies.failure_count() else Rank.FIGURES, *latencies.failure_lines()),
            *lines(Rank.CODES, *(clean(str(message)) for message in result.failure_messages)),
            *lines(Rank.REMARKS, *window.empty_lines()),
            *lines(Rank.NODES, *shares),
            *lines(Rank.REMARKS, window.generator_line()),
        ]
        if self.stages:
            found += lines(Rank.ALWAYS, "", *table(stage_table(self.stages), 1))
        if self.plan.finds_limit:
            by_rate = sorted(self.steps, key=lambda step: step.rate_per_s)
            found += lines(Rank.PRINTED, "", limit.HEAD, *map(limit.row, by_rate))
            found += lines(Rank.ALWAYS, limit.conclusion(self.steps))
        if result.limit and result.limit.limited_by:
            found += lines(Rank.ALWAYS, f"limited by {result.limit.limited_by}")
        return found + profile_text.terminal_lines(result)

    def table(self, zero_s: float) -> list[str]:
        """Return the lines of the table of events. They are those of ``ranked_table``, without the display
        priorities.
        """
        return [line.text for line in self.ranked_table(zero_s)]

    def ranked_table(self, zero_s: float) -> list[Line]:
        """Return the lines of the table of events, if there is one. Its times count from ``zero_s``."""
        if not any(cost.requests for cost in self.costs):
            return []
        ranks = [Rank.ALWAYS] * event_table.HEAD_LINES
        for _, row in numbered(self.event_rows):
            is_outside = row.command in (WARM_UP, REST)
            ranks.append(Rank.OUTSIDE_WINDOWS if is_outside and not row.failures else Rank.ALWAYS)
        found = [
            *lines(Rank.FIGURES, ""),
            *map(Line, ranks, event_table.grid(self.event_rows, zero_s)),
            *lines(Rank.ALWAYS, event_table.legend(self.event_rows)),
            *lines(Rank.CODES, *event_table.wrapped(event_table.cut_off(self.event_rows))),
            *lines(Rank.ALWAYS, *event_table.wrapped(event_table.event_remarks(self.costs))),
        ]
        if Cause.NO_LOAD not in self.causes:
            found += lines(Rank.ALWAYS, *event_table.wrapped(event_table.generator_remarks(self.costs)))
        if self.plan.is_closed_loop:
            found += lines(Rank.ALWAYS, CLOSED_LOOP)
        if by_name := stalls_by_name.grid(self.event_rows):
            found += lines(Rank.STALLS_BY_NAME, "", *table(by_name, 1))
        if self.overtime_s:
            found += lines(Rank.ALWAYS, OVERTIME.format(self.overtime_s))
        return found

    @property
    def met(self) -> list[str]:
        """The output lines for the checks that passed: linearizability, the limits of ``--dkv-require``, and tolerated
        failures.
        """
        held = verdict_lines([finding for finding in self.findings if finding.held])
        if self.history is not None and self.history.validity is Validity.VALID:
            held.insert(0, f"recorded clients: {self.history.sentence}")
        if self.held and self.allowed_failures:
            held.append(self.allowed_failures)
        return held

    def conclusion(self) -> list[str]:
        """Return the last lines of a test: what has held, what was missed, and the verdict."""
        return [
            *self.met,
            *(f"WARNING: {each.text}" for each in self.caveats),
            *self.missed,
            f"verdict: {PASSED if self.held else FAILED}",
        ]
