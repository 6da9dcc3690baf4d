"""Generates the plan of a chaos run from a seed. ``draw`` is the entry point, and most of the rest schedules faults.

Faults are chosen as in swarm testing. The seed determines how frequent faults are, and divides the run into periods
called *epochs*. Each epoch uses only a subset of the allowed kinds of faults, with its own weights. Different seeds
thus stress different combinations instead of one average mix, and the fault families take turns. Runs of ``chaos
--budget`` work differently: each uses a few kinds that the module ``dealing`` chooses.

Invariant: the faults that are active together never make more voters unavailable than the cluster can afford to lose.
The exception is a deliberate total outage. It is short, overlaps no other fault, and has a fault-free period before and
after it.
"""

from __future__ import annotations

import random
from collections import Counter, deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import msgspec

from dkv_harness.faults.catalog import KINDS
from dkv_harness.faults.fault import FAILOVER_S, ClusterShape, Draft, Family, Fault, Kind, milli
from dkv_harness.faults.kinds.partitions import CUT_S, IsolateFollower, IsolateLeader, MinorityLeader, Partition
from dkv_harness.faults.kinds.process import Pause
from dkv_harness.faults.kinds.shards import AddGroup, Moves, MoveSlots
from dkv_harness.faults.plan import operations
from dkv_harness.faults.plan.plan import (
    BESIDE,
    DEFAULTS_EVERY,
    HISTORY_CHANGES,
    IDLE_FAULTS,
    ROUGH_EVERY,
    SINGLE_TRIES_EVERY,
    Plan,
    PlannedOperation,
    described,
)
from dkv_harness.faults.plan.timetable import Timetable
from dkv_harness.faults.plan.workloads import LOCK, OWNERS, SERVICE, WATCH
from dkv_harness.faults.schedules.damaged_election import DamagedElection
from dkv_harness.interfaces import Ability

if TYPE_CHECKING:
    import random


WARM_UP_S = 0.5
"""The earliest start time of a fault, so that a run's first operations find a healthy cluster."""
KEEP_SHARE = 0.65
"""The probability that a kind of fault is used in an epoch, given that its family was chosen for that epoch.

An epoch is a period of a chaos run with its own mix of faults.
"""
EPOCH_S = (5.0, 9.0)
"""The range of the length of an epoch, which is a period of a run with its own mix of faults.

It is long enough for a few faults of one kind to overlap.
"""
FAMILIES = {
    Family.KILL: 1.5,
    Family.PAUSE: 1.5,
    Family.PARTITION: 1.5,
    Family.POWER: 1.2,
    Family.CLOCK: 0.6,
    Family.SHARDS: 2.0,
}
"""The weight of each family of faults; any other has 1.0. Faults that disrupt a cluster come more often than mild
ones.
"""
ADD_GROUP_WEIGHT = 0.1
GAP_S = (0.3, 1.6)
"""The range of the mean time between the starts of two faults. The mean is drawn once for each seed."""
RECOVER_S = 1.8
"""The time allowed for a restart: a node needs a second of processor time, and must then catch up on the log."""
MEND_S = 4.0
"""The time allowed for a node with damaged files to start, rejoin the cluster and become a voter again."""
REACH_S = max(RECOVER_S, MEND_S) + 1.0
"""Faults that are further apart than this do not restrict each other. The extra second covers the rounding of times."""
TOTAL_S_MAX = 4.0
"""The longest planned total outage, not counting the restart of all nodes."""
SHORTEST_S = 0.2
MILD_S_MAX = 4.0
MILD_PLACES = 20
"""The number of random start times that are tried for a mild fault in a run of ``chaos --budget``.

A mild fault is one that makes no voter unavailable. It gets the start time at which other faults hinder it least, and
lasts for at most MILD_S_MAX.
"""
ROLE_DRAWS = 32
"""How many sample faults of one kind are generated to discover all roles, such as "leader", that it can target."""
AT_ONCE_MAX = 4
"""The most faults that are active at the same time. With more, a failure would be too hard to explain."""
WAIT_S_MAX = 6.0
"""The maximum time by which the planner postpones a fault that conflicts with the faults already scheduled.

If such faults were simply dropped, the kinds that never conflict would crowd out the others.
"""
FAILOVER_S_MAX = 20.0
"""The longest wait for another node to take over. NATS needs up to 9 s, and MongoDB 12 s."""
DEPOSING = (IsolateLeader.name, MinorityLeader.name, Pause.name)
"""The kinds that depose a leader but leave it alive, which is how a split brain comes about."""
STRANDED_S = 24.0
STRANDED_CHAOS_S_MIN = 40.0
"""The minimum length of a run's fault phase for the run to begin with a long isolation of one follower.

That isolation lasts for STRANDED_S, and is planned only in runs that have watch clients. It is needed because a watch
may lag for 15 s before that counts as a violation, and no other fault lasts that long.
"""
OUTLASTING_S = 3.5
OUTLASTING_EVERY_S = 20
"""The interval between long pauses of dkv's leader in the lock workload. Each pause lasts for OUTLASTING_S.

Such a pause is long enough for a new leader to be elected and a lock to expire, which few random pauses are. The
interval leaves time for total outages in between.
"""


@dataclass(frozen=True, slots=True)
class Mix:
    """The mix of faults that was drawn from a seed. The run is divided into periods of equal length, called epochs.

    It holds the mean gap between faults, the length of an epoch, and for each epoch the weight of each kind of fault.
    """

    gap_s: float
    epoch_s: float
    epochs: tuple[dict[str, float], ...]

    def described(self) -> dict[str, Any]:
        return {"gap_s": self.gap_s, "epoch_s": self.epoch_s, "epochs": list(self.epochs)}

    def epoch(self, now_s: float) -> int:
        """Return the number of the epoch at this time."""
        return min(len(self.epochs) - 1, int((now_s - WARM_UP_S) / self.epoch_s))


def draw_mix(rng: random.Random, kinds: Sequence[str], end_s: float) -> Mix:
    """Divide the run into periods (epochs), and draw the weights of the kinds of faults for each.

    Each epoch uses about half of the fault families, and no family is used again before all have been used.
    """
    gap_s = milli(rng.uniform(*GAP_S))
    epoch_s = milli(rng.uniform(*EPOCH_S))
    families = sorted({KINDS[kind].family for kind in kinds})
    waiting: list[Family] = []
    epochs = []
    for _ in range(int(end_s / epoch_s) + 1 if families else 0):
        taken: list[Family] = []
        while len(taken) < (len(families) + 1) // 2:
            waiting = waiting or rng.sample(families, len(families))
            family = waiting.pop()
            if family not in taken:
                taken.append(family)
        epochs.append(_weights(rng, kinds, sorted(taken)))
    return Mix(gap_s, epoch_s, tuple(epochs))


def _weights(rng: random.Random, kinds: Sequence[str], families: Sequence[Family]) -> dict[str, float]:
    """Choose a random subset of ``kinds`` from each of the fault ``families``, and return a weight for each chosen
    kind.
    """
    weights: dict[str, float] = {}
    for family in families:
        members = [kind for kind in kinds if KINDS[kind].family is family]
        drawn = [kind for kind in members if rng.random() < KEEP_SHARE] or [rng.choice(members)]
        mass = FAMILIES.get(family, 1.0) * (0.3 + rng.expovariate(1.0))
        parts = [0.2 + rng.random() for _ in drawn]
        weights |= {kind: milli(mass * part / sum(parts)) for kind, part in zip(drawn, parts, strict=True)}
    damaging = [weight for kind, weight in weights.items() if KINDS[kind].family is Family.CORRUPTION]
    # Healthy nodes mask nearly all other damage, so give this kind as much weight as all kinds of damage together.
    if damaging and DamagedElection.name in kinds:
        weights[DamagedElection.name] = milli(sum(damaging))
    # ``schedule`` places this kind first. After that it is rare, because groups are never removed.
    if AddGroup.name in kinds:
        weights[AddGroup.name] = ADD_GROUP_WEIGHT
    if MoveSlots.name in kinds:  # Moves of slots should overlap with every other kind of fault.
        weights[MoveSlots.name] = milli(sum(weights.values()) / 2)
    return weights


def schedule(
    rng: random.Random,
    mix: Mix,
    cluster: ClusterShape,
    end_s: float,
    fixed: Sequence[Fault] = (),
    lasting_s: float | None = None,
) -> tuple[Fault, ...]:
    """Draw faults according to ``mix``, and return them together with ``fixed``, sorted by start time.

    All lie between the warm-up and ``end_s``. ``lasting_s`` replaces the drawn durations.
    """
    planned = Timetable(fixed)
    now = WARM_UP_S
    epoch = -1
    due = deque([AddGroup.name] if mix.epochs and AddGroup.name in mix.epochs[0] else [])
    while mix.epochs and now < end_s - SHORTEST_S:
        if mix.epoch(now) > epoch:
            epoch = mix.epoch(now)
            due.extendleft(reversed(_one_of_each(rng, mix.epochs[epoch])))
        is_due = len(due) > 0
        kind = due.pop() if is_due else _drawn(rng, mix.epochs[epoch])
        draft = KINDS[kind].draw(rng, cluster)
        fault = _fitting(kind, replace(draft, duration_s=lasting_s or draft.duration_s), cluster, planned, now, end_s)
        if fault is not None:
            planned.add(fault)
        elif is_due:
            due.appendleft(kind)  # Try it again later.
        now = milli(now + max(0.05, rng.expovariate(1.0 / mix.gap_s)))
    return _numbered(planned.faults)


def _numbered(faults: Sequence[Fault]) -> tuple[Fault, ...]:
    ordered = sorted(faults, key=lambda fault: fault.start_s)
    return tuple(msgspec.structs.replace(fault, number=number) for number, fault in enumerate(ordered, 1))


def draw_in_turn(kind: Kind, rng: random.Random, cluster: ClusterShape, turn: int) -> Draft:
    """Draw a fault of this kind, using the counter ``turn`` to select its target role and its variant.

    Consecutive values of ``turn`` go through all roles that the kind can target, and all its variants.
    """
    drafts = [kind.draw(rng, cluster) for _ in range(ROLE_DRAWS)]
    by_role = {draft.targets[:1]: draft for draft in drafts}
    role = sorted(by_role)[turn % len(by_role)]
    return kind.vary(by_role[role], turn)


def dealt_schedule(
    rng: random.Random,
    kinds: Sequence[str],
    cluster: ClusterShape,
    end_s: float,
    fixed: Sequence[Fault] = (),
    lasting_s: float | None = None,
    first_turns: Mapping[str, int] | None = None,
) -> tuple[Fault, ...]:
    """Schedule the faults for a run of ``chaos --budget``, by cycling through ``kinds`` until the run is full.

    Each fault starts as early as it fits. Two types of fault are scheduled only once. One is a fault that waits for a
    node to join, because a late one would prolong the run. The other is a *mild* fault, which makes no voter
    unavailable: it would always fit, and would slow down the whole run. Shard moves are mild too, but are repeated,
    because they should overlap every other fault.
    """
    planned = Timetable(fixed)
    last_ends_s = {fault.kind: fault.end_s for fault in sorted(fixed, key=lambda fault: fault.end_s)}
    waiting = deque(kinds)
    turns = Counter(first_turns)
    mild: dict[str, Draft] = {}
    while waiting:
        kind = KINDS[waiting.popleft()]
        draft = draw_in_turn(kind, rng, cluster, turns[kind.name])
        turns[kind.name] += 1
        lost = kind.lost(draft, cluster)
        duration_s = min(lasting_s or draft.duration_s, TOTAL_S_MAX if lost > cluster.spare else end_s - WARM_UP_S)
        if not (lost or kind.awaits_join or isinstance(kind, Moves)):
            mild[kind.name] = replace(draft, duration_s=duration_s if lasting_s else min(duration_s, MILD_S_MAX))
            continue
        start_s = last_ends_s.get(kind.name, WARM_UP_S) + rng.uniform(*GAP_S)
        while end_s - start_s >= max(SHORTEST_S, min(duration_s, end_s) / 2):
            fault = _placed(draft, kind.name, 0, milli(start_s), milli(min(duration_s, end_s - start_s)))
            if fits(fault, planned.near(fault.start_s - REACH_S, fault.end_s + REACH_S), cluster):
                planned.add(fault)
                last_ends_s[kind.name] = fault.end_s
                if not kind.awaits_join:
                    waiting.append(kind.name)
                break
            start_s += SHORTEST_S
    faults = [*planned.faults]
    for name, draft in mild.items():
        starts_s = (milli(rng.uniform(WARM_UP_S, end_s - draft.duration_s)) for _ in range(MILD_PLACES))
        places = (_placed(draft, name, 0, start_s, milli(draft.duration_s)) for start_s in starts_s)
        if fitting := [fault for fault in places if fits(fault, faults, cluster)]:
            faults.append(min(fitting, key=lambda fault: _hindrance(fault, faults, cluster)))
    return _numbered(faults)


def _hindrance(mild: Fault, others: Sequence[Fault], cluster: ClusterShape) -> int:
    """Score a possible start time for the fault ``mild``, which makes no voter unavailable. Lower is better.

    The score estimates how much the overlapping faults in ``others`` would hide this fault's effect. Faults that kill
    processes count most, because a dead node sends no messages and loses the counters that prove an effect.
    """
    at_once = (other for other in others if other.start_s < mild.end_s and mild.start_s < other.end_s + RECOVER_S)
    return sum(
        1 + KINDS[other.kind].lost(other, cluster) ** 2 * (Ability.PROCESS in KINDS[other.kind].needs)
        for other in at_once
    )


def steady_schedule(
    rng: random.Random,
    kinds: Sequence[str],
    cluster: ClusterShape,
    end_s: float,
    every_s: float,
    lasting_s: float | None = None,
) -> tuple[Fault, ...]:
    """Schedule one fault every ``every_s`` seconds.

    Each fault lasts for ``lasting_s`` if that is given, and otherwise for at most half of the interval. If the interval
    is so long that half of it exceeds every usual duration of a partition, partitions are extended to that half. At run
    time, a fault is skipped if the nodes have not recovered from the previous one in time.
    """
    faults: list[Fault] = []
    while kinds and (start_s := milli(WARM_UP_S + len(faults) * every_s)) < end_s - SHORTEST_S:
        kind = rng.choice(kinds)
        draft = KINDS[kind].draw(rng, cluster)
        is_rare_cut = isinstance(KINDS[kind], Partition) and every_s / 2 > CUT_S[1][1]
        usual_s = every_s / 2 if is_rare_cut else min(draft.duration_s, every_s / 2)
        duration_s = milli(min(lasting_s or usual_s, end_s - start_s))
        faults.append(_placed(draft, kind, len(faults) + 1, start_s, duration_s))
    return tuple(faults)


def until_failovers(faults: Sequence[Fault], end_s: float) -> tuple[Fault, ...]:
    """Return ``faults`` with some of them extended to last until another node has become leader.

    The candidates are the long faults that depose a leader. The first, third, fifth and so on are extended. Short
    faults are left alone, because they test what happens around an election timeout.
    """
    able = [f for f in faults if f.kind in DEPOSING and "leader" in f.targets and f.duration_s >= CUT_S[1][0]]
    bounds_s = {fault.number: milli(min(FAILOVER_S_MAX, end_s - fault.start_s)) for fault in able[::2]}
    return tuple(
        msgspec.structs.replace(fault, parameters={**fault.parameters, FAILOVER_S: bounds_s[fault.number]})
        if fault.number in bounds_s
        else fault
        for fault in faults
    )


def _drawn(rng: random.Random, weights: dict[str, float]) -> str:
    return rng.choices(list(weights), list(weights.values()))[0]


def _one_of_each(rng: random.Random, weights: dict[str, float]) -> list[str]:
    """Choose the first kinds of faults to inject in an epoch (a period of a run with its own mix of faults).

    One kind is chosen from each family in ``weights``, so that no family is left out by chance.
    """
    families = sorted({KINDS[kind].family for kind in weights})
    parts = [{kind: weight for kind, weight in weights.items() if KINDS[kind].family is family} for family in families]
    kinds = [_drawn(rng, part) for part in parts]
    rng.shuffle(kinds)
    return kinds


def _fitting(
    kind: str, draft: Draft, cluster: ClusterShape, planned: Timetable, now: float, end_s: float
) -> Fault | None:
    """Return the fault ``draft`` with the earliest start time from ``now`` on at which it is compatible with
    the ``planned`` faults.

    Return None if there is no such time within WAIT_S_MAX.
    """
    limit_s = TOTAL_S_MAX if KINDS[kind].lost(draft, cluster) > cluster.spare else end_s
    faults = planned.near(now - REACH_S, min(now + WAIT_S_MAX + draft.duration_s, end_s) + REACH_S)
    ends = [milli(other.end_s + recover_s) for other in faults for recover_s in (0.0, RECOVER_S)]
    ends += [milli(other.end_s + MEND_S) for other in faults if KINDS[kind].excludes(KINDS[other.kind])]
    for start_s in (now, *sorted(end for end in ends if now < end <= now + WAIT_S_MAX)):
        fault = _placed(draft, kind, 0, start_s, milli(min(draft.duration_s, limit_s, end_s - start_s)))
        if fault.duration_s >= SHORTEST_S and fits(fault, faults, cluster):
            return fault
    return None


def _placed(draft: Draft, kind: str, number: int, start_s: float, duration_s: float) -> Fault:
    return Fault(
        number=number,
        kind=kind,
        start_s=start_s,
        duration_s=duration_s,
        targets=tuple(draft.targets),
        parameters=dict(draft.parameters),
    )


def fits(fault: Fault, others: Sequence[Fault], cluster: ClusterShape) -> bool:
    """Whether ``fault`` can be scheduled in addition to ``others`` without exceeding a limit.

    The main limits are the number of simultaneous faults, and the number of voters that the cluster can afford to lose
    (see the module docstring).
    """
    if sum(overlaps(fault, other, 0.0) for other in others) >= AT_ONCE_MAX:
        return False
    if isinstance(KINDS[fault.kind], Moves) and any(o.kind == fault.kind and overlaps(fault, o, 0.0) for o in others):
        return False  # The cluster makes one move after the other, so the second fault would only wait.
    if any(KINDS[fault.kind].excludes(KINDS[other.kind]) and overlaps(fault, other, MEND_S) for other in others):
        return False
    at_once = [other for other in others if overlaps(fault, other, RECOVER_S)]
    lost = KINDS[fault.kind].lost(fault, cluster)
    taken = [KINDS[other.kind].lost(other, cluster) for other in at_once]
    if lost > cluster.spare:  # A total outage must not overlap a fault that makes voters unavailable or reserves nodes.
        return not any(taken) and not any(KINDS[other.kind].claims for other in at_once)
    if any(other > cluster.spare for other in taken):
        return lost == 0 and not KINDS[fault.kind].claims
    return lost + sum(taken) <= cluster.spare


def overlaps(one: Fault, other: Fault, recover_s: float) -> bool:
    """Whether two faults overlap if each is extended by ``recover_s``, the time that its nodes need to come back."""
    return one.start_s < other.end_s + recover_s and other.start_s < one.end_s + recover_s


QUIET_SHARE = 0.15
QUIET_S = (1.5, 8.0)
"""The minimum and maximum length of the fault-free period at the end of a run, in which the clients keep working.

Within these limits, the period takes the fraction QUIET_SHARE of the run.
"""
TWO_PHASE_QUIET_SHARE = 0.35
"""The fraction of a run that is free of faults at its end, if the workload has transactions across Raft groups.

Such a transaction needs a leader in each of its groups, which is seldom the case while faults follow one another.
"""
TIMEOUT_S = (0.7, 2.5)
"""The range of the clients' timeout, from about one election to several. It is drawn once for each seed."""

ENTRIES_S = 12.0
"""A low estimate of the log entries per second that a run produces, used to choose the checkpoint interval.

It is the rate on a very busy machine, including outages. Other machines produce ten times as many entries.
"""
USUAL_RATE = 300.0
"""The planned operations per second at which ``ENTRIES_S`` holds."""
CHECKPOINT_SHARES = (1 / 16, 1 / 8, 1 / 4, 1 / 2)
"""The choices for the number of log entries between two checkpoints, as shares of a run's expected entries.

All are below 1, so that every run has checkpoints, and nodes that start from one.
"""
KEEP_ENTRIES = (5, 20, 100, 1000)
"""The choices for how many entries a node keeps in its log after a checkpoint. With the fewest, any absent node needs a
snapshot to catch up; with the most, all entries stay.
"""
SERVICE_FAULTS = 2
"""The number of the nodes' faults in a budget's run with services. Under all faults, few scripts finish."""
SHORT_HISTORY_CHANGES = 500
"""A watch history that lasts some seconds at a low rate, and that a few batches overflow."""


def draw(
    *,
    seed: int,
    duration_s: float,
    nodes: int,
    kinds: Sequence[str],
    workload: str,
    clients: int,
    rate: float,
    system: str = "dkv",
    settings: Mapping[str, int | str] | None = None,
    every_s: float | None = None,
    without: Collection[str] = (),
    lasting_s: float | None = None,
    default_clients: bool = False,
    rough_callers: bool = False,
    beside: Sequence[str] = (),
    is_dealt: bool = False,
    is_two_phase: bool = False,
    first_turns: Mapping[str, int] | None = None,
    idle_faults: Sequence[str] | None = None,
    short_history: bool = False,
) -> tuple[Plan, list[PlannedOperation]]:
    """Draw the plan of a chaos run and its client operations. The same arguments always give the same result.

    ``kinds`` are the kinds of faults that may happen (see ``dkv_harness.faults.catalog.possible``). ``settings``
    replace the nodes' drawn settings, ``every_s`` the drawn interval between faults, and ``lasting_s`` their drawn
    durations. ``without`` names operations that the system lacks.

    With ``default_clients``, every third client has the default settings of dkv's Python clients. With
    ``rough_callers``, every fourth client instead uses plain HTTP and breaks connections off. ``beside`` names
    additional workloads that run at the same time. With ``is_dealt``, the faults cycle through ``kinds`` (see
    ``dealt_schedule``). With ``is_two_phase``, clients get the longest timeout and a longer fault-free period at the
    end. The last three arguments are the fields of the same names in ``dealing.Deal``.
    """
    assert min(duration_s, nodes, clients, rate) > 0, (duration_s, nodes, clients, rate)
    # So that 60 and 60.0 give the same plan.
    duration_s = milli(float(duration_s))
    rate = milli(float(rate))
    # A string seed is the same on every platform. Each part has its own generator, so that it affects no other.
    for_faults, for_operations, for_clients, for_settings = (
        random.Random(f"dkv-plan {seed} {part}") for part in ("faults", "operations", "clients", "settings")
    )
    quiet_s = milli(min(max(duration_s * QUIET_SHARE, QUIET_S[0]), QUIET_S[1], duration_s / 2))
    timeout_s = milli(for_clients.uniform(*TIMEOUT_S))
    if is_two_phase:
        timeout_s = TIMEOUT_S[1]
        quiet_s = milli(duration_s * TWO_PHASE_QUIET_SHARE)
    elif is_dealt:
        quiet_s = min(quiet_s, QUIET_S[0])
    chaos_s = milli(duration_s - quiet_s)
    cluster = ClusterShape(nodes)
    if every_s is None:
        fixed = _stranding((workload, *beside), kinds, chaos_s, is_dealt=is_dealt)
        if (system, workload) == ("dkv", LOCK.name) and Pause.name in kinds and cluster.spare and lasting_s is None:
            fixed += _outlasting(chaos_s)
        if is_dealt:
            faults_mix = Mix(0.0, chaos_s, (dict.fromkeys(kinds, 1.0),))
            faults = dealt_schedule(for_faults, kinds, cluster, chaos_s, fixed, lasting_s, first_turns)
            if workload == SERVICE.name:
                faults = faults[:SERVICE_FAULTS]
        else:
            faults_mix = draw_mix(for_faults, kinds, chaos_s)
            faults = schedule(for_faults, faults_mix, cluster, chaos_s, fixed, lasting_s)
        if system != "dkv" and lasting_s is None:  # The drawn durations outlast only dkv's fast elections.
            faults = until_failovers(faults, chaos_s)
    else:
        faults_mix = Mix(every_s, chaos_s, (dict.fromkeys(kinds, 1.0),))
        faults = steady_schedule(for_faults, kinds, cluster, chaos_s, every_s, lasting_s)
    work_mix = operations.draw_mix(for_operations, workload, without)
    drawn = operations.operations(for_operations, work_mix, clients, rate, duration_s)
    pace: dict[str, Any] = {} if every_s is None else {"every_s": every_s}
    pace |= {DEFAULTS_EVERY: 3} if default_clients else {}
    pace |= {ROUGH_EVERY: 4} if rough_callers else {}
    pace |= {BESIDE: list(beside)} if beside else {}
    pace |= {HISTORY_CHANGES: SHORT_HISTORY_CHANGES} if short_history else {}
    if idle_faults is not None:
        pace[IDLE_FAULTS] = list(idle_faults)
    if OWNERS.name in (workload, *beside) and workload != LOCK.name:  # A lock's requests always have ids.
        pace[SINGLE_TRIES_EVERY] = 6
    plan = Plan(
        seed=seed,
        system=system,
        nodes=nodes,
        workload=workload,
        duration_s=duration_s,
        quiet_s=quiet_s,
        clients=clients,
        rate=rate,
        timeout_s=timeout_s,
        settings={**(_settings(for_settings, duration_s, rate) if system == "dkv" else {}), **(settings or {})},
        mix={"faults": faults_mix.described(), "operations": work_mix.described()} | pace,
        faults=faults,
        operations=described(drawn),
    )
    return plan, drawn


def _outlasting(chaos_s: float) -> list[Fault]:
    starts_s = range(1, int(chaos_s - OUTLASTING_S), OUTLASTING_EVERY_S)
    return [_placed(Draft(OUTLASTING_S, ("leader",)), Pause.name, 1, float(at), OUTLASTING_S) for at in starts_s]


def _stranding(names: Sequence[str], kinds: Sequence[str], chaos_s: float, *, is_dealt: bool) -> list[Fault]:
    """Return a list with one long isolation of a follower, which tests watches. The list is empty if the run gets none.

    An ordinary run gets it only if there is also time for other faults. A run of ``chaos --budget`` (``is_dealt``) may
    spend all its time on it, because other runs follow.
    """
    least_s = WARM_UP_S + STRANDED_S if is_dealt else STRANDED_CHAOS_S_MIN
    if WATCH.name not in names or IsolateFollower.name not in kinds or chaos_s < least_s:
        return []
    return [_placed(Draft(STRANDED_S, (IsolateFollower.target,)), IsolateFollower.name, 1, WARM_UP_S, STRANDED_S)]


def _settings(rng: random.Random, duration_s: float, rate: float) -> dict[str, int]:
    """Draw the nodes' checkpoint settings.

    A higher rate gets more entries between checkpoints, so that checkpoints do not become more frequent.
    """
    entries = max(10, int(duration_s * ENTRIES_S * max(1.0, rate / USUAL_RATE) * rng.choice(CHECKPOINT_SHARES)))
    return {"checkpoint_entries": entries, "keep_entries": rng.choice(KEEP_ENTRIES)}
