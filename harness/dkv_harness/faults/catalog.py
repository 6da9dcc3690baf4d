"""Every kind of fault by name, and what people may write after ``--faults``."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from dkv_harness.errors import UsageError
from dkv_harness.faults import clocks, disks, membership, partitions, power, process, shaping
from dkv_harness.faults.fault import Family, Kind
from dkv_harness.faults.scenarios import (
    figure_eight,
    late_answers,
    lone_witness,
    overtaken,
    purge,
    second_life,
    split_change,
    split_vote,
    thin_majority,
)
from dkv_harness.system import Ability

_KINDS: tuple[type[Kind], ...] = (
    process.Kill,
    process.KillFollower,
    process.KillLeader,
    process.Stop,
    process.RestartAll,
    process.KillAll,
    process.SlowElection,
    process.LeaderHunt,
    process.Pause,
    process.PauseFollowers,
    process.PauseBlink,
    partitions.Halves,
    partitions.MinorityLeader,
    partitions.Ring,
    partitions.Bridge,
    partitions.IsolateLeader,
    partitions.IsolateFollower,
    partitions.OneWay,
    figure_eight.FigureEight,
    overtaken.Overtaken,
    thin_majority.ThinMajority,
    lone_witness.LoneWitness,
    shaping.Delay,
    shaping.Jitter,
    shaping.Loss,
    shaping.Duplicate,
    shaping.Reorder,
    shaping.Bandwidth,
    shaping.SomeMessages,
    shaping.LateEntries,
    split_vote.SplitVote,
    late_answers.LateAnswers,
    second_life.SecondLife,
    clocks.ClockJump,
    clocks.ClockRate,
    clocks.HastyLeader,
    clocks.WallJump,
    clocks.WallRate,
    disks.DiskFull,
    disks.IoError,
    disks.SlowFsync,
    power.PowerLoss,
    power.TornWrite,
    power.SlowDiskPowerLoss,
    power.KillAtFsync,
    power.KillAtPoint,
    power.LostAnswers,
    power.KillAtInstall,
    membership.Add,
    membership.Remove,
    membership.SlowRemove,
    membership.Leave,
    membership.Replace,
    membership.Transfer,
    split_change.SplitChange,
    purge.Purge,
)
KINDS: dict[str, Kind] = {kind.name: kind() for kind in _KINDS}
ALL, NONE = "all", "none"
BY_NAME_ONLY = frozenset({process.KillFollower.name, process.KillLeader.name})
"""Special cases of another kind, which a family has already."""


def asked(text: str, abilities: Collection[Ability], nodes: int) -> tuple[str, ...]:
    """``--faults`` as it is typed → what a system of so many nodes can suffer of it. UsageError for a word of which it
    can suffer nothing: whoever wrote it would believe that it was done."""
    words = [word for part in text.split(",") if (word := part.strip()) not in ("", NONE)]
    for word in words:
        kinds = chosen([word])
        if not possible(kinds, abilities, nodes):
            missing = sorted(frozenset[Ability]().union(*(KINDS[kind].needs for kind in kinds)) - set(abilities))
            least = min(KINDS[kind].nodes_min for kind in kinds)
            why = f"nothing here can do that to it ({', '.join(missing)})" if missing else f"it takes {least} nodes"
            raise UsageError(f"this cluster cannot suffer {word!r}: {why}")
    return possible(chosen(words), abilities, nodes)


def chosen(words: Iterable[str]) -> tuple[str, ...]:
    """Families and kinds, as people write them → kinds, in the catalog's order. UsageError for another word."""
    kinds: set[str] = set()
    for word in words:
        found = {name for name, kind in KINDS.items() if word in (ALL, name, kind.family)}
        if not found:
            raise UsageError(
                f"no fault is called {word!r}: families are {', '.join(Family)}, kinds {', '.join(KINDS)}, or {ALL}"
            )
        kinds |= found - (BY_NAME_ONLY - {word})
    return tuple(name for name in KINDS if name in kinds)


def possible(kinds: Iterable[str], abilities: Collection[Ability], nodes: int) -> tuple[str, ...]:
    """Those of ``kinds`` that a system of so many nodes can suffer."""
    return tuple(name for name in kinds if KINDS[name].needs <= set(abilities) and KINDS[name].nodes_min <= nodes)
