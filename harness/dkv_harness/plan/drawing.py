"""(seed, how long, how many nodes, which faults, which workload, how fast) → plan and operations."""

from __future__ import annotations

import random
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import msgspec

from dkv_harness.faults.catalog import KINDS
from dkv_harness.faults.fault import FAILOVER_S, ClusterShape, Draft, Family, Fault, milli
from dkv_harness.faults.partitions import CUT_S, IsolateFollower, IsolateLeader, MinorityLeader, Partition
from dkv_harness.faults.process import Pause
from dkv_harness.faults.schedules.damaged_election import DamagedElection
from dkv_harness.faults.shards import AddGroup, Moves, MoveSlots
from dkv_harness.plan import operations as workloads
from dkv_harness.plan.plan import DEFAULTS_EVERY, Operation, Plan, described

if TYPE_CHECKING:
    import random


# When which fault happens: drawn from a seed, in the manner of a swarm.
#
# Each seed has its own pace, and epochs in which only a part of the allowed kinds happens, with weights of its own: a
# hundred seeds are a hundred different bad days and not one average one, and yet a minute of each has every family.
#
# Invariant: at no time do the faults together take more voters than the cluster can spare, except one total outage at a
# time, which is short and has healthy time before and after it.


WARM_UP_S = 0.5
"""First operations find a healthy cluster."""
KEEP_SHARE = 0.65
"""Of a family's kinds, for one epoch."""
EPOCH_S = (5.0, 9.0)
"""How long one mix lasts: a few faults of a kind may meet each other."""
FAMILIES = {
    Family.KILL: 1.5,
    Family.PAUSE: 1.5,
    Family.PARTITION: 1.5,
    Family.POWER: 1.2,
    Family.CLOCK: 0.6,
    Family.SHARDS: 2.0,
}
"""How often one family comes beside others (1.0): what tears a cluster apart more often than what annoys it."""
ADD_GROUP_WEIGHT = 0.1
GAP_S = (0.3, 1.6)
"""Mean time between the starts of two faults; drawn once a seed."""
RECOVER_S = 1.8
"""A node whose process ended needs a second of processor time to start, and the log of what it missed."""
MEND_S = 4.0
"""A damaged node needs so long to start, to join anew and to get its vote."""
TOTAL_S_MAX = 4.0
"""Longest planned outage of everything; starting all nodes comes on top."""
SHORTEST_S = 0.2
AT_ONCE_MAX = 4
"""Faults at the same time: more explain nothing."""
WAIT_S_MAX = 6.0
"""A fault that does not fit now waits so long for the others to end; else faults that always fit would crowd it out."""
FAILOVER_S_MAX = 20.0
"""For another node to take over. NATS needs up to 9 s, and MongoDB 12 s."""
DEPOSING = (IsolateLeader.name, MinorityLeader.name, Pause.name)
"""The kinds that leave a former leader alive, which is how a split brain comes about."""
STRANDED_S, STRANDED_CHAOS_S_MIN = 24.0, 40.0
"""A run with watchers begins with a follower cut off for so long, if it has that much time for faults. No other fault
outlasts the 15 s for which a watcher may stay behind."""


@dataclass(frozen=True, slots=True)
class Mix:
    """What this seed drew: for each epoch the kinds that may happen, and their weights."""

    gap_s: float
    epoch_s: float
    epochs: tuple[dict[str, float], ...]

    def described(self) -> dict[str, Any]:
        return {"gap_s": self.gap_s, "epoch_s": self.epoch_s, "epochs": list(self.epochs)}

    def epoch(self, now_s: float) -> int:
        """The number of the one that is on."""
        return min(len(self.epochs) - 1, int((now_s - WARM_UP_S) / self.epoch_s))


def draw_mix(rng: random.Random, kinds: Sequence[str], end_s: float) -> Mix:
    """Every epoch has about half of the families; none comes again before all have been there."""
    gap_s, epoch_s = milli(rng.uniform(*GAP_S)), milli(rng.uniform(*EPOCH_S))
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
    """Of each family a part of its kinds."""
    weights: dict[str, float] = {}
    for family in families:
        members = [kind for kind in kinds if KINDS[kind].family is family]
        drawn = [kind for kind in members if rng.random() < KEEP_SHARE] or [rng.choice(members)]
        mass = FAMILIES.get(family, 1.0) * (0.3 + rng.expovariate(1.0))
        parts = [0.2 + rng.random() for _ in drawn]
        weights |= {kind: milli(mass * part / sum(parts)) for kind, part in zip(drawn, parts, strict=True)}
    damaging = [weight for kind, weight in weights.items() if KINDS[kind].family is Family.CORRUPTION]
    if damaging and DamagedElection.name in kinds:  # Healthy nodes cover up for nearly all other damage.
        weights[DamagedElection.name] = milli(sum(damaging))
    if AddGroup.name in kinds:  # It comes first, and then seldom, since groups never get fewer.
        weights[AddGroup.name] = ADD_GROUP_WEIGHT
    if MoveSlots.name in kinds:  # Slots that move are to meet every other kind of fault.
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
    """``fixed`` and drawn faults between the warm-up and ``end_s``, in the order of their starts; all end by then."""
    faults = list(fixed)
    now = WARM_UP_S
    epoch, due = -1, [AddGroup.name] if mix.epochs and AddGroup.name in mix.epochs[0] else []
    while mix.epochs and now < end_s - SHORTEST_S:
        if mix.epoch(now) > epoch:
            epoch = mix.epoch(now)
            due = _one_of_each(rng, mix.epochs[epoch]) + due
        is_due = len(due) > 0
        kind = due.pop() if is_due else _drawn(rng, mix.epochs[epoch])
        draft = KINDS[kind].draw(rng, cluster)
        fault = _fitting(kind, replace(draft, duration_s=lasting_s or draft.duration_s), cluster, faults, now, end_s)
        if fault is not None:
            faults.append(fault)
        elif is_due:
            due.insert(0, kind)  # its turn comes again
        now = milli(now + max(0.05, rng.expovariate(1.0 / mix.gap_s)))
    faults.sort(key=lambda fault: fault.start_s)
    return tuple(msgspec.structs.replace(fault, number=number) for number, fault in enumerate(faults, 1))


def steady_schedule(
    rng: random.Random,
    kinds: Sequence[str],
    cluster: ClusterShape,
    end_s: float,
    every_s: float,
    lasting_s: float | None = None,
) -> tuple[Fault, ...]:
    """One fault every ``every_s``, for ``lasting_s`` or half of the interval at most. Partitions that are so rare that
    none is drawn as long as that half take all of it. The nemesis leaves out what comes too soon."""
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
    """Every second of the longer faults that depose a leader lasts until another node leads, the first among them.

    The short ones stay short, since they find what happens around an election timeout.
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
    """With what an epoch begins: a kind of each family, so that none is left out by chance."""
    families = sorted({KINDS[kind].family for kind in weights})
    parts = [{kind: weight for kind, weight in weights.items() if KINDS[kind].family is family} for family in families]
    kinds = [_drawn(rng, part) for part in parts]
    rng.shuffle(kinds)
    return kinds


def _fitting(
    kind: str, draft: Draft, cluster: ClusterShape, faults: Sequence[Fault], now: float, end_s: float
) -> Fault | None:
    """The fault at the first moment from ``now`` on at which it fits; None if that is too far away."""
    limit_s = TOTAL_S_MAX if KINDS[kind].lost(draft, cluster) > cluster.spare else end_s
    ends = [milli(other.end_s + recover_s) for other in faults for recover_s in (0.0, RECOVER_S)]
    ends += [milli(other.end_s + MEND_S) for other in faults if KINDS[kind].excludes(KINDS[other.kind])]
    for start_s in (now, *sorted(end for end in ends if now < end <= now + WAIT_S_MAX)):
        fault = _placed(draft, kind, len(faults) + 1, start_s, milli(min(draft.duration_s, limit_s, end_s - start_s)))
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
    """Whether a majority can exist as long as it must, with ``fault`` beside ``others``."""
    if sum(overlaps(fault, other, 0.0) for other in others) >= AT_ONCE_MAX:
        return False
    if isinstance(KINDS[fault.kind], Moves) and any(o.kind == fault.kind and overlaps(fault, o, 0.0) for o in others):
        return False  # The cluster makes one move after the other, so the second fault would only wait.
    if any(KINDS[fault.kind].excludes(KINDS[other.kind]) and overlaps(fault, other, MEND_S) for other in others):
        return False
    at_once = [other for other in others if overlaps(fault, other, RECOVER_S)]
    lost = KINDS[fault.kind].lost(fault, cluster)
    taken = [KINDS[other.kind].lost(other, cluster) for other in at_once]
    if lost > cluster.spare:  # a total outage has no company that takes anything, or holds nodes
        return not any(taken) and not any(KINDS[other.kind].claims for other in at_once)
    if any(other > cluster.spare for other in taken):
        return lost == 0 and not KINDS[fault.kind].claims
    return lost + sum(taken) <= cluster.spare


def overlaps(one: Fault, other: Fault, recover_s: float) -> bool:
    """Whether their times touch, each with the time that nodes need to come back."""
    return one.start_s < other.end_s + recover_s and other.start_s < one.end_s + recover_s


QUIET_SHARE, QUIET_S = 0.15, (1.5, 8.0)
"""Of a run's time, at its end: healed, and clients still at work."""
TIMEOUT_S = (0.7, 2.5)
"""A client's patience, drawn once a seed: from about one election to several."""

ENTRIES_S = 12.0
"""Of the log, a second of a run on a machine that has much else to do, outages included; others make ten times more."""
USUAL_RATE = 300.0
"""Operations a second, planned, at which that is so."""
CHECKPOINT_SHARES = (1 / 16, 1 / 8, 1 / 4, 1 / 2)
"""Of all entries of such a run, drawn once a seed: every run has checkpoints, and nodes that start from one."""
KEEP_ENTRIES = (5, 20, 100, 1000)
"""From a log that is trimmed at once, so that whoever was away needs a snapshot, to one that is kept whole."""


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
) -> tuple[Plan, list[Operation]]:
    """``kinds``: what may happen (see ``dkv_harness.faults.catalog.possible``). Same arguments, same bytes.

    ``settings``: of the nodes, in place of drawn ones. ``every_s``: the faults come at this pace and not at a
    drawn one. ``without``: operations that the system lacks. ``lasting_s``: of every fault. ``default_clients``:
    every third client has the default settings of dkv's Python clients.
    """
    assert min(duration_s, nodes, clients, rate) > 0, (duration_s, nodes, clients, rate)
    duration_s, rate = milli(float(duration_s)), milli(float(rate))  # 60 and 60.0 are one plan
    # Text seeds are hashed alike everywhere; a stream for each part, so that one more draw in one moves no other.
    for_faults, for_operations, for_clients, for_settings = (
        random.Random(f"dkv-plan {seed} {part}") for part in ("faults", "operations", "clients", "settings")
    )
    quiet_s = milli(min(max(duration_s * QUIET_SHARE, QUIET_S[0]), QUIET_S[1], duration_s / 2))
    chaos_s = milli(duration_s - quiet_s)
    if every_s is None:
        faults_mix = draw_mix(for_faults, kinds, chaos_s)
        fixed = _stranding(workload, kinds, chaos_s)
        faults = schedule(for_faults, faults_mix, ClusterShape(nodes), chaos_s, fixed, lasting_s)
        if system != "dkv" and lasting_s is None:  # The drawn durations were made to outlast dkv's elections.
            faults = until_failovers(faults, chaos_s)
    else:
        faults_mix = Mix(every_s, chaos_s, (dict.fromkeys(kinds, 1.0),))
        faults = steady_schedule(for_faults, kinds, ClusterShape(nodes), chaos_s, every_s, lasting_s)
    work_mix = workloads.draw_mix(for_operations, workload, without)
    drawn = workloads.operations(for_operations, work_mix, clients, rate, duration_s)
    pace: dict[str, Any] = {} if every_s is None else {"every_s": every_s}
    pace |= {DEFAULTS_EVERY: 3} if default_clients else {}
    plan = Plan(
        seed=seed,
        system=system,
        nodes=nodes,
        workload=workload,
        duration_s=duration_s,
        quiet_s=quiet_s,
        clients=clients,
        rate=rate,
        timeout_s=milli(for_clients.uniform(*TIMEOUT_S)),
        settings={**(_settings(for_settings, duration_s, rate) if system == "dkv" else {}), **(settings or {})},
        mix={"faults": faults_mix.described(), "operations": work_mix.described()} | pace,
        faults=faults,
        operations=described(drawn),
    )
    return plan, drawn


def _stranding(workload: str, kinds: Sequence[str], chaos_s: float) -> list[Fault]:
    if workload != "watch" or IsolateFollower.name not in kinds or chaos_s < STRANDED_CHAOS_S_MIN:
        return []
    return [_placed(Draft(STRANDED_S, (IsolateFollower.target,)), IsolateFollower.name, 1, WARM_UP_S, STRANDED_S)]


def _settings(rng: random.Random, duration_s: float, rate: float) -> dict[str, int]:
    """More operations than usual make more entries: checkpoints come no more often, and take no more of the nodes."""
    entries = max(10, int(duration_s * ENTRIES_S * max(1.0, rate / USUAL_RATE) * rng.choice(CHECKPOINT_SHARES)))
    return {"checkpoint_entries": entries, "keep_entries": rng.choice(KEEP_ENTRIES)}
