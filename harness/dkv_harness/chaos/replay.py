"""Runs a plan until it shows a violation, for ``--replay RUN --reruns N``.

A plan fixes the operations and faults but not the timing of real processes, so one replay often misses a race.
"""

import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from dkv_harness.experiment.files import CLUSTER
from dkv_harness.history.records import Validity, Verdict
from dkv_harness.report import files as reports


class Replayed(NamedTuple):
    """The try that decides a replay's result, and the number of tries that were made."""

    path: Path
    verdict: Verdict
    tries: int


def until_violation(execute: Callable[[Path], Verdict], out: Path, tries_max: int) -> Replayed:
    """Run a plan up to ``tries_max`` times, in folders of ``out``, until it shows a violation.

    Return the try with the violation. If there is none, return the last undecided try, or else the last try.
    """
    undecided = None
    for number in range(1, tries_max + 1):
        path = out / f"try-{number}"
        verdict = execute(path)
        print(f"try {number} of {tries_max}: {verdict.validity}", file=sys.stderr)
        if verdict.validity is Validity.INVALID:
            return Replayed(path, verdict, number)
        if verdict.validity is Validity.UNKNOWN:
            undecided = Replayed(path, verdict, tries_max)
        if number < tries_max or undecided:  # Otherwise the caller reports this try, and needs its logs.
            _set_aside(path, verdict)
    return undecided or Replayed(path, verdict, tries_max)


def _set_aside(path: Path, verdict: Verdict) -> None:
    """Write the reports of one try. If it passed, delete the nodes' data, which may take hundreds of megabytes."""
    reports.write(path)
    if verdict.validity is Validity.VALID:
        shutil.rmtree(path / CLUSTER)
