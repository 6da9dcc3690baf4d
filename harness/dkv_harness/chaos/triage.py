"""Sorts the verdicts of many seeds into new violations, known ones and the rest, and summarises them. No I/O."""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from enum import StrEnum
from statistics import median
from xml.etree import ElementTree

import msgspec

from dkv.errors import VerdictExit
from dkv.notation import counted
from dkv_harness.chaos import liveness
from dkv_harness.chaos.coverage import Coverage, covered_by
from dkv_harness.checker.explanation import NEWER
from dkv_harness.experiment.invariants import GONE, STUCK
from dkv_harness.history.records import Check, Validity, Verdict
from dkv_harness.runtime.terminal import clean


class Known(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An entry in the file of known violations.

    It matches a violated check whose name is in ``checks`` and whose message matches the regular expression
    ``sentence``. Violations are not identified by seed, because a seed does not reproduce an outcome.
    """

    name: str
    checks: tuple[str, ...]
    sentence: str = ""

    def __post_init__(self) -> None:
        try:
            re.compile(self.sentence)
        except re.error as error:
            raise ValueError(f"`sentence` is not a regular expression: {error}") from error

    def covers(self, check: Check) -> bool:
        """Whether this entry matches the check.

        If the check lists several findings, such as crashes, all of them must match.
        """
        findings = check.detail.get("all") or [check.sentence]
        return check.name in self.checks and all(map(self._matches, findings))

    def _matches(self, finding: str) -> bool:
        """Whether this entry matches the message ``finding``, in its current wording or that of any earlier release.

        So an upgrade does not turn a known violation into a new one.
        """
        former = (finding.replace(NEWER, ""), finding.replace(STUCK, GONE), liveness.in_released_wording(finding))
        wordings = (finding, *former)
        return any(re.search(self.sentence, wording) for wording in wordings)


class KnownFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The TOML file of known violations."""

    known: tuple[Known, ...] = ()


class Result(StrEnum):
    """The outcome of one seed, in order of decreasing severity."""

    NEW = "new"
    TROUBLE = "trouble"
    UNKNOWN = "unknown"
    KNOWN = "known"
    VALID = "valid"


EXITS = {Result.NEW: VerdictExit.INVALID, Result.TROUBLE: VerdictExit.TROUBLE, Result.UNKNOWN: VerdictExit.UNKNOWN}
WORDS = {
    Result.NEW: "with a new violation",
    Result.TROUBLE: "could not be run",
    Result.UNKNOWN: "undecided",
    Result.KNOWN: "with known violations only",
    Result.VALID: "valid",
}


class Row(msgspec.Struct, frozen=True, omit_defaults=True):
    """The result of one seed, which is one line in seeds.jsonl.

    - ``found_s``: when the violation was found, counted from the start of the load.
    - ``ok``: the number of operations that succeeded.
    - ``assumptions``: the run's assumptions that did not hold.
    - ``kept``: whether the verdict was reused from an earlier command.
    - ``varied``, ``folder``: with ``--budget``, how the run differs from the others, and its directory.
    - ``elapsed_s``: how long the run's load lasted, or 0 if that is unknown.
    """

    seed: int
    result: Result
    sentence: str = ""
    known: tuple[str, ...] = ()
    found_s: float | None = None
    ok: int = 0
    faults: int = 0
    assumptions: tuple[str, ...] = ()
    kept: bool = False
    varied: str = ""
    folder: str = ""
    elapsed_s: float = 0.0


def row_of(seed: int, verdict: Verdict, known: Sequence[Known]) -> Row:
    """Classify one seed's verdict.

    It counts as known only if every violated check is known, so that an old bug cannot hide a new one.
    """
    figures = verdict.statistics
    ok = figures["ok"]
    faults = sum(covered_by(verdict).faults.values())
    elapsed_s = figures.get("elapsed_s", 0.0)  # A run that the budget has cut off has none.
    if verdict.validity is Validity.VALID:
        failed = tuple(f"{each.name}: {each.sentence}" for each in verdict.assumptions if not each.held)
        return Row(seed, Result.VALID, ok=ok, faults=faults, assumptions=failed, elapsed_s=elapsed_s)
    if verdict.validity is Validity.UNKNOWN:
        return Row(seed, Result.UNKNOWN, verdict.sentence, ok=ok, faults=faults, elapsed_s=elapsed_s)
    violated = [check for check in verdict.checks if check.validity is Validity.INVALID]
    new = [check for check in violated if not any(entry.covers(check) for entry in known)]
    names = tuple(dict.fromkeys(entry.name for entry in known if any(map(entry.covers, violated))))
    shown = (new or violated)[0]
    found_s = round(figures.get("violation_seen_s") or max(shown.time_s or 0.0, elapsed_s), 1)
    result = Result.NEW if new else Result.KNOWN
    return Row(seed, result, f"{shown.name}: {shown.sentence}", names, found_s, ok, faults, elapsed_s=elapsed_s)


def worst_failure(rows: Sequence[Row]) -> Row | None:
    """Return the first row with the most severe result, which decides the exit code. None if the exit code is 0."""
    for result in EXITS:
        for row in rows:
            if row.result is result:
                return row
    return None


def exit_code(rows: Sequence[Row]) -> int:
    """Return the exit code for the most severe result."""
    failure = worst_failure(rows)
    return VerdictExit.VALID if failure is None else EXITS[failure.result]


def totals(rows: Sequence[Row], planned: int, known: Sequence[Known]) -> list[str]:
    """Return the sentences that summarise all rows."""
    if not rows:
        return ["No run has a result."]
    counts = Counter(row.result for row in rows)
    seeds = counted(planned, "seed") if len(rows) == planned else f"{len(rows)} of {planned} seeds"
    faults = sum(row.faults for row in rows)
    lines = [
        f"{seeds}: {', '.join(f'{counts[result]} {WORDS[result]}' for result in Result if counts[result])}.",
        f"{sum(row.ok for row in rows):,} operations succeeded. Faults that were seen to take effect: {faults:,}.",
    ]
    if kept := sum(row.kept for row in rows):
        lines.append(f"Skipped: {counted(kept, 'seed')} with a verdict kept from before.")
    if failed := Counter(each.partition(":")[0] for row in rows for each in row.assumptions):
        names = ", ".join(f'"{name}" in {count}' for name, count in failed.most_common())
        lines.append(f"Valid runs that tested less than planned, by unmet assumption: {names}.")
    if times_s := [row.found_s for row in rows if row.found_s is not None]:
        lines.append(f"Median time to a violation, of the runs that found one: {median(times_s):.1f} s.")
    for name in dict.fromkeys(entry.name for entry in known):
        runs = sum(name in row.known for row in rows)
        lines.append(f"Known, {'seen in ' + counted(runs, 'run') if runs else 'not seen'}: {name}")
    return lines


def markdown(rows: Sequence[Row], sentences: Sequence[str], coverage: Coverage) -> str:
    """Render a CI job's summary: the totals, the runs that were not valid, the coverage, and failed assumptions."""
    lines = ["## Chaos", "", *(f"- {sentence}" for sentence in sentences)]
    if shown := [row for result in Result for row in rows if row.result is result is not Result.VALID]:
        lines += ["", "| seed | result | why |", "|---|---|---|"]
        lines += [f"| {row.seed} | {row.result} | {_escaped(_why(row))} |" for row in shown]
    lines += ["", "| covered | how often |", "|---|---|"]
    lines += [f"| {title} | {_escaped(counts)} |" for title, counts in coverage.table()]
    if left_out := coverage.left_out():
        lines += ["", "Left out:", "", *(f"- {_escaped(sentence)}" for sentence in left_out)]
    if doubted := [row for row in rows if row.assumptions]:
        lines += ["", "| valid seed | assumptions that did not hold |", "|---|---|"]
        lines += [f"| {row.seed} | {_escaped('; '.join(row.assumptions))} |" for row in doubted]
    return "\n".join(lines) + "\n"


def _why(row: Row) -> str:
    """Return the message that explains a seed's result.

    With ``--budget`` it also names the run's folder. An undecided run is retried in a second folder, so the folder
    cannot be guessed from the seed.
    """
    return f"{row.sentence} (in {row.folder}: {row.varied})" if row.folder else row.sentence


def _escaped(text: str) -> str:
    return re.sub(r"([\\|<`*\[])", r"\\\1", clean(" ".join(text.split())))


def junit(rows: Sequence[Row], reports: Mapping[int, str], dropped: Mapping[int, str]) -> str:
    """Render JUnit XML with a test case for each seed.

    A known violation is marked as skipped, which is how pytest reports an expected failure. ``reports`` has the
    report.txt of each seed that did not pass, for a CI system to show with the failure. ``dropped`` has the seeds that
    were started but have no result, with the reason. They are marked as skipped too.
    """
    tags = {Result.NEW: "failure", Result.TROUBLE: "error", Result.UNKNOWN: "error", Result.KNOWN: "skipped"}
    suite = ElementTree.Element("testsuite", name="chaos", tests=str(len(rows) + len(dropped)))
    suite.set("time", f"{sum(row.elapsed_s for row in rows):.3f}")
    for row in rows:
        case = ElementTree.SubElement(suite, "testcase", classname="chaos", name=f"seed {row.seed}")
        case.set("time", f"{row.elapsed_s:.3f}")
        if row.result in tags:
            report = "\n".join(map(clean, reports.get(row.seed, "").splitlines()))
            ElementTree.SubElement(case, tags[row.result], message=clean(_why(row))).text = report
    for seed, why in dropped.items():
        case = ElementTree.SubElement(suite, "testcase", classname="chaos", name=f"seed {seed}", time="0.000")
        ElementTree.SubElement(case, "skipped", message=clean(why))
    for name, tag in (("failures", "failure"), ("errors", "error"), ("skipped", "skipped")):
        suite.set(name, str(len(suite.findall(f"testcase/{tag}"))))
    ElementTree.indent(suite)
    return ElementTree.tostring(suite, encoding="unicode") + "\n"
