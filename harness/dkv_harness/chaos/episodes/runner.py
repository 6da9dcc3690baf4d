"""``EpisodeRunner`` carries out the steps of a run's plan, one after the other."""

import asyncio
import itertools
import random
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from dkv_harness.chaos import liveness
from dkv_harness.chaos.coverage import Covered
from dkv_harness.chaos.episodes import activities, majorities
from dkv_harness.chaos.episodes.activities import ActivityRun
from dkv_harness.chaos.episodes.context import Context, Violation
from dkv_harness.chaos.episodes.fault_log import FaultLog
from dkv_harness.chaos.episodes.faults import HELD, Faults
from dkv_harness.chaos.episodes.healing import Healing
from dkv_harness.chaos.episodes.injector import Injector
from dkv_harness.chaos.episodes.requests import Requests
from dkv_harness.chaos.episodes.restart_check import check_restart, truncated_follower
from dkv_harness.chaos.episodes.service import Service
from dkv_harness.chaos.episodes.story import States, Story, actions, names
from dkv_harness.chaos.episodes.view import POLL_S, View
from dkv_harness.experiment import checks
from dkv_harness.experiment.experiment import Experiment
from dkv_harness.faults import evidence
from dkv_harness.faults.fault import Evidence, Fault
from dkv_harness.faults.kinds.disks import SlowFsync
from dkv_harness.faults.kinds.process import Kill
from dkv_harness.faults.kinds.shaping import LateEntries
from dkv_harness.faults.life_cycle import LifeCycle
from dkv_harness.faults.plan.steps import Episodes, NodeFault, Restart, Step
from dkv_harness.history.records import Check, Validity
from dkv_harness.interfaces import Link, Shape
from dkv_harness.report.summary import STEPS
from dkv_harness.workloads.side_client import RunContext, SideClient

FILE = "episodes.txt"
LAST_STEP = "last_step"
"""The key under which a verdict's statistics store the number of the last step that was begun."""
ELECTION_S = 1.0
"""The election timeout that is assumed for a store that does not report its own."""
ONSET_S = 0.2
"""How long a gradual fault stays in its mild first phase, such as a disk that is slow before it hangs.

This is enough time for one slow flush, or to hold back some messages.
"""
SLOWING_DISK = {"fsync_delay_s": 0.11}
"""The disk setting for the phase in which a disk is slow, before it hangs completely.

The delay is just above 0.1 s, because dkv considers a disk slow after one flush of more than that. It is below 0.15 s,
because such a flush could start an election.
"""
TRICKLE = Shape(rate_bytes_s=4000)
TRICKLE_READS = 5
"""The number of reads sent to a node while the messages that were held back from it arrive one by one."""
NO_CHOICE = "the nodes that can be started are no majority"


class EpisodeRunner(SideClient):
    """Runs the episodes until the plan's time is up, or until one of the episodes' own checks is violated.

    With ``keep_going``, a violation ends only the current episode. Only the first violation of each check is then
    reported.
    """

    def __init__(self, experiment: Experiment, episodes: Episodes, *, keep_going: bool) -> None:
        self._keep_going = keep_going
        self._experiment = experiment
        self._episodes = episodes
        self._tasks = asyncio.TaskGroup()
        self._view = view = View(experiment)
        log = FaultLog(experiment.clock, experiment.record_fault)
        rng = random.Random(f"dkv-episodes {experiment.plan.seed} disks")
        self._injector = Injector(experiment.world, view, log, episodes.kinds, rng)
        self._story = Story(experiment.clock)
        self._requests = Requests(experiment, self._tasks)
        self._context = Context(experiment, view, self._injector, log, self._requests, self._story)
        self._violations: dict[str, Check] = {}
        self._last_step = 0
        self._majority: Sequence[str] = ()

    async def run(self, context: RunContext) -> None:
        try:
            async with self._tasks:
                await self._run_episodes()
        finally:
            self._write_story()

    def _write_story(self) -> None:
        (self._experiment.files.path / FILE).write_text(self._story.text(), "utf-8")

    async def _run_episodes(self) -> None:
        await self._view.poll()
        await self._injector.apply(Faults())
        for number, steps in itertools.groupby(self._episodes.steps, lambda step: step.episode):
            self._requests.episode = number
            try:
                goes_on = self._has_time() and await self._run_episode([*steps])
            except Violation as violation:
                self._violations.setdefault(violation.check.name, violation.check)
                self._experiment.note_violation()
                goes_on = self._keep_going and await self._heal()
            if not goes_on:
                return

    def _has_time(self) -> bool:
        return not self._episodes.is_timed or self._experiment.clock() < self._experiment.plan.duration_s

    async def _run_episode(self, steps: Sequence[Step]) -> bool:
        """Run one episode's steps, and heal the cluster. Return whether the cluster is ready for the next episode."""
        self._majority = self._view.nodes
        for step in steps:
            self._story.begin(step)
            self._last_step = step.number
            await self._run_step(step)
            await self._context.log.probe_requests()
            if not self._has_time():
                break
        is_at_rest = await self._heal()
        if is_at_rest and self._can_check_restart() and (node := truncated_follower(self._view)):
            await check_restart(self._context, node)
            is_at_rest = await Healing(self._context).run()
        return is_at_rest

    async def _heal(self) -> bool:
        self._story.say("healed all faults")
        return await Healing(self._context).run()

    def _can_check_restart(self) -> bool:
        return self._experiment.target.exact_terms and Kill.name in self._episodes.kinds

    async def _run_step(self, step: Step) -> None:
        activity = ActivityRun.of(self._context, step, self._election_s()) if step.activity else None
        if step.activity and activity is None:
            self._story.say(f"skipped the planned activity ({step.activity}), which is not possible now")
        leader = self._view.leader(self._context.healthy)
        wanted: list[str] = []
        if activity is not None and step.obstacle is None:
            await activity.finish()
            wanted = [*self._injector.faults.nodes, *filter(None, [activity.joiner])]
        elif activity is not None:
            await activity.interrupt()
        await self._context.log.look_at_requests()
        if activity is not None and step.obstacle is not None and step.recovers_unaided:
            await self._check_unaided_recovery()
        first = [leader, activity and activity.subject, *self._injector.faults.nodes]
        majority = self._choose_majority(step, [node for node in first if node], wanted)
        if majority is None:
            self._story.skip(NO_CHOICE)
            await self._injector.apply(Faults())
            return
        await self._leave_only(majority, step)
        await self._check_service(majority)
        await self._read_at_faulty_nodes()

    def _election_s(self) -> float:
        configs = (status.config.get("raft_options", {}) for status in self._view.known.values())
        return max((float(config.get("election_timeout_min_s", ELECTION_S)) for config in configs), default=ELECTION_S)

    async def _check_unaided_recovery(self) -> None:
        healthy = [node for node in self._context.healthy if node in self._view.known]
        if not majorities.is_majority(healthy, self._view.known):
            return
        self._story.say(f"ended the cut of all links; now {names(healthy)} must serve without any further help")
        await self._injector.apply(Faults(self._injector.faults.nodes))
        await self._check_service(healthy)

    def _choose_majority(self, step: Step, first: Sequence[str], wanted: Sequence[str]) -> Sequence[str] | None:
        """Choose the minimal majority that must serve in this step, or return None if there is none.

        The candidate nodes are ordered by role and not by name. So the random number ``step.choice`` selects nodes with
        the same roles when the run is replayed.
        """
        nodes = [node for node in dict.fromkeys([*first, *self._view.nodes]) if node in self._view.known]
        possible = majorities.bare_majorities(nodes, self._view.known)
        if step.keeps_leader is not None:
            leader = self._view.leader(self._context.healthy)
            possible = [each for each in possible if (leader in each) == step.keeps_leader] or possible
        if not self._injector.faults.is_frozen:  # The same majority would have nothing new to do.
            possible = [each for each in possible if set(each) != set(self._majority)] or possible
        return majorities.choose(possible, self._view.known, wanted, step.choice) if possible else None

    async def _leave_only(self, majority: Sequence[str], step: Step) -> None:
        """Make ``majority`` the only healthy nodes: heal them, and give a fault to every other node that has none."""
        present = self._injector.faults
        voters = {voter for node in majority for voter in self._view.known[node].voters}
        removed = self._experiment.world.leaving - voters - present.nodes.keys()
        others = [node for node in self._view.nodes if node not in majority and node not in removed]
        leader = self._view.leader(self._context.healthy)
        others.sort(key=lambda node: node != leader)
        new_faults = itertools.cycle(step.faults)
        faults = {node: present.nodes.get(node) or next(new_faults) for node in others}
        restarted = self._restarted(majority, step)
        begun = {node: fault for node, fault in faults.items() if node not in present.nodes}
        healed = present.nodes.keys() - faults.keys()
        told = ["ended the cut of all links"] if present.is_frozen else []
        told += [f"healed {names(healed)}"] if healed else []
        told += actions(faults, begun)
        told += [f"restarted {names(restarted)}"] if restarted else []
        self._story.say("; ".join([*told, f"now {names(majority)} must serve"]))
        held = {link: shape for link, shape in present.shapes.items() if not faults.keys().isdisjoint(link)}
        held |= await self._begin_gradually(begun, step)
        await self._injector.apply(Faults(faults, held), restarted)
        if leader in begun and begun[leader] is not NodeFault.KILLED:
            self._requests.start_burst(leader, [leader], step.requests)

    def _restarted(self, majority: Sequence[str], step: Step) -> Sequence[str]:
        if step.restart is Restart.ONE:
            return [node for node in majority if node in self._majority][:1]
        return majority if step.restart is Restart.ALL else ()

    async def _begin_gradually(self, begun: Mapping[str, NodeFault], step: Step) -> dict[Link, Shape]:
        """Start the mild first phase of the gradual faults in ``begun``. Return the links whose messages are held back.

        For the fault ``LATE``, the messages to the node are held back. For a hanging disk, the disk is slowed down
        first. That makes a dkv node move its flushes to a thread, so it stays responsive when the disk hangs. A sudden
        hang would block the whole node, like a pause.
        """
        nodes = self._view.nodes
        late = [node for node in begun if begun[node] is NodeFault.LATE]
        held = {(sender, node): HELD for node in late for sender in nodes if sender != node}
        disks = {node: SLOWING_DISK for node in begun if begun[node] is NodeFault.HUNG_DISK}
        present = self._injector.faults
        leader = self._view.leader(self._context.healthy)
        if not (held or disks) or leader is None:
            return held
        world = self._experiment.world
        log = self._context.log
        onsets: list[tuple[LifeCycle, Evidence]] = []
        if held:
            life = log.begin(LateEntries.name, late, "messages are held back before the isolation", held)
            onsets.append((life, await evidence.watch_links(world, held, HELD)))
        if disks:
            life = log.begin(SlowFsync.name, disks, "the disk is slow before it hangs")
            onsets.append((life, partial(evidence.disks_were_hit, world, [*disks], SLOWING_DISK)))
        await self._injector.apply(replace(present, shapes={**present.shapes, **held}, disks=disks))
        self._requests.start_burst(leader, [leader], step.requests)
        await asyncio.sleep(ONSET_S * (2 if disks else 0.5))
        for life, was_felt in onsets:
            await life.probe(was_felt, hold_s=0.0)
            life.note_healed()
        return held

    async def _check_service(self, majority: Sequence[str]) -> None:
        self._majority = majority
        if await Service(self._context, majority).check():
            for node in self._injector.faults.nodes:
                self._injector.tolerated_s.setdefault(node, self._experiment.clock())

    async def _read_at_faulty_nodes(self) -> None:
        """Send reads to the faulty nodes, to check that none of them returns a stale value.

        A node that wrongly believes that it is still the leader might return one, for example just after it was resumed
        from a pause.
        """
        faults = self._injector.faults
        for node in faults.nodes.keys() - self._view.dead:
            self._requests.start_read(node)
        late = faults.having(NodeFault.LATE)
        arriving = {link: TRICKLE for link, shape in faults.shapes.items() if shape == HELD}
        lasting = {node: fault for node, fault in faults.nodes.items() if fault is not NodeFault.PAUSED}
        if not arriving and lasting == faults.nodes:
            return
        await asyncio.sleep(POLL_S)
        await self._injector.apply(Faults(lasting, {**faults.shapes, **arriving}))
        for _ in range(TRICKLE_READS if arriving else 1):
            for node in late:
                self._requests.start_read(node)
            await self._view.poll_again()

    # ---- the results

    def online_checks(self) -> list[Check]:
        return [*self._violations.values()]

    def checks(self) -> list[Check]:
        story = self._story
        own = [
            _held(liveness.NAME, "majorities", story.checks, Validity.UNKNOWN),
            _held(activities.NAME, "changes", story.safe_changes, Validity.VALID),
        ]
        return [*self._violations.values(), *(check for check in own if check.name not in self._violations)]

    @property
    def requests(self) -> Requests:
        return self._requests

    @property
    def faults(self) -> Sequence[Fault]:
        """The faults that were begun."""
        return self._context.log.faults

    def covered(self) -> Covered:
        story = self._story
        return Covered(
            episodes={
                "steps": story.steps,
                "majorities that served": story.checks,
                "safe removals": story.safe_changes,
            },
            interrupted=dict(story.interrupted),
            missed_changes=dict(story.missed),
            skipped_checks=dict(story.skipped),
        )

    @property
    def active_faults(self) -> tuple[str, ...]:
        return tuple(f"{node} {fault}" for node, fault in self._injector.faults.nodes.items())

    def statistics(self, made: Sequence[Check]) -> dict[str, Any]:
        """Return the statistics for the verdict: the number of the last step, and the text log of the episodes.

        The log starts at the episode with the first violation. This method also inserts the violations among the checks
        ``made`` into the log, so call it only once.
        """
        first_s = self._experiment.clock()
        for check in made:
            if check.validity is not Validity.INVALID:
                continue
            for time_s, sentence in self._occurrences(check):
                first_s = min(first_s, time_s)
                if check not in self._violations.values():
                    states = States.at(time_s, self._experiment.files.samples())
                    self._story.note_violation(time_s, f"{check.name}: {sentence}", states)
        self._write_story()
        return {LAST_STEP: self._last_step, STEPS: self._story.lines_since(first_s)}

    def _occurrences(self, violation: Check) -> list[tuple[float, str]]:
        """Return a (time, message) pair for a violation. If the violation lists several crashes, return a pair for
        each.
        """
        now_s = self._experiment.clock()
        if violation.name != checks.CRASHES:
            return [(now_s if violation.time_s is None else violation.time_s, violation.sentence)]
        crashes = violation.detail["all"]
        seen_s = self._experiment.crashes_seen_s
        # A crash's sentence changes if the node exits only after a poll has found its traceback.
        reworded_s = min((time_s for sentence, time_s in seen_s.items() if sentence not in crashes), default=now_s)
        return [(seen_s.get(sentence, reworded_s), sentence) for sentence in crashes[: checks.SHOWN_MAX]]


def _held(name: str, what: str, count: int, otherwise: Validity) -> Check:
    """Return the result of a check that passed ``count`` times.

    If ``count`` is 0, the check is reported as undecided or as not applicable, depending on ``otherwise``.
    """
    if count:
        return Check(name=name, validity=Validity.VALID, detail={what: count})
    why = f"no {what} were checked"
    if otherwise is Validity.VALID:
        return checks.not_applicable(name, why)
    return Check(name=name, validity=otherwise, sentence=why)
