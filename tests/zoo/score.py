"""The score: how many mutants of a set one ``chaos --budget`` finds, with no option chosen for them.

A budget for each mutant would take hours, so the nodes and the clients carry the whole set. A violation ends the
budget. Its mutant is then identified and switched off, and the same command resumes: it keeps the valid runs and
repeats the failed plan. The mutants are read from a file, so that ``chaos`` takes the nodes for the same program.

Only runs without a violation use up the budget. So a missed mutant has been through all plans of one budget.
"""

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from enum import IntEnum
from pathlib import Path
from statistics import median

import msgspec
from dkv_harness.chaos.seeds import ROWS
from dkv_harness.chaos.triage import Result, Row
from dkv_harness.experiment.files import load_verdict
from dkv_harness.history.records import Check, Validity

from tests.zoo import effects, suspects
from tests.zoo.effects import CARRIED, EFFECTS
from tests.zoo.node import SCORE_FOLDER
from tests.zoo.score_sheet import NOBODY, Finding, Sheet, Spent, Violation
from tests.zoo.trials import ROOT

STARTUP = Path(__file__).with_name("startup")
SHEET = "score.json"
LOG = "chaos.log"
POLL_S = 0.1
"""Less than a node needs to start, so that the effects of two runs do not mix."""
STOP_S = 20.0
"""How long an interrupted ``chaos`` may take to end its nodes."""
UNUSED_S = 15.0
"""A budget ends early, to leave time for a slow recovery. A resumed one counts anew, so it is ended from here."""


class Exit(IntEnum):
    """How a call ends. 1 is an error, and 2 wrong usage."""

    COMPLETE = 0
    OUT_OF_TIME = 3
    NEEDS_BLAME = 4


class Scorer:
    """One call's work on the score in ``folder``, which begins as ``blank``. ``options`` go to every ``chaos``."""

    def __init__(self, folder: Path, blank: Sheet, options: Sequence[str], limit_s: float) -> None:
        self._folder = folder.absolute()
        self._options = options
        self._deadline = time.monotonic() + limit_s
        self.sheet = blank
        folder.mkdir(parents=True, exist_ok=True)
        if (folder / SHEET).exists():
            self.sheet = msgspec.json.decode((folder / SHEET).read_bytes(), type=Sheet)

    def blame(self, names: Sequence[str]) -> None:
        """Close the open violation on the caller's word."""
        if self.sheet.open is None:
            raise SystemExit("no violation is open: leave --blame out")
        run = self._folder / self.sheet.open.folder
        acted = effects.read(run / EFFECTS)
        if wrong := set(names) - {NOBODY, *acted}:
            raise SystemExit(f"{', '.join(wrong)} did not act in {run}: name one of {', '.join([*acted, NOBODY])}")
        checks = _violated(run)
        self._close({name: suspects.likeliest_check(name, checks, acted) for name in names}, "named")

    def work(self, replays_max: int) -> Exit:
        sheet = self.sheet
        began = time.monotonic()
        try:
            while not sheet.is_complete:
                if sheet.open is not None:
                    if (stop := self._identify(sheet.open, replays_max)) is not None:
                        return stop
                elif self._has_time():
                    self._resume_budget()
                else:
                    return Exit.OUT_OF_TIME
            return Exit.COMPLETE
        finally:
            sheet.wall_s += time.monotonic() - began
            self._save()

    def _has_time(self) -> bool:
        """Whether a usual run still fits into this call. One that is cut off is wasted."""
        usual_s = median([run.time_s for run in self.sheet.runs.values()] or [0.0])
        return time.monotonic() + usual_s < self._deadline

    def _resume_budget(self) -> None:
        """Let the budget go on until a violation, its end, or the end of this call."""
        sheet = self.sheet
        out = self._folder / "budget"
        (out / ROWS).unlink(missing_ok=True)
        seen = 0
        with self._chaos(sheet.left, out, "--budget", f"{sheet.budget_s:g}s", "--seed", str(sheet.seed)) as chaos:
            began = time.monotonic()
            while time.monotonic() < self._deadline:
                code = _wait(chaos, POLL_S)
                for row in _rows(out)[seen:]:
                    seen += 1
                    if row.result is Result.NEW:
                        _wait(chaos, STOP_S)
                        self._open(row, out / row.folder, time.monotonic() - began)
                        return
                    if not row.kept or row.seed not in sheet.runs:
                        self._charge(row, time.monotonic() - began)
                    began = time.monotonic()
                    if not self._has_time():
                        return
                if code is not None and (code not in (0, 2) or not seen):
                    raise SystemExit(f"chaos ended with exit code {code}: see {self._folder / LOG}, and call again")
                if code is not None or sheet.spent_s + time.monotonic() - began > sheet.budget_s - UNUSED_S:
                    sheet.is_spent = True
                    return

    def _charge(self, row: Row, time_s: float) -> None:
        acted = sorted(effects.read(self._folder / EFFECTS))
        (self._folder / EFFECTS).write_text("")
        self.sheet.runs[row.seed] = Spent(row.result, round(time_s, 1), acted)
        print(f"seed {row.seed}: {row.result}; {self.sheet.spent_s:.0f} s of the budget are spent", flush=True)
        self._save()

    def _open(self, row: Row, run: Path, time_s: float) -> None:
        """Move a failed run out of the budget, which will therefore repeat its plan."""
        kept = run.rename(self._folder / f"violation-{len(self.sheet.findings) + 1}")
        (self._folder / EFFECTS).rename(kept / EFFECTS)
        self.sheet.open = Violation(kept.name, row.seed, round(self.sheet.spent_s + time_s))
        self._save()

    def _identify(self, violation: Violation, replays_max: int) -> Exit | None:
        """Credit the violation by its keys, or else replay one more suspect. Return why the call must end, if so."""
        run = self._folder / violation.folder
        acted = effects.read(run / EFFECTS)
        checks = _violated(run)
        culprits = {name: check for check in checks if (name := suspects.culprit(check, acted))}
        if culprits:
            self._close(culprits, "key")
            return None
        ranked = suspects.ranked(checks[0], acted, self.sheet.unnoticed)
        untried = [name for name in ranked if name not in violation.replayed]
        if not untried or len(violation.replayed) >= replays_max:
            print(*(f"{check.name} (key {check.key}): {check.sentence}" for check in checks), sep="\n")
            print(f"Acted, the likeliest first: {ranked}. Not found alone: {violation.replayed}.")
            print(f"See {run}, and call again with --blame NAME, --blame {NOBODY} or more --replays.")
            return Exit.NEEDS_BLAME
        if not self._has_time():
            return Exit.OUT_OF_TIME
        return self._replay(violation, untried[0])

    def _replay(self, violation: Violation, name: str) -> Exit | None:
        out = self._folder / f"{violation.folder}-{name}"
        shutil.rmtree(out, ignore_errors=True)
        with self._chaos([name], out, "--replay", str(self._folder / violation.folder)) as chaos:
            if _wait(chaos, self._deadline - time.monotonic()) is None:
                return Exit.OUT_OF_TIME
        violation.replayed.append(name)
        if (checks := _violated(out)) and name in effects.read(self._folder / EFFECTS):
            self._close({name: checks[0]}, "replay")
        return None

    def _close(self, culprits: dict[str, Check], how: str) -> None:
        violation = self.sheet.open
        assert violation is not None, "there is no violation to credit"
        for name, check in culprits.items():
            self.sheet.findings.append(Finding(name, violation, check.name, how))
            print(f"seed {violation.seed}: {name} ({how}); {check.name}: {check.sentence}", flush=True)
        self.sheet.open = None
        self._save()

    @contextmanager
    def _chaos(self, mutants: Sequence[str], out: Path, *options: str) -> Iterator[subprocess.Popen[bytes]]:
        """Run ``chaos`` with these mutants, and interrupt it if it outlasts the block."""
        (self._folder / CARRIED).write_text("\n".join(mutants))
        (self._folder / EFFECTS).write_text("")
        paths = os.pathsep.join([str(STARTUP), str(ROOT), str(ROOT / "harness")])
        environment = {**os.environ, "PYTHONPATH": paths, SCORE_FOLDER: str(self._folder)}
        command = [sys.executable, "-m", "dkv_harness", "chaos", *options, *self._options, "--out", str(out)]
        with (
            (self._folder / LOG).open("ab") as log,
            subprocess.Popen(command, cwd=ROOT, env=environment, stdout=log, stderr=log) as chaos,
        ):
            try:
                yield chaos
            finally:
                chaos.terminate()
                if _wait(chaos, STOP_S) is None:
                    chaos.kill()

    def _save(self) -> None:
        part = self._folder / f"{SHEET}.part"
        part.write_bytes(msgspec.json.format(msgspec.json.encode(self.sheet)))
        part.replace(self._folder / SHEET)


def _wait(process: subprocess.Popen[bytes], timeout_s: float) -> int | None:
    with suppress(subprocess.TimeoutExpired):
        process.wait(timeout_s)
    return process.returncode


def _rows(out: Path) -> list[Row]:
    """The budget's results so far, or none while their file is being written."""
    try:
        return msgspec.json.Decoder(Row).decode_lines((out / ROWS).read_bytes())
    except FileNotFoundError, msgspec.DecodeError:
        return []


def _violated(run: Path) -> list[Check]:
    verdict = load_verdict(run)
    if verdict is None:
        return []
    return [check for check in verdict.checks if check.validity is Validity.INVALID]
