"""Runs ``up`` in the foreground: reports changes until the user ends it, and then stops all nodes."""

import subprocess
import time

from dkv_harness.cluster import startup
from dkv_harness.cluster.access.links import Broken
from dkv_harness.cluster.cluster import Cluster
from dkv_harness.cluster.operator import GRACE_S
from dkv_harness.cluster.verbs import partitions
from dkv_harness.cluster.views.view import View
from dkv_harness.errors import HarnessError
from dkv_harness.runtime import terminal
from dkv_harness.survey.survey import Survey
from dkv_harness.survey.wording import changes

WATCH_S = 0.5
"""The interval at which ``up`` polls the nodes while it runs in the foreground.

Each poll sends a node two cheap requests, one for its status and one for its faults.
"""


class Ended(Exception):
    """Raised when the supervisor is gone: another command stopped the cluster, or the supervisor was killed."""


def watch(cluster: Cluster, supervisor: subprocess.Popen[bytes], survey: Survey, view: View) -> None:
    """Print every change in the cluster until standard output is closed.

    Raises Ended if the supervisor ends, and KeyboardInterrupt on a signal.
    """
    broken = Broken()
    while not terminal.unheard():
        time.sleep(WATCH_S)
        try:
            now, broken_now = partitions.survey_with_faults(cluster)
        except HarnessError:
            if supervisor.poll() is not None:
                raise Ended from None
            continue
        for sentence in (*_fault_changes(broken, broken_now), *changes(survey, now)):
            view.say(f"{time.strftime('%H:%M:%S')} {sentence}")
        survey = now
        broken = broken_now


def _fault_changes(before: Broken, after: Broken) -> list[str]:
    """Return the messages to print when the cluster's active faults go from ``before`` to ``after``.

    They describe the faults in ``after``, or say that all faults have ended. The list is empty if nothing has changed.
    """
    return [] if before == after else after.sentences() or [before.ended]


def stop(cluster: Cluster, supervisor: subprocess.Popen[bytes], view: View) -> None:
    """Stop all nodes; a second Ctrl-C kills them instead. Returns when none is left."""
    view.say("stopping all nodes (Ctrl-C again kills them)")
    try:
        startup.give_up(supervisor, GRACE_S)
    except KeyboardInterrupt:
        supervisor.kill()  # its nodes die with it
        supervisor.wait()
    view.say(f"stopped; the data stays in {cluster.run_dir.path}: `up` restarts the cluster, `clean` deletes it")
