"""Counts how often dkv's nodes reached rare replication and storage states, from their status and logs. No I/O.

A run that never reaches such a state has not tested the code that handles it, so the summary lists the states that were
not reached.
"""

import re
from collections.abc import Iterable, Mapping

from dkv_harness.survey.status import NodeStatus

IN_STATUS = {
    "short_appends": "append short of the commit index",
    "full_windows": "full replication window",
    "retried_snapshots": "retried snapshot transfer",
}
IN_LOG = {
    "installed snapshot": re.compile(rb"installed a snapshot"),
    "start with a torn record": re.compile(rb"the journal ends with a torn record"),
    "start with several segments": re.compile(rb"read the log from the journal and [\d,]+ segments"),
    "damaged checkpoint read": re.compile(
        rb"(?:the checkpoint (?:at|that) |/checkpoint-\d)[^\n]*(?:It rejoins once|it is being rewritten)"
    ),
}


class StatusCounts:
    """Keeps the highest value of each rare-state counter that each node process has reported in its status.

    Increments between the last poll and the exit of a process are lost.
    """

    def __init__(self) -> None:
        self._highest: dict[tuple[str, int, str], int] = {}

    def feed(self, statuses: Mapping[str, NodeStatus]) -> None:
        for node, status in statuses.items():
            for field, count in status.catch_up.items():
                key = node, status.pid, field
                self._highest[key] = max(count, self._highest.get(key, 0))

    def totals(self) -> dict[str, int]:
        totals = dict.fromkeys(IN_STATUS.values(), 0)
        for (_, _, field), count in self._highest.items():
            if field in IN_STATUS:
                totals[IN_STATUS[field]] += count
        return totals


def in_logs(logs: Iterable[bytes]) -> dict[str, int]:
    totals = dict.fromkeys(IN_LOG, 0)
    for log in logs:
        for state, pattern in IN_LOG.items():
            totals[state] += len(pattern.findall(log))
    return totals
