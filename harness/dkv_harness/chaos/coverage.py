"""``Coverage`` adds up what the runs of a series have tested, and says what they left out and why. No I/O."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

import msgspec

from dkv.notation import counted
from dkv_harness.experiment.checks import WORK
from dkv_harness.faults.catalog import KINDS, chosen
from dkv_harness.faults.fault import Family
from dkv_harness.faults.plan.workloads import WORKLOADS
from dkv_harness.history.records import Check, Validity, Verdict
from dkv_harness.workloads.owners.model.promises import NEVER_CHECKED

KEY = "covered"
"""The key under which a verdict's statistics store what the run has tested (``Covered``)."""
NEW_LEADER = "new leader"
REPEAT = "repeated write"
MOVE = "moved slot"
TEAR = "torn write"


class Covered(msgspec.Struct, frozen=True, kw_only=True):
    """Counts of what one or more runs have tested, by name.

    A count of 0 means that the item was attempted or looked for, but never occurred.
    """

    workloads: dict[str, int] = {}
    """For each workload, the number of runs in which enough operations succeeded and the workload was judged."""
    operations: dict[str, int] = {}
    """For each kind of operation, the number of successes in the history."""
    faults: dict[str, int] = {}
    """For each kind of fault, how often it was seen to take effect."""
    states: dict[str, int] = {}
    """For each rare state of the cluster, how often it was observed. It may also have occurred unobserved."""
    checks: dict[str, int] = {}
    """For each check, the number of runs in which it passed."""
    promises: dict[str, int] = {}
    """For each guarantee in dkv's manual, how often it was tested, by scripts or by clients that verify their
    own keys.
    """
    inconclusive: dict[str, int] = {}
    """The scripts, watches and requests that ended without a verdict, by the reason or the error's code."""
    trials: dict[str, int] = {}
    """The trials of ``replies``: how many were ``planned``, ``tried``, ``conclusive`` and ``cancelled``."""
    episodes: dict[str, int] = {}
    """Counts for the fault episodes (``chaos --episodes``): how many steps ran, and how many of their checks passed."""
    interrupted: dict[str, int] = {}
    """For each pair of a Raft activity, such as an election, and a fault, how often the fault interrupted the activity.

    The function ``interruption`` builds the key from the pair.
    """
    missed_changes: dict[str, int] = {}
    """The number of membership changes that were requested while some node was faulty for the whole change."""
    skipped_checks: dict[str, int] = {}
    """The episodes' checks that could not be made, by their reason."""


def interruption(activity: str | None, obstacle: str | None) -> str:
    return f"{activity}: {obstacle}"


def tested_workloads(workloads: Collection[str], checks: Collection[Check]) -> dict[str, int]:
    """Return 1 for each workload that a run with these checks has tested, and 0 for the others.

    A workload counts as tested if enough operations succeeded and its own check was decided. The run's overall verdict
    does not show that. One violation decides the verdict even if other checks are undecided or were never made, and a
    series still passes if that violation is a known one.
    """
    decided = {check.name for check in checks if check.validity is not Validity.UNKNOWN}
    return {name: int({WORK, WORKLOADS[name].check or WORK} <= decided) for name in workloads}


def covered_by(verdict: Verdict) -> Covered:
    return msgspec.convert(verdict.statistics.get(KEY, {}), Covered)


@dataclass(frozen=True, kw_only=True)
class Scope:
    """What a series of chaos runs may test, as far as that is known before its first run."""

    kinds: Collection[str] = ()
    workloads: Collection[str] = ()
    unavailable: Mapping[str, str] = field(default_factory=dict)
    """The kinds of fault that were asked for but that this machine cannot inject, each with reason and remedy."""
    other_kinds: Mapping[str, str] = field(default_factory=dict)
    """The kinds of fault that this machine could inject but that the series does not use, each with the reason."""
    other_workloads: Collection[str] = ()
    """The system's workloads that the options exclude."""
    occasional_checks: Mapping[str, str] = field(default_factory=dict)
    """The checks that only some runs perform. Each has the explanation to print if no run of the series
    performed it.
    """
    interruptions: Collection[tuple[str, str]] = ()
    """The (Raft activity, fault) pairs that the series may test, such as an election that is interrupted by a crash."""


@dataclass
class Coverage:
    """What a series has tested so far."""

    scope: Scope
    total: Covered = field(default_factory=Covered)
    unjudged: list[str] = field(default_factory=list)
    """A sentence for each run that was started but is excluded from the results, for example because time ran out."""
    dropped: dict[int, str] = field(default_factory=dict)
    """The seeds that were begun but have no result at all, each with the reason."""

    def add(self, verdict: Verdict) -> None:
        """Add a run to the coverage, unless its verdict is undecided, because such a run proves nothing."""
        if verdict.validity is Validity.UNKNOWN:
            return
        held = [check.name for check in verdict.checks if check.validity is Validity.VALID and not check.why_not_run]
        covered = msgspec.structs.replace(covered_by(verdict), checks=dict.fromkeys(held, 1))
        for part, by_name in msgspec.structs.asdict(covered).items():
            sums = getattr(self.total, part)
            for name, count in by_name.items():
                sums[name] = sums.get(name, 0) + count

    def table(self) -> list[tuple[str, str]]:
        """Return the rows of the table, each a title and its counts."""
        fired = {kind: count for kind, count in self.total.faults.items() if count}
        families = {
            str(family): sum(n for kind, n in fired.items() if KINDS[kind].family is family) for family in Family
        }
        passed = [f'"{name}" in {counted(runs, "run")}' for name, runs in sorted(self.total.checks.items())]
        rows = [
            ("runs of each workload", _listed(self.total.workloads)),
            ("operations that succeeded", _listed(self.total.operations)),
            ("faults that fired", _listed(families)),
            ("kinds of fault that fired", f"{len(fired)} of {len({*self.scope.kinds, *fired})}"),
            ("rare states seen", _listed(self.total.states)),
            ("checks that passed", ", ".join(passed) or "none"),
        ]
        if self.total.promises:
            rows.append(("promises checked", _listed(self.total.promises)))
        if self.total.inconclusive:
            rows.append(("inconclusive scripts and watches", _listed(self.total.inconclusive)))
        if self.total.trials:
            rows.append(("trials of failed replies", _listed(self.total.trials)))
        return rows + self.episode_rows()

    def episode_rows(self) -> list[tuple[str, str]]:
        """Return the table's rows on episodes, if there were any."""
        total = self.total
        if not total.episodes:
            return []
        rows = [("episodes", f"{_listed(total.episodes)}, checks skipped {sum(total.skipped_checks.values()):,}")]
        for activity, counts in self._interruptions().items():
            rows.append((f"{activity} interrupted by", _listed(counts)))
        if total.missed_changes:
            rows.append(("changes that a node missed", _listed(total.missed_changes)))
        return rows

    def left_out_of_episodes(self) -> list[str]:
        """Return sentences that say what the fault episodes (``chaos --episodes``) did not test.

        One sentence per Raft activity, such as an election, lists the kinds of fault that never interrupted it. Further
        sentences give the reasons for which checks were skipped.
        """
        sentences = []
        for activity, counts in self._interruptions().items() if self.total.episodes else ():
            if never := [obstacle for obstacle, count in counts.items() if not count]:
                sentences.append(f"{activity}: never interrupted by {', '.join(never)}")
        skipped = self.total.skipped_checks.items()
        return sentences + [f"{counted(count, 'check')} skipped: {reason}" for reason, count in skipped]

    def _interruptions(self) -> dict[str, dict[str, int]]:
        by_activity: dict[str, dict[str, int]] = {}
        for activity, obstacle in self.scope.interruptions:
            count = self.total.interrupted.get(interruption(activity, obstacle), 0)
            by_activity.setdefault(activity, {})[obstacle] = count
        return by_activity

    def untested(self) -> dict[str, list[str]]:
        """Return what the options asked for but no decided run has tested, by category and without the reasons."""
        total = self.total
        scope = self.scope
        pairs = [interruption(*pair) for pair in scope.interruptions] if total.episodes else []
        untested = {
            "kinds of fault": [kind for kind in (*scope.unavailable, *scope.kinds) if not total.faults.get(kind)],
            "workloads": [name for name in scope.workloads if not total.workloads.get(name)],
            "operations": _never(total.operations),
            "rare states": _never(total.states),
            "checks and promises": [name for name in scope.occasional_checks if name not in total.checks]
            + _never(total.promises),
            "interruptions": [pair for pair in pairs if not total.interrupted.get(pair)],
        }
        return {category: names for category, names in untested.items() if names}

    def left_out(self) -> list[str]:
        """Return a sentence for each reason for which something was not tested."""
        idle = {
            kind: "planned, but not seen to fire" if kind in self.total.faults else "not tested"
            for kind in self.scope.kinds
            if not self.total.faults.get(kind)
        }
        runs = self.total.workloads
        occasional = self.scope.occasional_checks.items()
        others = (
            ("workloads", [name for name in self.scope.workloads if name not in runs], "not tested"),
            ("workloads", _never(runs), "stopped early, or too little succeeded"),
            ("workloads", self.scope.other_workloads, "not selected by the options"),
            ("operations", _never(self.total.operations), "never succeeded"),
            ("states", _never(self.total.states), "never seen"),
            ("promises", [f'"{name}"' for name in _never(self.total.promises)], "not checked"),
            ("promises on", NEVER_CHECKED if self.total.promises else (), "no chaos run checks them"),
        )
        return [
            *faults_by_reason({**self.scope.unavailable, **idle, **self.scope.other_kinds}),
            *(f"{what} {', '.join(names)}: {why}" for what, names, why in others if names),
            *(f'check "{name}": {why}' for name, why in occasional if name not in self.total.checks),
            *self.left_out_of_episodes(),
            *self.unjudged,
        ]


def faults_by_reason(reasons: Mapping[str, str]) -> list[str]:
    """Group kinds of fault by their reason in ``reasons``, and return one sentence for each reason.

    If all kinds of one family of faults have the same reason, the sentence names only the family.
    """
    sentences = []
    for reason in dict.fromkeys(reasons.values()):
        kinds = [kind for kind in KINDS if reasons.get(kind) == reason]
        whole = {family for family in Family if set(chosen([family])) <= set(kinds)}
        names = (f"{KINDS[kind].family} (all)" if KINDS[kind].family in whole else kind for kind in kinds)
        sentences.append(f"faults {', '.join(dict.fromkeys(names))}: {reason}")
    return sentences


def _never(by_name: Mapping[str, int]) -> list[str]:
    return [name for name, count in by_name.items() if not count]


def _listed(by_name: Mapping[str, int]) -> str:
    return ", ".join(f"{name} {count:,}" for name, count in sorted(by_name.items()) if count) or "none"
