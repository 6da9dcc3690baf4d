"""Turns the exceptions of a test's processes into reasons for its verdict."""

from collections.abc import Iterator
from typing import Any

from dkv_harness.load.clients import open_files
from dkv_harness.load.patches.raised import DEFECT, LISTENER, OWN, RAISED, USER
from dkv_harness.load.verdict.verdict import Cause, Reason
from dkv_harness.runtime.masking import masked


def take_reasons(runner: Any) -> Iterator[Reason]:
    """Yield a failure reason for the exceptions raised in any Locust process, and then clear those exceptions.

    If they were not cleared, they would also fail later tests that are started from the web UI.
    """
    raised = RAISED.take()
    of_tasks = list(runner.exceptions.values())
    if of_tasks:
        yield Reason(Cause.TASK_RAISED, f"a task raised an exception: {masked(of_tasks[0]['msg'])}")
    elif USER in raised:
        yield Reason(Cause.TASK_RAISED, f"a user raised an exception: {raised[USER]}")
    if open_files.MESSAGE in raised.get(OWN, ""):
        yield Reason(Cause.NO_LOAD, f"Locust had too few open files to follow the cluster: {open_files.REMEDY}")
    elif OWN in raised:
        yield Reason(Cause.DEFECT, f"{DEFECT} ({raised[OWN]})")
    if LISTENER in raised:
        what = f": {raised[LISTENER]}" if raised[LISTENER] else "; the log of its process has the traceback"
        yield Reason(Cause.LISTENER_RAISED, f"a listener or a greenlet raised an exception{what}")
