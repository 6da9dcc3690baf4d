"""The subcommands ``add``, ``leave``, ``remove`` and ``transfer``, which change the members or the leader.

They use the nodes' HTTP API, as an operator would. The command line calls them, and so do the membership faults,
through ``DkvSystem``. The *roster* is the testbed's own list of the cluster's nodes.
"""

from concurrent.futures import wait
from functools import partial
from typing import Any

from dkv.notation import counted
from dkv.runtime.daemon_thread import in_thread
from dkv_harness.cluster.access import security
from dkv_harness.cluster.access.exchange import Reply, Unanswered, exchange
from dkv_harness.cluster.cluster import Cluster
from dkv_harness.cluster.configuration.roster import HERE, Place
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.supervision.control import ask
from dkv_harness.errors import Refused, Undecided
from dkv_harness.survey.catch_up_deadline import CatchUpDeadline
from dkv_harness.survey.gossip import described
from dkv_harness.survey.survey import Member, Survey

CHANGE_S = 30.0
"""The default timeout for a membership change. It restarts whenever the copying of data makes progress.

A ``timeout_s`` that the caller passes explicitly is not extended in this way.
"""
PROGRESS_S = 0.5
"""How often the progress of a removal is polled."""
ANSWER_S = 2.0
"""The margin by which the client's timeout exceeds the node's timeout for a request.

The node therefore times out first, and its reply says what it was waiting for.
"""


LEADER_CHANGED = (307, 503)
"""The HTTP statuses with which a leader answers a request if it has been deposed meanwhile."""

NO_MEMBER = 404
"""The HTTP status of a request to remove a node that is already no longer a member.

The leader may have removed the node automatically (its autopilot). The node's process must still be stopped.
"""


def add(cluster: Cluster, place: Place | None = None, timeout_s: float | None = None) -> list[str]:
    """Start a new node under the next unused name, and wait until it is a voter."""
    roster = cluster.run_dir.load()
    place = place or (cluster.places(roster.next_number) if roster else HERE)
    with cluster.operator.acting("add") as added:
        name = start_joiner(cluster.run_dir, place)
        added.append(name)
        cluster.say(f"waiting until {name} is a voter")
        deadline = _deadline(timeout_s, name)
        survey = cluster.wait_until(lambda s: _votes(s, name), deadline, f"{name} to become a voter", [name])
    member = survey.member(name)
    return [f"added {name} (pid {member.pid}, {member.url}): {counted(len(survey.voters), 'voter')} now"]


def start_joiner(run_dir: RunDir, place: Place) -> str:
    """Start a new node under the next unused name, and return that name."""
    with security.next_node_certified(run_dir, place.host):
        return str(ask(run_dir, "add", host=place.host, entry=place.entry)["name"])


def leave(cluster: Cluster, selector: str, timeout_s: float | None = None) -> list[str]:
    """Ask one node to leave, wait until its process has ended by itself, and drop it from the roster."""
    member = _one(cluster, selector)
    with cluster.operator.acting("leave", [member.name]):
        reply = _request_removal(cluster, member.name, member, "POST", "/leave", _deadline(timeout_s))
        if reply is not None and reply.status >= 300:
            raise Refused(f"{member.name} could not leave: {reply.error}")
        cluster.say(f"waiting until {member.name} has left")
        cluster.wait(
            lambda s: s.member(member.name).pid is None, timeout_s or CHANGE_S, f"{member.name} to leave and exit"
        )
    ended = cluster.survey().member(member.name)
    if ended.exit_code != 0:
        cluster.raise_if_dead(cluster.survey(), [member.name])
    seen = described(cluster.survey(detailed=True).member(member.name).gossip)
    ask(cluster.run_dir, "drop", name=member.name)
    gossip = f" (gossip state: {seen})" if seen else ""
    return [f"{member.name} left the cluster and exited{gossip}; its files stay until `clean`"]


def remove(cluster: Cluster, selector: str, timeout_s: float | None = None) -> list[str]:
    """Have the leader remove a node, running or not. Then stop its process and drop it from the testbed's node list.

    The node may already have been removed, for example by an earlier request whose reply was lost. It is then only
    stopped and dropped. A leader cannot remove itself. So if ``selector`` is a role that selects the leader, the
    leadership is transferred first.
    """
    survey = cluster.survey_for("leader", selector)
    name = cluster.choose_one(selector, survey).name
    leader = _leader(survey)
    if name == leader.name and selector != name:
        leader = _leader_other_than(cluster, name)
    with cluster.operator.acting("remove", [name]):
        reply = _request_removal(cluster, name, leader, "DELETE", f"/nodes/{name}", _deadline(timeout_s))
        if reply is not None and reply.status >= 300 and reply.status != NO_MEMBER:
            raise Refused(f"{leader.name} could not remove {name}: {reply.error}")
        cluster.say(f"waiting until {name} is no longer a voter")
        cluster.wait(
            lambda s: s.leader is not None and not _votes(s, name), timeout_s or CHANGE_S, f"{name} to be removed"
        )
    stopped = cluster.stop(name) if cluster.survey().member(name).pid is not None else []
    ask(cluster.run_dir, "drop", name=name)
    done = f"removed {name} from the cluster"
    if reply is not None and reply.status == NO_MEMBER:
        done = f"{name} had already been removed"
    return [done, *stopped, f"the files of {name} stay until `clean`"]


def transfer(cluster: Cluster, name: str | None, timeout_s: float = CHANGE_S) -> list[str]:
    """Transfer the leadership to another node. Return messages for the user.

    ``name`` is a node name, or a role such as ``follower``. If it is None, the most up-to-date follower is chosen.
    """
    survey = cluster.survey_for("leader")
    leader = _leader(survey)
    target = cluster.choose_one(name, survey, avoids_leader=True) if name else _best_follower(survey, leader)
    if target.name == leader.name:
        return [f"{leader.name} is already the leader"]
    with cluster.operator.acting("transfer", [leader.name, target.name]):
        reply = _call(cluster, leader, "POST", "/leader", {"target": target.name}, timeout_s=timeout_s)
        if reply is not None and reply.status >= 300:
            raise Refused(f"{leader.name} could not transfer its leadership: {reply.error}")
        cluster.say(f"waiting until {target.name} leads")
        after = cluster.wait(
            lambda s: s.leader is not None and s.leader.name == target.name, timeout_s, f"{target.name} to lead"
        )
    return [f"{leader.name} handed the leadership to {target.name} (term {survey.term} → {after.term})"]


def _deadline(timeout_s: float | None, *nodes: str) -> CatchUpDeadline:
    return CatchUpDeadline(timeout_s or CHANGE_S, nodes, is_fixed=timeout_s is not None)


def _request_removal(
    cluster: Cluster, name: str, asked: Member, method: str, path: str, deadline: CatchUpDeadline
) -> Reply | None:
    """Ask the node ``asked`` to remove the node ``name`` from the cluster, and return the reply.

    After a timeout or a change of leader, the request is retried as long as the replicas of ``name`` are still being
    moved to other nodes. Retries go to the current leader. The exception is a node that was asked to remove itself: it
    gets the retries too, and finds the leader on its own.
    """
    what = f"the replicas of {name} to move"

    def may_retry() -> bool:
        return deadline.has_progressed and deadline.remaining_s > ANSWER_S and not cluster.cancelled.is_set()

    while True:
        timeout_s = min(max(deadline.remaining_s, PROGRESS_S), CHANGE_S)
        request = in_thread(partial(_call, cluster, asked, method, path, timeout_s=timeout_s))
        while wait([request], PROGRESS_S).not_done:
            cluster.follow_progress(deadline, cluster.survey(), what)
        try:
            reply = request.result()
            has_lost_leader = asked.name != name and (reply is None or reply.status in LEADER_CHANGED)
            if not has_lost_leader or not may_retry():
                return reply
        except Undecided:
            if not may_retry():
                raise
        cluster.cancelled.wait(PROGRESS_S)
        survey = cluster.survey_for("leader")
        if survey.leader is not None and name not in survey.voters and survey.member(name).pid is None:
            return None  # It was removed just as the request ended.
        if asked.name != name:
            asked = _leader_other_than(cluster, name)


def _leader_other_than(cluster: Cluster, name: str) -> Member:
    """Wait for a leader other than ``name``, the node that is being removed, and return that leader.

    A leader cannot remove itself. So if ``name`` wins the election, the leadership is transferred away from it.
    """
    survey = cluster.wait(lambda now: now.leader is not None, CHANGE_S, f"a leader to finish the removal of {name}")
    if _leader(survey).name == name:
        transfer(cluster, None)
        survey = cluster.survey_for("leader")
    return _leader(survey)


def _votes(survey: Survey, name: str) -> bool:
    return survey.leader is not None and name in survey.voters


def _one(cluster: Cluster, selector: str) -> Member:
    chosen = cluster.choose(selector, lambda member: member.status is not None, cluster.survey_for(selector))
    if len(chosen) != 1:
        raise Refused(f"this command works on one node at a time, but {selector!r} selects {len(chosen)}")
    if chosen[0].pid is None:
        raise Refused(
            f"{chosen[0].name} is not running, so it cannot leave by itself: `dkv-harness remove` takes it out"
        )
    return chosen[0]


def _leader(survey: Survey) -> Member:
    if survey.leader is None:
        raise Refused("there is no leader, and only a leader can do that; `dkv-harness status` shows why")
    return survey.leader


def _best_follower(survey: Survey, leader: Member) -> Member:
    able = [(m.status.applied_index, m) for m in survey.members if m.status and m.name in survey.voters and m != leader]
    if not able:
        raise Refused("there is no other voter that could lead")
    return max(able, key=lambda pair: pair[0])[1]


def _call(
    cluster: Cluster, member: Member, method: str, path: str, body: Any = None, *, timeout_s: float
) -> Reply | None:
    """Send a request to a node. Return None if it was sent but not answered, as when a leaving node exits first."""
    headers = {"X-DKV-Timeout": f"{min(timeout_s, CHANGE_S):.3f}"}
    try:
        reply = exchange(member.rest, method, path, body, timeout_s + ANSWER_S, headers, cluster.credentials)
    except Unanswered as error:
        if error.sent:
            return None
        raise Refused(f"{member.name} cannot be reached: {error}") from error
    if reply.status == 504:
        raise Undecided(f"{member.name}: {reply.error}")
    return reply
