"""Implements ``dkv-harness compare``, whose options are defined in ``cli/compare.py``."""

from __future__ import annotations

from pathlib import Path
from random import Random

import msgspec

from dkv_harness.compare import comparison, curves
from dkv_harness.results import recording
from dkv_harness.results.changes import DEFAULTS, Thresholds


def compare(before: Path, after: Path, *, as_json: bool, thresholds: Thresholds = DEFAULTS) -> int:
    """Print how run ``after`` differs from run ``before``, and return the exit code. Raises HarnessError."""
    if curves.is_curve(before) or curves.is_curve(after):
        found = curves.compare(before, after, Random(0), thresholds)
    else:
        runs = recording.read(before), recording.read(after)
        found = comparison.compare(*runs, Random(runs[0].seed), thresholds)
    if as_json:
        document = {"rows": found.rows, "warnings": found.warnings, "undecided": found.undecided}
        print(msgspec.json.encode(document).decode())
    else:
        print(comparison.text(found))
    return found.exit_code
