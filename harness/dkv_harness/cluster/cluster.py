"""``Cluster`` controls a running cluster: it signals and starts nodes, and waits for the result.

A *survey* is a snapshot of the state of all nodes. A *selector* names nodes by name or by role, as in ``n1,n2`` or
``leader``. Each method that implements a subcommand returns sentences that tell the user what it did.

A wait also watches the processes. If a node that is waited for ends, the wait fails at once with the node's last log
lines.
"""

import random
import signal
import threading
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import closing, suppress
lazy import shutil

from dkv.slots import HOME
from dkv_harness.cluster.access import observe, removed_nodes, security, services
from dkv_harness.cluster.access.exchange import Credentials, KeptConnections, get_all
from dkv_harness.cluster.access.fault_ports import FAULT_S
from dkv_harness.cluster.access.links import Broken
from dkv_harness.cluster.configuration.roster import HERE, Places
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.definitions.definition import Definition
from dkv_harness.cluster.floods import flood
from dkv_harness.cluster.operator import GRACE_S, Operator, current_command
from dkv_harness.cluster.selectors import (
    ROLES,
    NoCandidate,
    asks_who_leads,
    draws,
    groups_named,
    rolling_order,
    select_together,
    split_services,
)
from dkv_harness.cluster.supervision.control import ask
from dkv_harness.errors import HarnessError, NodeDied, Refused, Undecided, UsageError
from dkv_harness.interfaces import Ability
from dkv_harness.runtime.awake_clock import AwakeDeadline
from dkv_harness.survey.catch_up_deadline import CatchUpDeadline
from dkv_harness.survey.survey import Member, State, Survey, electing, quorum_runs
from dkv_harness.survey.wording import with_verb

LOG_LINES = 50
"""The number of log lines to show when a node dies while a command is waiting for it."""
POLL_S = 0.05
"""The minimum interval between two polls of the cluster's status while waiting for a condition."""
POLL_PER_NODE_S = 0.01
"""The minimum interval between status polls, per node of the cluster, so that polling does not slow the nodes."""
STARTING_SURVEY_S = 0.5
"""The interval between polls of the whole cluster's status while a node is starting.

Polling at the shorter interval ``POLL_S`` would add about 25 % to the cost of starting the node.
"""
DISK_RESERVE_BYTES = 64 << 20
"""The most free space that a node demands of its disk before it is ready."""
READY_S = 60.0
"""The timeout for a started node to become ready. It restarts whenever the node makes progress in catching up.

Recovering 1e5 keys takes under 2 s and an election about 1 s. The rest is a margin for a busy machine.
"""
ELECTION_S = 10.0
"""The timeout for an election. One takes up to 1.2 s, and the rest is for split votes and a busy machine."""

Say = Callable[[str], None]
"""Reports the progress of a wait to the user."""


class Cluster:
    """The cluster that a supervisor runs in a run directory. ``say`` is called with progress messages.

    ``election_s`` is how long a command that needs a leader waits for one. A caller that retries by itself passes 0.
    """

    def __init__(self, run_dir: RunDir, rng: random.Random, say: Say, election_s: float = ELECTION_S) -> None:
        self.run_dir = run_dir
        self.rng = rng
        self.say = say
        self._election_s = election_s
        self.operator = Operator(run_dir)
        self.places: Places = lambda _: HERE
        """A function that takes the number of a newly added node, and returns the ``Place`` (host) where it runs."""
        self.cancelled = threading.Event()
        """Set by another thread to make ``wait`` give up."""

    def lacks(self, command: Definition) -> str:
        """Return why this cluster does not support the command, or "" if it does."""
        return "" if self.operator.can(command.needs) else "the nodes were started without fault ports"

    def lacks_fault_ports(self) -> bool:
        """Whether the nodes were started without the fault ports that ``heal`` needs."""
        return not self.operator.can(Ability.DISK)

    @property
    def credentials(self) -> Credentials:
        """The CA certificate and the root token with which to call the nodes, if they require them."""
        return security.credentials(self.run_dir)

    def survey(self, *, detailed: bool = False, kept: KeptConnections | None = None) -> Survey:
        """Return the present state of all nodes. ``detailed`` adds gossip states, memory and CPU use."""
        return observe.survey(self.run_dir, detailed=detailed, kept=kept)

    def survey_for(self, *selectors: str) -> Survey:
        """Return the cluster's status, for use in resolving node selectors such as ``leader`` or ``n1,n2``.

        If a selector depends on the leader and an election is under way, first wait for the election to end. The status
        may still show no leader, if there is no quorum or the election takes too long.
        """
        deadline = AwakeDeadline(self._election_s)
        survey = self.survey()
        groups = [group for selector in selectors for group in groups_named(selector)]
        if any(asks_who_leads(selector, survey.names) for selector in selectors):
            groups.append(HOME)
        with closing(KeptConnections()) as kept:
            while any(electing(survey.groups.get(group, survey)) for group in groups) and not deadline.is_over:
                self.say("there is no leader just now: waiting for the election")
                time.sleep(_pause_s(survey))
                survey = self.survey(kept=kept)
        return survey

    def choose(
        self,
        selector: str,
        able: Callable[[Member], bool],
        survey: Survey,
        if_none: str = "",
        preferred: Sequence[Collection[str]] = (),
    ) -> list[Member]:
        """Return the members that a node selector, such as ``n1,n2`` or ``any``, selects.

        When the selector is a role, such as ``any``, only members for which ``able`` returns True are candidates.
        ``if_none`` is the error message to use if there is no candidate.
        """
        try:
            (names,) = self.choose_sides([selector], able, survey, preferred)
        except NoCandidate:
            if if_none and not any(map(able, survey.members)):
                raise Refused(if_none) from None
            raise
        return [survey.member(name) for name in names]

    def choose_processes(
        self,
        selector: str,
        able: Callable[[Member], bool],
        survey: Survey,
        if_none: str = "",
        preferred: Sequence[Collection[str]] = (),
    ) -> list[Member]:
        """Like ``choose``, but the selector may also name services. Those come last, and no role selects one."""
        by_name = {service.name: service for service in survey.services}
        names, of_nodes = split_services(selector, by_name)
        try:
            nodes = self.choose(of_nodes, able, survey, if_none, preferred) if of_nodes or not names else []
        except UsageError as error:
            raise UsageError(f"{error}; the services are {', '.join(by_name)}" if by_name else str(error)) from None
        return [*nodes, *(by_name[name] for name in names)]

    def choose_one(self, term: str, survey: Survey, *, avoids_leader: bool = False) -> Member:
        """Return the single node that the selector ``term`` selects, or raise Refused.

        ``term`` is a node name or a role such as ``follower``. For a role, only voters that answered the status query
        are candidates.
        """
        if term not in (*survey.names, *ROLES) and not groups_named(term):
            raise Refused(f"no node is called {term}: there are {', '.join(survey.names)}")
        voters = survey.statuses.keys() & survey.voters
        preferred = [voters - {survey.claimant}] if avoids_leader else []
        chosen = self.choose(term, lambda member: member.name in voters, survey, preferred=preferred)
        if len(chosen) != 1:
            raise Refused(f"this works on one node at a time, but {term!r} selects {len(chosen)}")
        return chosen[0]

    def choose_sides(
        self,
        selectors: Sequence[str],
        able: Callable[[Member], bool],
        survey: Survey,
        preferred: Sequence[Collection[str]] = (),
    ) -> list[list[str]]:
        """Like ``choose``, but take several selectors, and return a list of node names for each of them.

        A selector that names a role, such as ``any``, does not pick a node that is already chosen.
        """
        candidates = [member.name for member in survey.members if able(member)]
        leader = survey.leader.name if survey.leader else None
        removed = self._removed(survey, candidates) if any(draws(each, survey.names) for each in selectors) else []
        leaders = survey.group_leaders
        return select_together(selectors, survey.names, leader, self.rng, candidates, leaders, preferred, removed)

    def _removed(self, survey: Survey, candidates: Collection[str]) -> list[str]:
        """Return the names of the nodes that were removed from the cluster, so that selectors can skip them.

        ``survey`` may contain only process states, without the nodes' own status replies. In that case the replies are
        fetched, provided that at least one node in ``candidates`` is not running.
        """
        may_choose_stopped = any(member.pid is None and member.name in candidates for member in survey.members)
        if may_choose_stopped and not survey.statuses:
            survey = self.survey()
        return removed_nodes.among(self.run_dir, survey)

    def kill(self, selector: str, number: int) -> list[str]:
        """Send the signal ``number`` to the selected nodes. A selector that picks at random prefers unpaused nodes."""
        chosen = self._choose_living(selector, lambda member: member.pid is not None)
        self.operator.signal(_names(chosen), number)
        name = signal.Signals(number).name
        return [f"sent {name} to {member.name} (pid {member.pid}{_role(member)})" for member in chosen]

    def pause(self, selector: str) -> list[str]:
        """Freeze the selected nodes with SIGSTOP. Their connections stay open."""
        chosen = self._choose_living(selector, lambda member: member.state is State.RUNNING)
        self.operator.pause(_names(chosen))
        return [f"paused {member.name} (pid {member.pid}{_role(member)})" for member in chosen]

    def resume(self, selector: str) -> list[str]:
        """Let the selected nodes continue, with SIGCONT."""
        survey = self._survey_for_idle(selector)
        chosen = self.choose_processes(selector, lambda each: each.state is State.PAUSED, survey, "no node is paused")
        self.operator.signal(_names(chosen), signal.SIGCONT)
        return [_resumed(member) for member in chosen]

    def stop(self, selector: str) -> list[str]:
        """Send SIGTERM to the selected nodes, and wait until their processes have ended."""
        survey = self._survey_for_signal(selector)
        chosen = self.choose_processes(selector, lambda member: member.pid is not None, survey, "no node is running")
        self.say(f"stopping {', '.join(_names(chosen))}")
        killed = self.operator.stop(_names(chosen))
        return [_stopped(member, member.name in killed) for member in chosen]

    def start(self, selector: str) -> list[str]:
        """Start the selected nodes that are down, with their previous flags and data, and wait until they are ready."""
        survey = self._survey_for_idle(selector)
        if_none = "all nodes are already running"
        if survey.paused:
            if_none = f"no node is stopped, but {with_verb(survey.paused)} paused: run `dkv-harness resume all`"
        elif stopped := [service.name for service in survey.services if service.pid is None]:
            if_none += f", and no role selects a service: run `dkv-harness start {','.join(stopped)}`"
        chosen = self.choose_processes(selector, lambda member: member.pid is None, survey, if_none)
        if running := [member.name for member in chosen if member.pid is not None]:
            raise Refused(f"{with_verb(running)} already running")
        return self._start_chosen(chosen, survey)

    def restart(self, selector: str) -> list[str]:
        """Stop the selected nodes together, and start them again. Nodes that do not run are only started."""
        survey = self.survey_for(selector)
        chosen = self.choose_processes(selector, lambda _: True, survey)
        stopped = self.stop(",".join(running)) if (running := _names(m for m in chosen if m.pid is not None)) else []
        return stopped + self._start_chosen(chosen, survey)

    def _start_chosen(self, chosen: Sequence[Member], survey: Survey) -> list[str]:
        """Start the nodes before the services, which may need them to become ready."""
        nodes = _names(member for member in chosen if member not in survey.services)
        others = _names(member for member in chosen if member in survey.services)
        started = self.start_named(nodes) if nodes else []
        return started + (self.start_services(others) if others else [])

    def start_services(self, names: Sequence[str]) -> list[str]:
        """Start these services, and wait until they are ready. Raises HarnessError with the end of a service's log."""
        began_s = time.monotonic()
        self.say(f"waiting until {with_verb(names)} ready")
        self.operator.start(names)
        services.wait_ready(self.run_dir, names, self.cancelled)
        elapsed_s = time.monotonic() - began_s
        urls = services.urls(self.run_dir)
        return [f"started {name} at {urls[name]}, ready after {elapsed_s:.1f} s" for name in names]

    def restart_in_turn(self, selector: str = "all") -> list[str]:
        """Restart the selected nodes one at a time. Each is ready again before the next one stops."""
        survey = self.survey_for(selector)
        chosen = self.choose(selector, lambda _: True, survey)
        order = rolling_order(selector, _names(chosen), survey.claimant)
        return [sentence for name in order for sentence in self.restart(name)]

    def flood(self, *words: str) -> list[str]:
        """Start a flood (background load of costly requests) against the leader, or the first node if there is none.

        ``words`` are the kind of request and the number in flight, such as ``batches 256``.
        """
        kind, in_flight = flood.parse(" ".join(words))
        survey = self.survey_for("leader")
        self.operator.flood(kind, in_flight, (survey.leader or survey.members[0]).rest)
        return [f"flooding with {in_flight} {kind} in flight"]

    def start_named(self, names: Sequence[str]) -> list[str]:
        """Start these nodes and wait until they are ready. Raises Undecided on timeout, or if no majority runs."""
        began = time.monotonic()
        self.operator.start(names)
        started, dropped = self.dropping_removed(
            lambda gone: self._wait_started([name for name in names if name not in gone], began)
        )
        return dropped + started

    def dropping_removed[Result](self, wait: Callable[[Collection[str]], Result]) -> tuple[Result, list[str]]:
        """Call the function ``wait``, tolerating nodes that exit because they were removed from the cluster.

        Each such node is dropped from the roster (the testbed's list of nodes), and ``wait`` is called again. Its
        argument is the names of the nodes dropped so far. Return the result of ``wait``, and a message for each dropped
        node.
        """
        gone: list[str] = []
        while True:
            try:
                return wait(gone), [_skipped(name) for name in gone]
            except NodeDied as died:
                if died.exit_code_of_node != 0 or not self._was_removed(died.name):
                    raise
                ask(self.run_dir, "drop", name=died.name)
                gone.append(died.name)

    def _was_removed(self, name: str) -> bool:
        member = observe.processes(self.run_dir).member(name)
        if removed_nodes.has_logged_removal(self.run_dir, member):
            return True
        return name in removed_nodes.according_to_leader(self.run_dir, self.survey_for("leader"))

    def _wait_started(self, names: Sequence[str], began: float) -> list[str]:
        if not names:
            return []
        self.say(f"waiting until {', '.join(names)} can serve")
        self.operator.ports.restore_links(names, READY_S)
        what = f"{', '.join(names)} to be ready"
        deadline = CatchUpDeadline(READY_S)

        def is_decided(now: Survey) -> bool:
            if not quorum_runs(now) or _soon_ready(now, names, self.credentials):
                return True
            self._raise_if_disk_full(now, names)
            return False

        survey = self.wait_until(is_decided, deadline, what, names)
        self.raise_if_dead(survey, names)
        if not quorum_runs(survey):
            damaged = "".join(
                f"; {m.name} is damaged, and does not count towards a majority: {m.damage}"
                for m in survey.members
                if m.damage
            )
            raise Undecided(
                f"{', '.join(names)} started, but cannot serve until a majority of the voters is running{damaged}"
            )
        elapsed_s = time.monotonic() - began
        # A node that has repaired its files has started once more within its process, again without faults.
        warnings = self.operator.ports.restore_links(names, FAULT_S)
        started = [f"started {name} (pid {survey.member(name).pid}), ready after {elapsed_s:.1f} s" for name in names]
        return started + warnings

    def _raise_if_disk_full(self, survey: Survey, names: Sequence[str]) -> None:
        """Raise Undecided if a node is not ready because the real disk is full. An injected fault may still end."""
        full = [name for name, trouble in survey.troubles if name in names and trouble.check == "disk"]
        if full and shutil.disk_usage(self.run_dir.path).free < DISK_RESERVE_BYTES:
            raise Undecided(
                f"{', '.join(full)} started, but cannot take writes, because the disk of {self.run_dir.path} is full. "
                "The data are intact. Free some space, and the nodes become ready by themselves"
            )

    def wait_ready(self, names: Sequence[str]) -> None:
        """Wait until ``/readyz`` succeeds on these nodes. Raises as ``wait`` does.

        Unlike ``start_named``, it keeps waiting while no majority runs.
        """
        what = f"{', '.join(names)} to be ready"
        self.wait_until(lambda now: _all_ready(now, names, self.credentials), CatchUpDeadline(READY_S), what, names)

    def wait(
        self,
        condition: Callable[[Survey], bool],
        timeout_s: float,
        what: str,
        watched: Iterable[str] = (),
    ) -> Survey:
        """Poll the cluster's status until ``condition`` holds for it, and return that status.

        Raises NodeDied if a node in ``watched`` exits first, and Undecided on timeout. ``what`` describes the condition
        in the timeout's message.
        """
        return self.wait_until(condition, CatchUpDeadline(timeout_s, is_fixed=True), what, watched)

    def wait_until(
        self, condition: Callable[[Survey], bool], deadline: CatchUpDeadline, what: str, watched: Iterable[str] = ()
    ) -> Survey:
        """Like ``wait``, but the deadline may be extended while nodes are making progress in catching up."""
        names = list(watched)
        with closing(KeptConnections()) as kept:
            while True:
                survey = self.survey(kept=kept)
                if condition(survey):
                    return survey
                self.raise_if_dead(survey, names)
                self.follow_progress(deadline, survey, what)
                if deadline.is_over:
                    raise Undecided(f"{deadline.describe_timeout(what)}. {self._advice()}")
                if self.cancelled.wait(_pause_s(survey)):
                    raise Undecided(f"the test ended while it waited for {what}")

    def follow_progress(self, deadline: CatchUpDeadline, survey: Survey, what: str) -> None:
        """Update ``deadline`` with the cluster's latest status, and show the user how far the nodes have caught up."""
        deadline.observe(survey)
        if deadline.progress:
            self.say(f"waiting for {what} ({deadline.progress})")

    def _advice(self) -> str:
        """Return the advice for the user after a wait has timed out.

        If links are cut, the advice names them, because a node that is cut off never becomes ready.
        """
        with suppress(HarnessError):
            if cuts := self.operator.links.current().cuts:
                return f"Links are {Broken(cuts).sentences()[0]}; `dkv-harness heal` restores them"
        return "`dkv-harness status` shows more"

    def raise_if_dead(self, survey: Survey, names: Iterable[str]) -> None:
        """Raise NodeDied, with the end of the node's log, for the first of ``names`` whose process has ended."""
        for member in (survey.member(name) for name in names):
            if member.exit_code is not None:
                log = self.run_dir.log_tail(member.name, LOG_LINES, member.log_start)
                raise NodeDied(member.name, member.exit_code, log or self.run_dir.why_silent(member.name))

    def _survey_for_idle(self, selector: str) -> Survey:
        """Return the cluster's status for a command that selects paused or stopped nodes, such as ``resume``.

        The nodes are queried only if ``selector`` contains ``leader``. Otherwise the supervisor's process states
        suffice.
        """
        return self.survey() if "leader" in selector else observe.processes(self.run_dir)

    def _survey_for_signal(self, selector: str) -> Survey:
        """Return the cluster's status for choosing which nodes get a signal. Normally this calls ``survey_for``.

        A command that is scheduled for a fixed time must not be delayed by a slow reply. For such a command only the
        supervisor's process states are used, unless the selector depends on the leader.
        """
        command = current_command.get()
        if command and command.due_s and not asks_who_leads(selector, ()) and not groups_named(selector):
            return observe.processes(self.run_dir)
        return self.survey_for(selector)

    def _choose_living(self, selector: str, able: Callable[[Member], bool]) -> list[Member]:
        survey = self._survey_for_signal(selector)
        chosen = self.choose_processes(selector, able, survey, "no node is running", [survey.running])
        if gone := [member.name for member in chosen if member.pid is None]:
            raise Refused(f"{with_verb(gone)} not running: nothing was done")
        return chosen


def _pause_s(survey: Survey) -> float:
    return max(POLL_S, POLL_PER_NODE_S * len(survey.members))


def _all_ready(survey: Survey, names: Sequence[str], credentials: Credentials) -> bool:
    replies = get_all([(survey.member(name).rest, "/readyz") for name in names], observe.STATUS_S, credentials)
    return all(reply is not None and reply.status == 200 for reply in replies)


def _soon_ready(survey: Survey, names: Sequence[str], credentials: Credentials) -> bool:
    """Wait up to STARTING_SURVEY_S for the named nodes to be ready, and return whether they are.

    The other nodes, which are serving requests meanwhile, are not queried.
    """
    until_s = time.monotonic() + STARTING_SURVEY_S
    while not _all_ready(survey, names, credentials):
        if time.monotonic() > until_s:
            return False
        time.sleep(_pause_s(survey))
    return True


def _names(members: Iterable[Member]) -> list[str]:
    return [member.name for member in members]


def _role(member: Member) -> str:
    if member.status and member.status.groups[1:]:
        led = [str(replica.id) for replica in member.status.groups if replica.role == "leader"]
        return f", leader of group{'s' if led[1:] else ''} {', '.join(led)}" if led else ", follower"
    return f", {member.status.role}" if member.status else ""


def _skipped(name: str) -> str:
    return f"skipped {name}: it was removed from the cluster; its files stay until `clean`"


def _resumed(member: Member) -> str:
    if member.pid is None:
        return f"{member.name} is not running: run `dkv-harness start {member.name}`"
    if member.state is not State.PAUSED:
        return f"{member.name} was not paused"
    return f"resumed {member.name} (pid {member.pid})"


def _stopped(member: Member, killed: bool) -> str:
    if member.pid is None:
        return f"{member.name} was not running"
    if killed:
        return f"{member.name} (pid {member.pid}) did not stop within {GRACE_S:g} s and was killed"
    return f"stopped {member.name} (pid {member.pid}{_role(member)})"
