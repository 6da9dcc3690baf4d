"""The table of each folder's share of the suite's time, which shows where a cheaper test would help most."""

from collections import Counter
from collections.abc import Iterable
from pathlib import PurePosixPath

from dkv_harness.runtime.terminal import table

DEPTH = 3
"""Deeper folders count towards their ancestor, such as ``tests/dkv/client``."""
SHARE_MIN = 0.01
"""Folders with less are summed up in one row."""


def lines(durations_s: Iterable[tuple[str, float]]) -> list[str]:
    """Return the table for these pairs of a test's id and a duration, with the largest share first."""
    folders_s: Counter[str] = Counter()
    for test, duration_s in durations_s:
        folder = PurePosixPath(test.partition("::")[0]).parent
        folders_s["/".join(folder.parts[:DEPTH])] += duration_s
    total_s = folders_s.total()
    rows = [(folder, time_s) for folder, time_s in folders_s.most_common() if time_s >= SHARE_MIN * total_s]
    if len(rows) < len(folders_s):
        rows.append(("all others", total_s - sum(time_s for _, time_s in rows)))
    cells = [(folder, f"{time_s:,.0f}", f"{time_s / total_s:.0%}") for folder, time_s in rows if total_s]
    return table([("folder", "seconds", "share"), *cells], numbers_from=1)
