"""Recognises nodes that were removed from the cluster but are still in the roster (the testbed's node list).

This happens after ``dkv leave`` or ``dkv remove``, or when a removal by the testbed is interrupted. Such a node exits
with code 0 whenever it is started. The testbed drops it from the roster only after such an exit, because until then a
user may empty the node's data directory to let it join again.
"""

from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.survey.survey import Member, State, Survey

_LOGGED_REASONS = ("stopping: left the cluster", "stopping: this node was removed from the cluster")
LOG_LINES = 50
"""How many lines at the end of a node's log are searched for the reason why it stopped.

A shutdown logs only a few lines.
"""


def according_to_leader(run_dir: RunDir, survey: Survey) -> tuple[str, ...]:
    """Return the stopped nodes that, according to the leader, were removed from the cluster.

    These are the nodes that were once ready, but that the leader no longer lists as members. Crashed nodes are not
    included. With ``--cluster-size``, a node that was replaced stays a non-voting member for a while, so it is not
    returned yet. The leader's list of learners is not used, because a removed node remains in that list for a while.
    """
    if survey.is_adapted or survey.leader is None or survey.leader.status is None:
        return ()
    members = {*survey.voters, *survey.leader.status.versions}
    stopped = [member.name for member in survey.members if member.state in (State.STOPPED, State.KILLED)]
    return tuple(name for name in stopped if name not in members and run_dir.was_ready(name))


def among(run_dir: RunDir, survey: Survey) -> list[str]:
    """Return the nodes that are not running and were removed from the cluster.

    A node counts as removed if either the leader's member list or the node's own log shows that.
    """
    logged = [member.name for member in survey.members if member.pid is None and has_logged_removal(run_dir, member)]
    return [*dict.fromkeys([*according_to_leader(run_dir, survey), *logged])]


def has_logged_removal(run_dir: RunDir, member: Member) -> bool:
    """Whether the log of the node's last process says that it stopped because it was removed from the cluster.

    This check works even if the cluster has no leader.
    """
    lines = run_dir.log_tail(member.name, LOG_LINES, member.log_start)
    return any(reason in line for line in lines for reason in _LOGGED_REASONS)
