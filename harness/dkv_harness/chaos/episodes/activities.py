"""Starts a step's Raft activity, such as an election, and either interrupts it with a fault or lets it finish."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace

from dkv_harness.chaos.coverage import interruption
from dkv_harness.chaos.episodes import majorities
from dkv_harness.chaos.episodes.context import CHANGE_S, Context
from dkv_harness.chaos.episodes.faults import Faults
from dkv_harness.chaos.episodes.obstacles import Obstruction
from dkv_harness.chaos.episodes.story import names
from dkv_harness.chaos.episodes.view import POLL_S
from dkv_harness.cluster.configuration.roster import NODES_MAX
from dkv_harness.faults import evidence
from dkv_harness.faults.kinds.membership import Add, Leave, Remove, Transfer
from dkv_harness.faults.kinds.shaping import SomeMessages
from dkv_harness.faults.plan.steps import ADDING, REMOVING, Activity, NodeFault, Obstacle, Step, Subject
from dkv_harness.history.records import declare_check
from dkv_harness.interfaces import Link, MessageKind, Shape
from dkv_harness.survey.status import NodeStatus

NAME = declare_check(
    "changes keep a majority", "no removal is accepted that leaves the voters without a healthy majority"
)
NOTICE_S = 3.0
"""The time after which a leader must have noticed a fault at another node.

dkv counts a voter as alive for 2 s after its last answer.
"""
ELECTIONS_MAX = 4
JOIN_S = 2.0
"""The extra time that a node's join may take before it is interrupted, compared with other Raft activities.

Other activities are interrupted after at most ELECTIONS_MAX election timeouts, however far they have got.
"""
NOT_FELT = "no majority had served since a fault began, so a leader need not have noticed it before a removal"
SPARE_NAMES = 2
"""The number of unused node names that are reserved for restoring the cluster's size at the end of an episode.

Each new node needs a new name, and the supply is limited. When only this many are left, the run stops making membership
changes.
"""
FILL_ENTRIES = 10
FILL_ROUNDS_MAX = 8
"""The maximum number of batches of FILL_ENTRIES writes that are sent to make the leader trim its log."""
HARMLESS_TO_CHUNKS = (Obstacle.CUT, Obstacle.DUPLICATE, Obstacle.SLOW_DISK)
CHUNK_DELAY_SHARE = 0.7
"""The delay of each snapshot chunk, as a fraction of the election timeout. It is just too short to cause a retry."""


class ActivityRun:
    """Runs one step's Raft activity, such as an election or a join, while ``leader`` is the leader.

    ``subject`` is the node that the activity concerns.
    """

    def __init__(self, context: Context, step: Step, leader: str, subject: str, election_s: float) -> None:
        self._context = context
        self._view = context.view
        self._injector = context.injector
        self._step = step
        self._election_s = election_s
        self.leader = leader
        self.subject = subject
        self.joiner: str | None = None

    @classmethod
    def of(cls, context: Context, step: Step, election_s: float) -> ActivityRun | None:
        """Choose the nodes for a step's activity, and return its run.

        Return None if the cluster's current state does not allow the activity.
        """
        view = context.view
        leader = view.leader(context.healthy)
        if leader is None:
            return None
        voters = view.fresh[leader].voters
        followers = [node for node in context.healthy if node != leader and node in voters and node in view.fresh]
        faulty = [node for node in context.injector.faults.nodes if node in voters and node in view.nodes]
        subjects = {Subject.LEADER: [leader], Subject.FOLLOWER: followers, Subject.FAULTY: faulty or followers}
        needs_three = step.activity in (*REMOVING, Activity.ELECTION, Activity.SNAPSHOT)
        if not subjects[step.subject] or (needs_three and len(voters) < 3):
            return None
        changes_members = step.activity in (*ADDING, *REMOVING)
        if changes_members and context.dkv.roster.next_number + SPARE_NAMES > NODES_MAX:
            return None
        return cls(context, step, leader, subjects[step.subject][0], election_s)

    # ---- an activity that is interrupted

    async def interrupt(self) -> None:
        """Start the step's Raft activity, and cut all links when it reaches the planned stage. The links stay cut."""
        context = self._context
        step = self._step
        await self._prepare()
        about = self.joiner or self.subject
        obstruction = Obstruction(context, step, self.leader, about, self._election_s)
        context.story.say(f"{self._description()}, with {obstruction.description}")
        async with self._slow_snapshot() as shapes:
            await obstruction.begin(replace(self._faults_during(), shapes=shapes))
            await self._perform_until_cut(obstruction)
        has_hit = await obstruction.end()
        context.story.interrupted[interruption(step.activity, step.obstacle)] += has_hit
        context.story.say("cut all links" if has_hit else "cut all links; the obstacle had no effect")
        context.show()

    async def _perform_until_cut(self, obstruction: Obstruction) -> None:
        await self._start_joiner()
        limit_s = ELECTIONS_MAX * self._election_s
        performing = asyncio.ensure_future(self._perform(limit_s))
        chunk_s = CHUNK_DELAY_SHARE * self._election_s if self._step.activity is Activity.SNAPSHOT else 0.0
        try:
            await asyncio.sleep(2 * chunk_s)  # A snapshot can be interrupted only once its first chunk has arrived.
            await self._wait_for_stage(obstruction, performing, limit_s + (JOIN_S if self.joiner else 0))
            await self._injector.apply(replace(self._injector.faults, is_frozen=True))
        finally:
            performing.cancel()
        await asyncio.sleep(chunk_s)  # A shorter cut could fall between two chunks.

    @asynccontextmanager
    async def _slow_snapshot(self) -> AsyncIterator[dict[Link, Shape]]:
        """Yield link settings that delay each chunk of a snapshot transfer, and record the delay as a fault.

        The delay makes it possible to interrupt the transfer. A small snapshot takes milliseconds, and would otherwise
        always be complete before the links are cut. No delay is added if the step's own fault already slows the
        transfer.
        """
        step = self._step
        experiment = self._context.experiment
        is_too_fast = step.activity is Activity.SNAPSHOT and step.obstacle in HARMLESS_TO_CHUNKS
        if not is_too_fast or SomeMessages.name not in experiment.plan.kinds:
            yield {}
            return
        delay = Shape(messages={MessageKind.SNAPSHOT_CHUNK: Shape(delay_s=CHUNK_DELAY_SHARE * self._election_s)})
        shapes = {(self.leader, self.subject): delay}
        life = self._context.log.begin(SomeMessages.name, [self.subject], "the snapshot's chunks are delayed", shapes)
        was_delayed = await evidence.watch_links(experiment.world, shapes, delay)
        yield shapes
        await life.probe(was_delayed, hold_s=0.0)
        life.note_healed()

    async def _prepare(self) -> None:
        """Bring the cluster into the state that the step's Raft activity needs.

        To trigger an election or a snapshot, one node must be made unavailable. If the faults of earlier steps
        remained, that would leave no majority. So these faults are healed first.
        """
        activity = self._step.activity
        if activity is Activity.ELECTION:
            await self._injector.apply(Faults())
        elif activity is Activity.SNAPSHOT:
            fault = self._injector.faults.nodes.get(self.subject, NodeFault.ISOLATED)
            await self._injector.apply(Faults({self.subject: fault}))
            await self._fill_log(self.leader)
        elif activity in ADDING:
            self.joiner = f"n{self._context.dkv.roster.next_number}"
            self._injector.joiners.add(self.joiner)

    def _faults_during(self) -> Faults:
        if self._step.activity is Activity.ELECTION:
            return Faults({self.leader: NodeFault.ISOLATED})
        if self._step.activity is Activity.SNAPSHOT:
            return Faults()
        return Faults(self._injector.faults.nodes)

    async def _wait_for_stage(self, obstruction: Obstruction, performing: asyncio.Future[None], limit_s: float) -> None:
        """Wait until the activity has reached the step's stage, or is over."""
        context = self._context
        give_up_s = context.experiment.clock() + limit_s
        states = {self._state()}
        await self._view.poll_again()  # A change of members would wait for the burst's writes.
        context.requests.start_burst(self.leader, [self.leader, self.subject], self._step.requests)
        while not await obstruction.has_hit():
            states.add(self._state())
            is_at_stage = len(states) > self._step.stage and not obstruction.can_hit
            if is_at_stage or performing.done() or context.experiment.clock() > give_up_s:
                return
            await self._view.poll_again()
        await asyncio.sleep((self._step.stage - 1) * 2 * POLL_S)

    def _state(self) -> frozenset[tuple[object, ...]]:
        """Return the healthy nodes' roles, terms, voters and first log indexes, which change as a Raft activity
        proceeds.

        Fields that every write changes are left out. A joining node is included once it knows the list of voters.
        """
        statuses = [self._view.fresh[node] for node in self._context.healthy if node in self._view.fresh]
        return frozenset((its.role, its.term, its.voters, its.first_index) for its in statuses if len(its.voters) > 1)

    # ---- a change of members that the faulty nodes miss

    async def finish(self) -> None:
        """Run the membership change to its end, without interrupting it.

        Raises Violation if the cluster accepts a removal that leaves it without a healthy majority.
        """
        context = self._context
        clock = context.experiment.clock
        faulty = set(self._injector.faults.nodes)
        shrinks = self._step.activity in REMOVING and self._step.activity not in ADDING
        age_s = await self._wait_until_noticed() if faulty and shrinks else None
        await self._prepare()
        began_s = clock()
        context.story.say(self._description() + (f", with {names(faulty)} still faulty" if faulty else ""))
        await self._injector.apply(self._faults_during())
        await self._start_joiner()
        performing = asyncio.ensure_future(self._perform(CHANGE_S))
        try:
            while not performing.done() and clock() < began_s + CHANGE_S:
                await self._view.poll_again(clock() - began_s)
        finally:
            performing.cancel()
        await self._view.poll()
        if age_s is not None:
            self._check_removal(faulty, age_s, began_s)
        if faulty:
            context.story.missed[str(self._step.activity)] += 1
        if faulty and self._step.trims_log and (leader := self._view.leader(context.healthy)):
            context.story.say(f"sent writes to {leader} so that {names(faulty)} will need a snapshot")
            await self._fill_log(leader)
        context.show()

    async def _wait_until_noticed(self) -> float | None:
        """Wait until the leader must have noticed all current faults, and return for how long it could have noticed
        them.

        The wait lasts NOTICE_S, counted from when a majority first served requests despite the newest fault. If that
        has not happened yet for some fault, return None at once.
        """
        tolerated_s = self._injector.tolerated_s
        if tolerated_s.keys() != self._injector.faults.nodes.keys():
            self._context.story.skip(NOT_FELT)
            return None
        clock = self._context.experiment.clock
        since_s = max(tolerated_s.values())
        await asyncio.sleep(since_s + NOTICE_S - clock())
        await self._view.poll()
        return clock() - since_s

    def _check_removal(self, faulty: set[str], age_s: float, began_s: float) -> None:
        is_retirement = self._step.activity is Activity.RETIREMENT
        asked, removed = (self.subject, self.leader) if is_retirement else (self.leader, self.subject)
        voters = set(self._view.known[asked].voters) if asked in self._view.known else {removed}
        if removed not in voters and not majorities.has_majority_of(voters, voters - faulty):
            sentence = (
                f"{asked} removed {removed}, although {names(faulty)} had been faulty for {age_s:.1f} s: "
                f"the remaining voters {names(voters)} have no healthy majority"
            )
            raise self._context.violation(NAME, sentence, began_s)
        self._context.story.safe_changes += 1

    # ---- the activities

    def _description(self) -> str:
        leader = self.leader
        subject = self.subject
        return {
            Activity.REQUESTS: f"sent writes and reads to {leader}",
            Activity.ELECTION: f"isolated the leader {leader} to start an election",
            Activity.TRANSFER: f"asked {leader} to hand the leadership to {subject}",
            Activity.SNAPSHOT: f"kept {subject} away and healed it, so that it needs a snapshot of {leader}",
            Activity.CHECKPOINT: f"sent writes to {leader} until the nodes make a checkpoint",
            Activity.JOIN: f"started {self.joiner} to join under the leader {leader}",
            Activity.REMOVAL: f"asked {leader} to remove {subject}",
            Activity.LEAVE: f"asked {subject} to leave, under the leader {leader}",
            Activity.REPLACEMENT: f"started {self.joiner} to join, and asked {leader} to remove {subject}",
            Activity.RETIREMENT: f"asked {leader} to hand over to {subject}, and {subject} to remove {leader}",
        }[self._step.activity or Activity.REQUESTS]

    async def _start_joiner(self) -> None:
        if self.joiner is None:
            return
        self._record(Add.name, self.joiner, lambda status: self.joiner in status.voters)
        await self._context.dkv.start_joiner()
        await self._injector.started([self.joiner])
        await self._view.poll()

    async def _perform(self, within_s: float) -> None:
        """Do the activity, and return when it is over. The caller polls the nodes meanwhile."""
        known = self._view.known
        commit_index = known[self.leader].commit_index
        match self._step.activity:
            case Activity.REQUESTS:
                await asyncio.sleep(4 * POLL_S)
            case Activity.ELECTION:
                await self._until(self.subject, lambda status: status.applied_index > commit_index)
            case Activity.SNAPSHOT:
                await self._until(self.subject, lambda status: status.applied_index >= commit_index)
            case Activity.CHECKPOINT:
                await self._fill_log(self.leader)
            case Activity.TRANSFER:
                await self._transfer(within_s)
            case Activity.JOIN:
                await self._until_joined()
            case Activity.REMOVAL:
                await self._remove(self.leader, self.subject, within_s)
            case Activity.LEAVE:
                self._record_removal(Leave.name, self.subject)
                self._context.experiment.world.leaving.add(self.subject)
                await self._context.dkv.ask_leave(self.subject, within_s)
            case Activity.REPLACEMENT:
                await self._until_joined()
                await self._remove(self.leader, self.subject, within_s)
            case Activity.RETIREMENT:
                await self._transfer(within_s)
                await self._remove(self.subject, self.leader, within_s)

    async def _until(self, node: str, condition: Callable[[NodeStatus], bool]) -> None:
        while node not in self._view.fresh or not condition(self._view.fresh[node]):  # noqa: ASYNC110 - it is polled
            await asyncio.sleep(POLL_S)

    async def _until_joined(self) -> None:
        joiner = self.joiner
        assert joiner is not None, "a join has no joiner"
        await self._until(joiner, lambda status: joiner in status.voters)

    async def _transfer(self, within_s: float) -> None:
        view = self._view
        term = view.known[self.leader].term

        async def has_stood() -> bool:
            status = view.known.get(self.subject)
            return status is not None and status.term == term + 1 and status.role in ("candidate", "leader")

        self._context.log.request(Transfer.name, self.subject, has_stood)
        await self._context.dkv.ask_transfer(self.leader, self.subject, within_s)

    async def _remove(self, at: str, node: str, within_s: float) -> None:
        self._record_removal(Remove.name, node)
        self._context.experiment.world.leaving.add(node)
        await self._context.dkv.ask_removal(at, node, within_s)

    async def _fill_log(self, leader: str) -> None:
        last_index = self._view.known[leader].last_index
        for _ in range(FILL_ROUNDS_MAX):
            if not await self._context.requests.fill(leader, FILL_ENTRIES):
                return
            await self._view.poll()
            if leader not in self._view.known or self._view.known[leader].first_index > last_index + 2:
                return

    def _record_removal(self, kind: str, node: str) -> None:
        self._record(kind, node, lambda status: bool(status.voters) and node not in status.voters)

    def _record(self, kind: str, node: str, shows_change: Callable[[NodeStatus], bool]) -> None:
        """Log a request to change the members or the leader. It is recorded in the same way as an injected fault.

        ``shows_change(status)`` tests whether a node's status reflects the change. The request counts as effective once
        this test has turned from false to true for some node.
        """
        view = self._view
        witnesses = [name for name, status in view.known.items() if not shows_change(status)]

        async def has_changed() -> bool:
            return any(shows_change(view.known[name]) for name in witnesses if name in view.known)

        self._context.log.request(kind, node, has_changed)
