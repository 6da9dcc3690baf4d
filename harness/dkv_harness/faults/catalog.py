"""The catalog of all kinds of faults by name, and the parsing of ``--faults``.

A kind (such as ``kill-all``) belongs to a family (such as ``kill``), and ``--faults`` accepts both names. Each kind
needs certain abilities, which are the means of injecting faults that a system has on this machine.
"""

from collections.abc import Collection, Iterable, Mapping

from dkv_harness.cluster.configuration.layout import ONE_GROUP, REPLICAS, Layout
from dkv_harness.cluster.definitions.simple_faults import SIMPLE_FAULTS, SLOW_CPU, SLOW_DISK, SLOW_LINK
from dkv_harness.errors import UsageError
from dkv_harness.faults.fault import Family, Kind
from dkv_harness.faults.kinds import (
    clients,
    clocks,
    corruption,
    disks,
    membership,
    partitions,
    power,
    process,
    resets,
    shaping,
    shards,
    slow,
)
from dkv_harness.faults.schedules import (
    damaged_election,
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
from dkv_harness.interfaces import Ability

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
    clients.CutClients,
    clients.DropReplies,
    clients.DelayClients,
    resets.ResetPeers,
    resets.ResetClients,
    *map(slow.kind_of, (SLOW_DISK, SLOW_LINK, SLOW_CPU)),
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
    corruption.FlipBit,
    corruption.ZeroBlock,
    corruption.CutFile,
    corruption.LoseFile,
    damaged_election.DamagedElection,
    membership.Add,
    membership.Remove,
    membership.SlowRemove,
    membership.Leave,
    membership.Replace,
    membership.Transfer,
    split_change.SplitChange,
    purge.Purge,
    shards.MoveSlots,
    shards.MoveReplica,
    shards.MoveLeader,
    shards.AddGroup,
    shards.KillGroupLeader,
    shards.PauseGroupLeader,
    shards.IsolateGroupLeader,
    shards.KillInMove,
)
UNLISTED = {fault.name: fault for fault in SIMPLE_FAULTS if all(kind.name != fault.name for kind in _KINDS)}
"""The simple faults (``SIMPLE_FAULTS``) that have no explicit implementation for chaos runs in ``_KINDS``.

An implementation is generated for each of them. It is used only if ``--faults`` names it, so that adding a simple fault
does not change the plan that any existing seed produces.
"""
KINDS: dict[str, Kind] = {kind.name: kind() for kind in (*_KINDS, *map(slow.kind_of, UNLISTED.values()))}
ALL = "all"
"""The value of ``--faults`` that selects the default faults for the system under test."""
EVERYTHING = "everything"
"""The value of ``--faults`` that selects the default faults, and also those that are otherwise used only on request."""
NONE = "none"
ISOLATE = "isolate"
"""A value of ``--faults``, named after the command ``isolate``. It selects isolating a leader and a follower."""
BEYOND_ALL = frozenset({Family.CLIENTS, Family.RESETS, Family.SLOW})
"""The fault families that ``--faults all`` never includes, for any system."""
ON_REQUEST = BEYOND_ALL | {Family.LINKS, Family.CLOCK, Family.DISK, Family.POWER}
"""The fault families that may use a system's optional injection mechanisms, such as FUSE disks or link delays.

``--faults all`` does not use these optional mechanisms. Every other family behaves the same with or without them.
"""
BY_NAME_ONLY = frozenset({process.KillFollower.name, process.KillLeader.name, shards.AddGroup.name, *UNLISTED})
"""The kinds of faults that are used only if ``--faults`` names them, never via a family, ``all`` or ``everything``.

Killing a follower and killing the leader are special cases of ``kill``, and ``add-group`` cannot be undone.
"""


def asked(
    text: str,
    abilities: Collection[Ability],
    nodes: int,
    layout: Layout = ONE_GROUP,
    *,
    on_request: Collection[Ability] = (),
    reasons: Mapping[Ability, str] | None = None,
    limits: Mapping[Ability, str] | None = None,
) -> tuple[str, ...]:
    """Parse the value of ``--faults`` into the kinds of faults that can be injected into a cluster of ``nodes`` nodes.

    If a name in ``text`` selects no injectable fault, raise UsageError. Ignoring it would let the user believe that the
    fault was tested.

    ``abilities`` are the injection mechanisms that ``all`` uses, and ``on_request`` are additional ones that it does
    not. ``reasons`` and ``limits`` each map unavailable mechanisms to an explanation. The value ``everything`` fails if
    ``reasons`` has an entry, but silently skips the mechanisms in ``limits``.
    """
    able = {name: {*abilities, *(on_request if kind.family in ON_REQUEST else ())} for name, kind in KINDS.items()}
    words = [word for part in text.split(",") if (word := part.strip()) not in ("", NONE)]
    if shards.AddGroup.name in words:  # A cluster with one group is sharded only if this kind is named.
        layout = Layout(max(2, layout.groups_min), layout.replicas)
    if EVERYTHING in words and reasons:
        why = "; ".join(dict.fromkeys(reasons.values()))
        raise UsageError(
            f"{EVERYTHING!r} includes faults that cannot be injected here, so list the fault families that you want "
            f"instead: {why}"
        )
    for word in words:
        kinds = chosen([word])
        if all(lacks := [_lack(kind, nodes, layout) for kind in kinds]):
            raise UsageError(f"this cluster does not support the fault {word!r}: {lacks[0]}")
        if not any(possible([kind], able[kind], nodes, layout) for kind in kinds):
            why = _why_not(kinds, able, {**(reasons or {}), **(limits or {})})
            raise UsageError(f"this cluster does not support the fault {word!r}: {why}")
    usual = set(possible(chosen([ALL]), abilities, nodes, layout) if ALL in words else ())
    if Ability.DAMAGE not in abilities:
        usual.difference_update(chosen([Family.CORRUPTION]))
    named = chosen(word for word in words if word != ALL)
    return tuple(
        name for name in KINDS if name in usual or (name in named and possible([name], able[name], nodes, layout))
    )


def _why_not(kinds: Collection[str], able: Mapping[str, set[Ability]], reasons: Mapping[Ability, str]) -> str:
    """Explain why none of ``kinds`` can be injected, using the kind that lacks the fewest abilities as the example."""
    missing = min((sorted(KINDS[kind].needs - able[kind]) for kind in kinds), key=len)
    if not missing:
        return f"it takes {min(KINDS[kind].nodes_min for kind in kinds if KINDS[kind].needs <= able[kind])} nodes"
    if all(ability in reasons for ability in missing):
        return "; ".join(dict.fromkeys(reasons[ability] for ability in missing))
    return f"this system or this machine cannot inject it ({', '.join(missing)})"


def chosen(words: Iterable[str]) -> tuple[str, ...]:
    """Expand names of families and kinds into kinds, in the catalog's order. Raises UsageError for an unknown word."""
    kinds: set[str] = set()
    for word in words:
        found = {name for name, kind in KINDS.items() if word in (ALL, EVERYTHING, name, kind.family)}
        if word == ISOLATE:
            found = {partitions.IsolateLeader.name, partitions.IsolateFollower.name}
        if not found:
            raise UsageError(
                f"no fault is called {word!r}: the families are {', '.join(Family)}; the single faults are "
                f"{', '.join(KINDS)}. You can also give {ALL} or {EVERYTHING}"
            )
        if word == ALL:
            found = {name for name in found if KINDS[name].family not in BEYOND_ALL}
        kinds |= found - (BY_NAME_ONLY - {word})
    return tuple(name for name in KINDS if name in kinds)


def possible(
    kinds: Iterable[str], abilities: Collection[Ability], nodes: int, layout: Layout = ONE_GROUP
) -> tuple[str, ...]:
    """Return those of ``kinds`` that a system with these abilities, nodes and layout supports."""
    able = (name for name in kinds if KINDS[name].needs <= set(abilities) and KINDS[name].nodes_min <= nodes)
    return tuple(name for name in able if not _lack(name, nodes, layout))


def needs_disks(kinds: Iterable[str]) -> bool:
    """Whether one of these kinds acts on a node's disk. Kinds that are not in the catalog are taken not to."""
    return any(Ability.DISK in KINDS[kind].needs for kind in kinds if kind in KINDS)


def _lack(kind: str, nodes: int, layout: Layout) -> str:
    """Return why the kind cannot be used with these numbers of Raft groups and replicas, or "" if it can."""
    if KINDS[kind].family is Family.SHARDS and layout.groups_min == 1:
        return "it takes dkv with several groups (--groups)"
    if KINDS[kind].family is Family.CORRUPTION and layout.groups_min > 1 and (layout.replicas or REPLICAS) < 3:
        return "a group of one or two replicas can lose none, so it takes --replicas 3 or more"
    if kind == shards.MoveReplica.name and (layout.replicas or REPLICAS) >= nodes:
        return "every node holds every group, so it takes fewer --replicas or more nodes"
    if kind == shards.MoveLeader.name and layout.replicas == 1:
        return "a group of one replica has no follower"
    return ""
