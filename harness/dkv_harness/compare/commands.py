"""Implements ``dkv-harness compare``, whose options are defined in ``cli/compare.py``."""

import os
import sys
from collections.abc import Sequence
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from random import Random
from typing import Any
from urllib.parse import quote

import msgspec

from dkv_harness.compare import comparison, curves, formatting, history, ordering, quantities, trend
from dkv_harness.compare.history import History, Kept
from dkv_harness.compare.rows import Comparison
from dkv_harness.errors import Refused, UsageError, how_to_install
from dkv_harness.exits import Results
from dkv_harness.results import recording
from dkv_harness.results.changes import DEFAULTS, Thresholds
lazy from dkv_harness.compare import page

PAGE = "report.html"


def compare(before: Path, after: Path, *, as_json: bool, thresholds: Thresholds = DEFAULTS) -> int:
    """Print how run ``after`` differs from run ``before``, and return the exit code. Raises HarnessError."""
    if curves.is_curve(before) or curves.is_curve(after):
        found = curves.compare(before, after, Random(0), thresholds)
    else:
        runs = recording.read(before), recording.read(after)
        found = comparison.compare(*runs, Random(runs[0].seed), thresholds)
    print(msgspec.json.encode(_document(found, found.undecided)).decode() if as_json else formatting.text(found))
    return found.exit_code


def compare_history(paths: Sequence[Path], *, out: Path | None, as_json: bool, thresholds: Thresholds) -> int:
    """Judge the last load test against the earlier ones, and return the exit code. Raises HarnessError."""
    page_path = _page_path(out) if out else None
    # The same command must work again if a pattern such as runs/* matches the directory of the page.
    own = {page_path.resolve().parent} if page_path else set()
    paths = [path for path in paths if path.resolve() not in own or (path / recording.MANIFEST).exists()]
    if not paths:
        raise UsageError(f"{out} is the directory of the page: name the directories of the load tests too")
    tests = [_read(path, is_last=False) for path in paths]
    places = ordering.by_number([test.name for test in tests], [quantities.second_of(test.run) for test in tests])
    if places:
        paths = [paths[place] for place in places]
        tests = [tests[place] for place in places]
    if tests[-1].run is None:
        _read(paths[-1], is_last=True)  # It raises the reason.
    found = replace(history.judge(tests, thresholds), is_reordered=places is not None)
    if as_json:
        document = _document(found.last.comparison, found.undecided)
        document |= {"runs": list(trend.records(found)), "since": found.since.name if found.since else None}
        document["is_reordered"] = found.is_reordered
        print(msgspec.json.encode(document).decode())
    else:
        print(trend.text(found))
    results = Results()
    if page_path:
        with results.writing("the page"):
            _write_page(page_path, found, paths)
    return results.code(found.exit_code)


def _document(found: Comparison | None, undecided: str) -> dict[str, Any]:
    return {"rows": found.rows if found else (), "warnings": found.warnings if found else (), "undecided": undecided}


def _read(path: Path, *, is_last: bool) -> Kept:
    """Read one load test. An earlier one that has left no result must not fail all the comparisons after it."""
    name = path.resolve().name
    only_tests = "only kept load tests (--dkv-out) have a history. Compare two such runs at a time, without --out"
    if curves.is_curve(path):
        raise Refused(f"{path} is the output of `measure`, and {only_tests}")
    try:
        run = recording.read(path)
    except Refused:
        if is_last:
            raise
        return Kept(name, None)
    if not run.is_load_test and not run.results:
        raise Refused(f"{path} is a run of `bench`, and {only_tests}")
    if is_last and not run.results:
        raise Refused(f"{path} has no {recording.RESULT}, so it cannot be judged against a history: repeat that test")
    return Kept(name, run if run.results else None, is_accepted=(path / trend.ACCEPTED).exists())


def _page_path(out: Path) -> Path:
    """Return the file for ``--out``, which names either that file or its directory. Raises HarnessError."""
    if missing := [package for package in ("gevent", "matplotlib") if find_spec(package) is None]:
        raise Refused(f"the page cannot be drawn without {' and '.join(missing)}: {how_to_install('load')}")
    path = out if out.suffix == ".html" else out / PAGE
    if path.name == PAGE and ((path.parent / recording.MANIFEST).exists() or curves.is_curve(path.parent)):
        raise UsageError(f"{path.parent} holds a run, whose report would be replaced: choose another --out")
    return path


def _write_page(path: Path, found: History, runs: Sequence[Path]) -> None:
    reports = [_link(path, run / PAGE) for run in runs]
    path.parent.mkdir(parents=True, exist_ok=True)
    recording.write_atomically(path, page.render(found, reports).encode(errors="backslashreplace"))
    print(f"trend: {path}", file=sys.stderr)


def _link(page: Path, report: Path) -> str:
    """Return a report's URL relative to the page, so that both can be moved together; "" if there is no report."""
    return quote(os.fsencode(os.path.relpath(report, page.parent))) if report.is_file() else ""
