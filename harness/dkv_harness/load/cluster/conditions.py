"""Polls the cluster under load for its leader, voters and faults.

The results are drawn in the test's chart. "The testbed" is ``dkv-harness``, if that is what runs the nodes.
"""

import math
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from dkv_harness.cluster.access import observe, removed_nodes, security
from dkv_harness.cluster.access.exchange import KeptConnections, Unanswered, exchange
from dkv_harness.cluster.access.links import Broken
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.definitions.simple_faults import SLOW_DISK
from dkv_harness.cluster.supervision.control import ask, services_in
from dkv_harness.cluster.verbs import partitions
from dkv_harness.errors import HarnessError
from dkv_harness.load.clients.targets import Access
from dkv_harness.load.counters.timeline import LEADERLESS, LEADS, SILENT, STARTING, Condition, Headline, Leader, Poll
from dkv_harness.results.causes import Fault, Limiter
from dkv_harness.survey import wording
from dkv_harness.survey.status import NO_LEADER, NodeStatus
from dkv_harness.survey.survey import Member, State, Survey, health

STATUS_S = 1.0
"""The timeout for a node's metrics or version. A slower node is left out."""
CALM_S = 2.0
CALM_POLL_S = 2.0
"""The interval between polls of all nodes once the cluster has had no command, change or fault for ``CALM_S``.

In between, only the leader is polled. The polls of all nodes find the problems that the leader cannot see.
"""
LEADER_S = 0.2
"""The timeout for asking a single node, such as the leader. A poll of all nodes waits longer."""
CONTACT_S = 0.6
"""How long a follower may go without replying to its leader before it is suspected to be unresponsive.

An idle follower replies within 0.45 s.
"""
NO_TESTBED = "the testbed does not answer"
NO_RIGHT = "the token may not read /status"
_NORMAL_STATES = (State.RUNNING, State.STOPPED)


def of_processes(run_dir: RunDir) -> list[Condition]:
    """Return a ``Condition`` (an entry for the test's chart) for each node or service that is paused,
    stopping, killed or dead.

    Only the testbed's supervisor is queried, so an unresponsive node cannot delay the call.
    """
    try:
        nodes = _processes(run_dir)
    except HarnessError:
        return []
    states = {node["name"]: observe.state_of(node) for node in nodes}
    states_told = [Condition.of(name, state) for name, state in states.items() if state not in _NORMAL_STATES]
    stopping = [f"{node['name']} stopping" for node in nodes if node["running"] and node["asked"] == "stop"]
    return [*states_told, *map(Condition, stopping)]


def _processes(run_dir: RunDir) -> list[dict[str, Any]]:
    state = ask(run_dir, "state")
    return [*state["nodes"], *services_in(state)]


def removed(run_dir: RunDir) -> list[str]:
    """Return the nodes that were removed from the cluster, and that the testbed still lists."""
    try:
        if all(member.pid for member in observe.processes(run_dir).members):
            return []
        survey = observe.survey(run_dir)
    except HarnessError:
        return []
    stopped = [member.name for member in survey.members if member.state is State.STOPPED]
    without_vote = [name for name in stopped if survey.voters and name not in survey.voters]
    return [*removed_nodes.among(run_dir, survey), *without_vote]


def active_faults(run_dir: RunDir, removed: Collection[str] = ()) -> list[Fault]:
    """Return the faults that ``dkv-harness status`` shows: those that were injected, and members that do not run."""
    try:
        broken = partitions.current_faults(run_dir)
        states = {node["name"]: observe.state_of(node) for node in _processes(run_dir)}
    except HarnessError:
        return []
    of_links = Broken(broken.cuts, broken.shapes, names=broken.names)
    of_disks = Broken(settings={SLOW_DISK.key: broken.flush_delays_s}, names=broken.names)
    slows = dict.fromkeys(of_links.sentences(), Limiter.NETWORK) | dict.fromkeys(of_disks.sentences(), Limiter.DISK)
    faults = [Fault(sentence, slows.get(sentence)) for sentence in broken.sentences()]
    for name, state in states.items():
        if state is not State.RUNNING and name not in removed:
            faults.append(Fault(Condition.of(name, state).label))
    return faults


class ClusterPoller:
    """Polls a cluster of the testbed for its leader, link faults, stopped voters and node problems.

    The states of the processes come from ``of_processes`` instead. Querying every node four times a second would take a
    fifth of the CPU time of a test at a moderate throughput. So while the cluster is *calm* (it has no fault and gets
    no command), most polls only ask the leader whether anything has changed.
    """

    def __init__(self, run_dir: RunDir) -> None:
        self.run_dir = run_dir
        self._kept = KeptConnections()
        self._known_pids: set[int] = set()
        """The pids of the node processes that are known to have finished starting.

        These are the processes that were running at the first poll, or have answered since. Any other process is
        reported as starting.
        """
        self._last = Poll(())
        self._polled_s = -math.inf
        self._leader: Member | None = None
        self._addresses: dict[str, str] = {}
        self._acts_bytes = 0
        self._changed_s = time.monotonic()

    def is_calm(self) -> bool:
        with suppress(OSError):
            if (size_bytes := self.run_dir.acts.stat().st_size) != self._acts_bytes:
                self._acts_bytes = size_bytes
                self._changed_s = time.monotonic()
        return time.monotonic() - self._changed_s > CALM_S

    def poll(self) -> Poll:
        if self.is_calm() and time.monotonic() - self._polled_s < CALM_POLL_S:
            if self._leader_sees_no_change():
                return self._last
            self._changed_s = time.monotonic()
        poll = self._ask_all()
        if poll != self._last or any(condition.is_fault for condition in poll.conditions):
            self._changed_s = time.monotonic()
        self._last = poll
        self._polled_s = time.monotonic()
        return poll

    def answers(self, node: str) -> bool:
        """Query ``node``, which must be known from the last poll, and return whether it now answers with a
        Raft role.
        """
        status = self._status_at(self._addresses[node]) if node in self._addresses else None
        return status is not None and bool(status.role)

    def close(self) -> None:
        self._kept.close()

    def _leader_sees_no_change(self) -> bool:
        if (leader := self._leader) is None or leader.status is None:
            return False
        return is_unchanged(leader.status, self._status_at(leader.rest, self._kept, pid=leader.pid))

    def _status_at(self, address: str, kept: KeptConnections | None = None, **expected: object) -> NodeStatus | None:
        with suppress(Unanswered, HarnessError):
            credentials = security.credentials(self.run_dir)
            reply = exchange(address, "GET", "/status", timeout_s=LEADER_S, credentials=credentials, kept=kept)
            return observe.status_of(reply, **expected)
        return None

    def _ask_all(self) -> Poll:
        run_dir = self.run_dir
        try:
            broken = partitions.current_faults(run_dir)
            survey = observe.survey(run_dir, kept=self._kept)
            serving = {node["pid"] for node in ask(run_dir, "state")["nodes"] if node["asked"] == "start"}
        except HarnessError:
            return Poll([Condition(NO_TESTBED)], headline=Headline(NO_TESTBED))
        as_in_status = replace(survey, cuts=broken.impassable)
        as_in_status = replace(as_in_status, removed=removed_nodes.according_to_leader(run_dir, as_in_status))
        survey = replace(survey, cuts=broken.cuts)  # A claimant that is cut off does not lead.
        self._leader = survey.leader
        self._addresses = {member.name: member.rest for member in survey.members}
        poll = _of_survey(survey, broken, serving, self._known_pids)
        nodes = [name for name in survey.names if name not in as_in_status.removed]
        return replace(poll, nodes=nodes, headline=headline_of(as_in_status), leaders=leaders_of(survey))


def headline_of(survey: Survey) -> Headline:
    return Headline(wording.headline(survey), health(survey))


def leaders_of(survey: Survey) -> dict[int, Leader]:
    leaders = {number: group.leader for number, group in (survey.groups or {1: survey}).items()}
    return {number: Leader(its.name, its.status.term or 0) for number, its in leaders.items() if its and its.status}


def is_unchanged(before: NodeStatus, now: NodeStatus | None) -> bool:
    """Whether a leader's status ``now`` shows no change since its status ``before``, and no problem.

    The node must still lead the same voters in the same term, and all its followers must have replied recently.
    """
    if now is None or now.troubles or (now.role, now.term, now.voters) != (before.role, before.term, before.voters):
        return False
    return all((peer.last_contact_s or 0) < CONTACT_S for peer in now.peers.values())


def _of_survey(survey: Survey, broken: Broken, serving: set[int], known_pids: set[int]) -> Poll:
    """Convert the cluster's status into the conditions (leader, faults) that the test's chart shows.

    The pids of the nodes that have answered are added to ``known_pids``.
    """
    faults = [*map(Condition, broken.sentences())]
    known_pids |= {member.pid for member in survey.members if member.pid and (member.status or not known_pids)}
    for member in survey.members:
        if member.pid and member.pid not in known_pids:
            faults.append(Condition.of(member.name, STARTING))
            continue
        if member.name not in survey.voters or member.state not in _NORMAL_STATES:
            continue  # It is joining or has left, or ``of_processes`` reports it.
        if member.state is State.STOPPED:
            faults.append(Condition.of(member.name, member.state))
        elif member.status is None and member.pid in serving:
            faults.append(Condition.of(member.name, SILENT))
    troubles = [(name, trouble.code) for name, trouble in survey.troubles if name in survey.voters]
    faults += [Condition(f"{name}: {code}") for name, code in troubles if code != NO_LEADER]
    leader = survey.leader.name if survey.leader else None
    return Poll([_leading(leader), *faults], survey.voters if leader else None)


def of_nodes(addresses: Sequence[str], access: Access, kept: KeptConnections | None = None) -> Poll:
    """Poll ``/status`` on a cluster that the testbed does not run. This shows faults' effects, but not their causes."""
    survey = observe.survey_nodes([Member(address, address, State.RUNNING) for address in addresses], access, kept=kept)
    answers = survey.answers
    silent = [address for address, its in answers.items() if its.status is None and its.error_code is None]
    faults = [Condition.of(address, SILENT) for address in silent]
    if any(its.error_code in ("UNAUTHORIZED", "FORBIDDEN") for its in answers.values()):
        return Poll([Condition(NO_RIGHT, is_fault=False), *faults], nodes=addresses, headline=Headline(NO_RIGHT))
    statuses = {address: its.status for address, its in answers.items() if its.status}
    faults += [Condition(f"{address}: {each.code}") for address in statuses for each in statuses[address].troubles]
    leader = survey.leader.name if survey.leader else None
    if any(len(status.groups) > 1 for status in statuses.values()):
        survey = replace(survey, table=observe.shard_table(survey, access, kept))
    voters = survey.voters if leader else None
    return Poll([_leading(leader), *faults], voters, addresses, _headline_by_name(survey), leaders_of(survey))


def _headline_by_name(survey: Survey) -> Headline:
    """Return the one-line health summary of a cluster whose nodes are known only by their addresses.

    Raft lists the voters by name, so each address is first matched to a node's name. The health is judged only if every
    voter was matched to an address. Otherwise a healthy cluster might seem to lack a quorum.
    """
    named: dict[str, Member] = {}  # Two addresses may belong to one node.
    for member in survey.members:
        identity = member.status.identity if member.status else ""
        name = identity.rpartition(".")[0] or member.name
        named[name] = replace(member, name=name)
    survey = replace(survey, members=tuple(named.values()))
    if len(named) < len(survey.voters):
        return Headline(f"health unknown · only {len(named)} of {len(survey.voters)} voters can be asked")
    return headline_of(survey)


def _leading(name: str | None) -> Condition:
    return Condition(LEADERLESS) if name is None else Condition.of(name, LEADS)
