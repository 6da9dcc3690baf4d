"""Fills a test's ``Timeline`` with the cluster's conditions and resource use. Each function runs until it is killed."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeVar

from gevent import sleep, spawn
from gevent.pool import Group
from gevent.util import wrap_errors

from dkv_harness.load.cluster.under_load import UnderLoad
from dkv_harness.load.measurements.timeline import LEADS, Condition, Poll, Timeline

T = TypeVar("T")

POLL_S = 0.25
"""How often the cluster is polled for the chart. Elections take longer, so none is missed."""
PROCESSES_S = 0.1
"""How often the state of the nodes' processes is polled, unless the cluster is calm. A poll costs a millisecond."""


def conditions(cluster: UnderLoad, timeline: Timeline, users: Callable[[], int], tasks: Group) -> None:
    """Poll the cluster for its leader and faults. ``users`` counts the running users.

    A poll of the nodes waits a second for a silent one, so a paused node would appear in the chart only after its
    effect. The process states are therefore polled separately, and recorded with the latest poll of the nodes. If that
    poll's leader was killed or paused since the poll began, it is left out, also if it runs again by now.
    """
    poll = Poll(())
    poll_began_s = noted_s = time.monotonic()
    harmed_s: dict[str, float] = {}

    def note() -> None:
        nonlocal noted_s
        harmed = cluster.harmed()
        noted_s = time.monotonic()
        harmed_s.update({each.node: noted_s for each in harmed})
        outdated = {Condition.of(node, LEADS) for node, at_s in harmed_s.items() if at_s >= poll_began_s}
        polled = [each for each in poll.conditions if each not in outdated]
        timeline.note_poll(time.time(), [*polled, *harmed], users(), poll.voters)

    def keep_polling() -> None:
        nonlocal poll, poll_began_s
        while True:
            began_s = time.monotonic()
            poll = _shielded(cluster.poll)
            poll_began_s = began_s
            note()
            sleep(POLL_S)

    timeline.note_poll(time.time(), (), 0)  # The chart begins now, however long the first poll takes.
    tasks.spawn(keep_polling)
    while True:
        sleep(PROCESSES_S)
        if not cluster.is_calm() or time.monotonic() - noted_s > POLL_S + PROCESSES_S:
            note()


def usage(cluster: UnderLoad, timeline: Timeline) -> None:
    while True:
        timeline.used(time.time(), _shielded(cluster.usage))
        sleep(1.001 - time.time() % 1)


def _shielded(poll: Callable[[], T]) -> T:
    """Call ``poll`` in a greenlet of its own, which runs to its end even if the caller is killed.

    A poll asks the nodes from a pool of threads. A kill within ``threading`` can release a lock that another one holds.
    """
    result: T | Exception = spawn(wrap_errors(Exception, poll)).get()
    if isinstance(result, Exception):
        raise result
    return result
