"""Chooses a chaos run's *side clients*, which run extra checks such as backups beside the main workload.

The choice depends on the run's plan and on the features of the system under test.
"""

import math
from collections.abc import Sequence
from functools import partial

from dkv_harness.chaos.backups import BackupTaker
from dkv_harness.chaos.flooding import Flooding
from dkv_harness.chaos.idle_phase import IdlePhase
from dkv_harness.chaos.renewals import Renewals
from dkv_harness.chaos.shard_audit import ShardAudit
from dkv_harness.checker.leases import Leases
from dkv_harness.experiment.experiment import Experiment
from dkv_harness.experiment.means import clocks_of
from dkv_harness.experiment.target import Target
from dkv_harness.faults.fault import Fault
from dkv_harness.faults.kinds.shards import AddGroup
from dkv_harness.faults.plan.plan import HISTORY_CHANGES, IDLE_FAULTS, ROUGH_EVERY, Plan
from dkv_harness.faults.plan.workloads import COUNT, HISTORY, OWNERS, PIPELINE, REPLIES, SERVICE, WATCH
from dkv_harness.history.records import Check, FaultRecord, Phase
from dkv_harness.workloads.counts import Counts
from dkv_harness.workloads.kept_keys import KeptKeys
from dkv_harness.workloads.late_grants import LateGrants
from dkv_harness.workloads.mirrors import Mirrors
from dkv_harness.workloads.owners.replies.workload import Replies
from dkv_harness.workloads.owners.service.workload import Services
from dkv_harness.workloads.owners.workload import TAGGED_KEY, Owners
from dkv_harness.workloads.pipelines import Pipelines
from dkv_harness.workloads.side_client import SideClient
from dkv_harness.workloads.watchers import Watchers


def side_clients(experiment: Experiment, *, backups: int, flood: str | None) -> list[SideClient]:
    """Return a run's *side clients*, which make extra checks beside the workload. Call this after the system has
    started.

    Each phase of the run calls them in the returned order. The background load (``flood``) is last, so that the others
    can prepare on an idle cluster.
    """
    target = experiment.target
    plan = experiment.plan
    clock = experiment.clock
    path = experiment.files.path
    sharded = is_sharded(target, plan)
    clients: list[SideClient] = []
    owners = None
    if target.shards and sharded:
        clients.append(ShardAudit(target.shards, path, clock, plan.duration_s, has_markers=not plan.has(OWNERS)))
    if target.shards and plan.has(COUNT):
        clients.append(Counts(target.shards, plan, clock))
    if target.shards and plan.has(HISTORY):
        clients.append(KeptKeys(target.shards, plan, clock))
    if plan.has(OWNERS):
        owners = _owners(experiment)
        clients.append(owners)
    if plan.has(SERVICE):
        clients.append(_services(experiment, is_flooded=bool(flood)))
    if plan.has(REPLIES):
        clients.append(_replies(experiment, is_flooded=bool(flood)))
    if target.leases:
        clients.append(LeaseAudit(target.leases, experiment))
    if target.leases and target.rough_client and ROUGH_EVERY in plan.mix:
        clients.append(LateGrants(target.rough_client, plan, clock))
    if plan.has(PIPELINE):
        assert target.pipeliner is not None, "the pipeline workload was planned for a system without pipelining"
        clients.append(Pipelines(target.pipeliner, plan.seed, clock, plan.duration_s))
    if plan.has(WATCH):
        assert target.watch is not None, "the watch workload was planned for a system without watches"
        clients.append(Watchers(target.watch, target.system, clock, is_sharded=sharded))
    if target.shards and plan.has(WATCH):
        clients.append(Mirrors(target.shards, plan, clock, is_sharded=sharded))
    if target.certificates:
        clients.append(Renewals(target.certificates, plan, clock))
    if target.backups and backups:
        clients.append(BackupTaker(target.backups, experiment.world, plan, backups, path, clock, owners))
    if target.shards and IDLE_FAULTS in plan.mix:
        clients.append(IdlePhase(target.shards, experiment))
    if target.shards and flood:
        clients.append(Flooding(target.shards.cluster, flood))
    return clients


def is_sharded(target: Target, plan: Plan) -> bool:
    """Whether the cluster has several Raft groups, either from the start or because a planned fault adds one."""
    if target.shards is None:
        return False
    return target.shards.spec.layout.groups != 1 or any(fault.kind == AddGroup.name for fault in plan.faults)


def wrong_clock_spans(faults: Sequence[Fault], records: Sequence[FaultRecord]) -> list[tuple[float, float]]:
    """Return the time spans in which a fault may have made a node's monotonic clock wrong."""
    return _spans([fault for fault in faults if "monotonic" in clocks_of([fault.kind])], records)


def _spans(faults: Sequence[Fault], records: Sequence[FaultRecord]) -> list[tuple[float, float]]:
    """Return the time span of each fault, from its planned start until it was over."""
    over = (each for each in records if each.phase is Phase.HEAL or (each.phase, each.fired) == (Phase.INJECT, False))
    ends_s = {record.fault: record.ended_s for record in over}
    return [(fault.start_s, ends_s.get(fault.number, math.inf)) for fault in faults]


class LeaseAudit(SideClient):
    """Checks that the leases granted to the lock workload's clients never overlap, except while a node's clock was
    wrong.
    """

    def __init__(self, leases: Leases, experiment: Experiment) -> None:
        self._leases = leases
        self._experiment = experiment
        leases.clock = experiment.clock

    def online_checks(self) -> list[Check]:
        excused = wrong_clock_spans(self._experiment.plan.faults, self._experiment.faults)
        return [self._leases.check(excused)]


def _owners(experiment: Experiment) -> Owners:
    """Create the *owners*: clients that are each the only writer of a prefix, and so know what it must contain.

    This also adjusts the faults that move busy slots between Raft groups, so that half of them move the owners' keys.
    """
    target = experiment.target
    plan = experiment.plan
    assert target.shards is not None, "owners were planned for another system than dkv"
    planned_keys = experiment.world.busy_keys
    experiment.world.busy_keys = lambda: [*planned_keys(), *[TAGGED_KEY] * len(planned_keys())]
    return Owners(
        target.shards,
        plan,
        experiment.clock,
        is_sharded=is_sharded(target, plan),
        clocks_right_until_s=_first_wrong_clock_s(plan),
    )


def _services(experiment: Experiment, *, is_flooded: bool) -> Services:
    target = experiment.target
    plan = experiment.plan
    assert target.shards is not None, "services were planned for another system than dkv"
    has_unplanned_faults = is_flooded or plan.episodes is not None

    def has_faults() -> bool:
        now_s = experiment.clock()
        spans = _spans(plan.faults, experiment.faults)
        return has_unplanned_faults or any(start_s <= now_s < end_s for start_s, end_s in spans)

    kept = target.settings.get(HISTORY_CHANGES)
    return Services(
        target.shards,
        plan,
        experiment.clock,
        is_sharded=is_sharded(target, plan),
        clocks_right_until_s=_first_wrong_clock_s(plan),
        has_faults=has_faults,
        has_had_faults=partial(_has_had_faults, experiment, is_flooded=is_flooded),
        history_changes=None if kept is None else int(kept),
    )


def _replies(experiment: Experiment, *, is_flooded: bool) -> Replies:
    target = experiment.target
    plan = experiment.plan
    assert target.shards is not None, "failed replies were planned for another system than dkv"
    return Replies(
        target.shards,
        plan,
        experiment.clock,
        is_sharded=is_sharded(target, plan),
        clocks_right_until_s=_first_wrong_clock_s(plan),
        has_had_faults=partial(_has_had_faults, experiment, is_flooded=is_flooded),
        folder=experiment.files.path,
    )


def _has_had_faults(experiment: Experiment, *, is_flooded: bool) -> bool:
    plan = experiment.plan
    has_begun = any(fault.start_s <= experiment.clock() for fault in plan.faults)
    return has_begun or is_flooded or plan.episodes is not None


def _first_wrong_clock_s(plan: Plan) -> float:
    return min((start_s for start_s, _ in wrong_clock_spans(plan.faults, ())), default=math.inf)
