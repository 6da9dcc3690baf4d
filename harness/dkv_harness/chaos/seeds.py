"""Runs a *series*: the many runs of ``--seeds`` or ``--budget``.

It prints a line for each seed and rewrites the summary files, so they are up to date if the command is interrupted.
"""

import shlex
import sys
import textwrap
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from dkv.notation import counted
from dkv_harness.chaos import triage
from dkv_harness.chaos.coverage import Coverage, Scope, covered_by, faults_by_reason
from dkv_harness.chaos.triage import Known, KnownFile, Result, Row
from dkv_harness.errors import HarnessError, UsageError
from dkv_harness.exits import Results
from dkv_harness.experiment.files import PLAN
from dkv_harness.history import text
from dkv_harness.history.records import Verdict
from dkv_harness.report.files import PAGE, TEXT
from dkv_harness.report.summary import replay_command, steps
from dkv_harness.runtime.terminal import clean

ROWS = "seeds.jsonl"
SUMMARY = "summary.md"
JUNIT = "junit.xml"
TROUBLES_MAX = 3
"""The command stops after this many consecutive seeds that could not be run, since the rest would fail likewise."""
WIDTH = 120
"""The line width at which the coverage summary is wrapped."""


@dataclass(frozen=True)
class Attempt:
    """One run of a series, with its verdict or the error that prevented one. See ``Row`` for the other fields."""

    seed: int
    path: Path
    outcome: Verdict | HarnessError | OSError
    kept: bool = False
    varied: str = ""


@dataclass(frozen=True)
class Series:
    """The runs of one ``--seeds`` or ``--budget`` command. Iterating over ``attempts`` executes them one by one."""

    title: str
    attempts: Iterable[Attempt]
    coverage: Coverage
    place: Callable[[Sequence[Row]], str]
    """A function that takes the results so far, and returns the progress prefix for the newest result's output line."""
    planned: int | None = None
    """The number of seeds to run, or None for ``--budget``.

    A ``--budget`` series runs until its time is up, or until it finds a new violation.
    """
    seed: int | None = None
    """The seed from which ``--budget`` derives its runs' seeds, or None for another kind of series."""
    spending: Callable[[], str] | None = None
    """A function that returns a sentence on how much of the time of ``--budget`` is used up."""


def of_seeds(seeds: Sequence[int], attempt: Callable[[int], Attempt], coverage: Coverage) -> Series:
    """Return the series that has one run for each seed."""

    def place(rows: Sequence[Row]) -> str:
        return f"{len(rows):>{len(str(len(seeds)))}}/{len(seeds)}  seed {rows[-1].seed:<{len(str(max(seeds)))}}"

    return Series(f"{counted(len(seeds), 'seed')}, one line per seed", map(attempt, seeds), coverage, place, len(seeds))


def run_all(series: Series, known_file: Path | None, out: Path, *, as_json: bool) -> int:
    """Do the runs of a series, and return the exit code."""
    summary = _Summary(series, load_known(known_file) if known_file else (), out)
    rows = summary.rows
    results = Results()
    if not as_json:
        print(f"{series.title}; output in {out}", file=sys.stderr)
    warn_of(series.coverage.scope.unavailable)
    try:
        for attempt in series.attempts:
            with results.writing("the summary"):
                summary.add(attempt)
                summary.write()
                print(msgspec.json.encode(rows[-1]).decode() if as_json else summary.last_line())
            if [row.result for row in rows[-TROUBLES_MAX:]] == [Result.TROUBLE] * TROUBLES_MAX:
                break
            if series.planned is None and rows[-1].result is Result.NEW:
                break
    except KeyboardInterrupt:
        summary.is_interrupted = True
        with results.writing("the summary"):
            summary.write()  # Also without a row, or the files of an earlier command would pass for this one's.
        if rows and not as_json:
            with results.writing("the totals"):
                print(summary.text())
        raise
    with results.writing("the summary"):
        summary.write()
    with results.writing("the totals"):
        print(summary.json() if as_json else summary.text())
        if not as_json and results.code(triage.exit_code(rows)) == 0:
            print("PASSED")
    return results.code(triage.exit_code(rows))


def warn_of(unavailable: Mapping[str, str]) -> None:
    """Name the kinds of fault that this machine cannot inject, with the remedies."""
    for sentence in faults_by_reason(unavailable):
        print(f"WARNING: left out on this machine: {clean(sentence)}", file=sys.stderr)


class _Summary:
    """The results of a series so far, as files and as output."""

    def __init__(self, series: Series, known: Sequence[Known], out: Path) -> None:
        self.rows: list[Row] = []
        self.is_interrupted = False
        self._series = series
        self._coverage = series.coverage
        self._known = known
        self._out = out
        self._reports: dict[int, str] = {}
        self._paths: dict[int, Path] = {}
        self._steps: dict[int, list[str]] = {}

    def add(self, attempt: Attempt) -> None:
        if isinstance(attempt.outcome, Verdict):
            row = triage.row_of(attempt.seed, attempt.outcome, self._known)
            self._coverage.add(attempt.outcome)
            self._steps[attempt.seed] = steps(attempt.outcome)
        else:
            row = Row(attempt.seed, Result.TROUBLE, str(attempt.outcome))
        self._paths[row.seed] = attempt.path
        folder = attempt.path.name if attempt.varied else ""
        self.rows.append(msgspec.structs.replace(row, kept=attempt.kept, varied=attempt.varied, folder=folder))
        if row.result is not Result.VALID and (report := attempt.path / TEXT).is_file():
            self._reports[row.seed] = report.read_text("utf-8", "replace")

    def write(self) -> None:
        self._out.mkdir(parents=True, exist_ok=True)
        (self._out / ROWS).write_bytes(msgspec.json.Encoder().encode_lines(self.rows))
        (self._out / SUMMARY).write_text(triage.markdown(self.rows, self._totals(), self._coverage), "utf-8")
        (self._out / JUNIT).write_text(triage.junit(self.rows, self._reports, self._coverage.dropped), "utf-8")

    def last_line(self) -> str:
        row = self.rows[-1]
        why = ", ".join(row.known) if row.result is Result.KNOWN else row.sentence
        words = clean(": ".join(filter(None, (row.varied, why))))
        place = self._series.place(self.rows)
        return f"{place}  {row.result:<7} {row.ok:>7} ok {row.faults:>3} faults  {words}".rstrip()

    def text(self) -> str:
        """Return the summary for the terminal: the totals, followed by the worst failure.

        If nothing failed, the totals are followed by a list of what was not tested. The file ``SUMMARY`` has the
        details.
        """
        totals = ["", *self._totals()]
        path = f"  {self._out / SUMMARY}"
        if (failure := triage.worst_failure(self.rows)) is not None:
            return "\n".join([*totals, path, "", *self._failure_lines(failure)])
        untested = [_untested_line(category, names) for category, names in self._coverage.untested().items()]
        return "\n".join([*totals, *untested, path])

    def _failure_lines(self, row: Row) -> list[str]:
        run = self._paths[row.seed]
        lines = [*map(clean, self._steps.get(row.seed, ()))]
        lines += ["FAILED", f"Seed {row.seed}, {triage.WORDS[row.result]}: {clean(row.sentence)}"]
        if (run / PLAN).is_file():
            # A run without a verdict has no report, but its folder has the nodes' logs.
            lines.append(f"  {run / PAGE if (run / PAGE).is_file() else run}")
            lines.append("  " + replay_command(str(run), is_violation=row.result is Result.NEW))
        if row.result is Result.NEW:
            lines.append(f"  dkv-harness chaos --shrink {shlex.quote(str(run))}")
        return lines

    def json(self) -> str:
        totals = {
            "ok": triage.exit_code(self.rows) == 0,
            "run": str(self._out),
            **{str(result): sum(row.result is result for row in self.rows) for result in Result},
            "kept": sum(row.kept for row in self.rows),
            "covered": self._coverage.total,
            "left_out": self._coverage.left_out(),
            **({} if self._series.seed is None else {"budget_seed": self._series.seed}),
        }
        return msgspec.json.encode(totals).decode()

    def _totals(self) -> list[str]:
        totals = triage.totals(self.rows, self._series.planned or len(self.rows), self._known)
        totals += [f"Seed {seed} was started, but has no verdict." for seed in self._coverage.dropped]
        if self._series.spending is not None:
            totals.append(self._series.spending())
        if self.is_interrupted:
            totals.append("The command was interrupted.")
        return totals


def episodes_text(verdict: Verdict, interruptions: Collection[tuple[str, str]]) -> str:
    """Return the report on a single run's episodes.

    If the run has a violation, it lists the steps that led there. Otherwise it says what the episodes have tested.
    """
    if lines := steps(verdict):
        return "\n".join(["", *map(clean, lines), ""])
    coverage = Coverage(Scope(interruptions=interruptions), covered_by(verdict))
    return "\n".join([*_coverage_lines(coverage.episode_rows(), coverage.left_out_of_episodes()), ""])


def _untested_line(category: str, names: Sequence[str]) -> str:
    """Return one line that lists the untested items of a category, with as many of the ``names`` as fit."""
    start = f"Untested {category} ({len(names)}): "
    return start + textwrap.shorten(", ".join(names), WIDTH - len(start), placeholder=" …", break_on_hyphens=False)


def _coverage_lines(table: Sequence[tuple[str, str]], left_out: Sequence[str]) -> list[str]:
    width = max((len(title) for title, _ in table), default=0)
    lines = ["", *(_wrapped(f"{title:<{width}}  ", counts) for title, counts in table)]
    if left_out:
        lines += ["", "Left out:", *(_wrapped("- ", sentence) for sentence in left_out)]
    return lines


def _wrapped(start: str, words: str) -> str:
    indent = " " * len(start)
    return textwrap.fill(clean(words), WIDTH, initial_indent=start, subsequent_indent=indent, break_on_hyphens=False)


def load_known(path: Path) -> tuple[Known, ...]:
    """Read the TOML file of known violations. Raises UsageError if it is malformed."""
    try:
        return msgspec.toml.decode(text.clean(path.read_bytes()), type=KnownFile).known
    except (msgspec.DecodeError, text.NoText) as error:
        raise UsageError(
            f"{path} cannot be read ({error}): each [[known]] table needs `name` and a list `checks`, and may have a "
            "regular expression `sentence`"
        ) from None
