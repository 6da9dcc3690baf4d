"""Determines the cluster sizes, workloads and faults that a series of chaos runs may use.

They depend on the options, on the system under test, and on what this machine can inject.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import fields, replace
from typing import Any

from dkv_harness.chaos import idle_phase, liveness
from dkv_harness.chaos.coverage import Scope
from dkv_harness.cluster.configuration.layout import ONE_GROUP, Layout
from dkv_harness.errors import UsageError
from dkv_harness.experiment.means import Means
from dkv_harness.experiment.target import promise_for, workloads_of
from dkv_harness.faults.catalog import EVERYTHING, KINDS
from dkv_harness.faults.fault import ClusterShape
from dkv_harness.faults.kinds.shards import AddGroup
from dkv_harness.faults.plan.dealing import Fixed, Offer, Size
from dkv_harness.faults.plan.step_drawing import KINDS_USED, interruptions, usable
from dkv_harness.faults.plan.workloads import OWNERS
from dkv_harness.systems import registry
from dkv_harness.systems.adapter import Adapter
from dkv_harness.systems.supervised.adapted import CLOCKS

ROUGH = "rough"
"""The word in ``--faults`` that enables *rough callers*: clients that use plain HTTP and abort their connections.

It is not a kind of fault like the other words, because these clients are active during the whole run.
"""
NO_MAJORITIES = "the adapter does not set `elects_by_majority = True`"
NODES = (3, 4, 5)
"""The cluster sizes that ``--budget`` uses. No kind of fault needs more than five nodes."""
GROUPS = (1, 2, 3, 4)
REPLICAS = 3
"""The number of replicas per Raft group in sharded runs, which is the fewest with which a group survives a fault.

With this number, a cluster of four nodes still has a node to which a replica can move.
"""


def words_of(faults: str) -> list[str]:
    return [word.strip() for word in faults.split(",")]


def has_rough_callers(faults: str, system: str) -> bool:
    """Whether ``--faults`` asks for *rough callers* (clients that speak plain HTTP and break connections off).

    Raises UsageError if the system under test does not support them.
    """
    words = words_of(faults)
    if ROUGH in words and system != registry.DKV:
        raise UsageError(
            f"--faults {ROUGH}: these misbehaving clients use dkv's HTTP API, so they cannot test {system}"
        )
    return system == registry.DKV and (ROUGH in words or EVERYTHING in words)


def kinds_for(means: Means, faults: str | None, size: Size, seed: int) -> tuple[str, ...]:
    """Return the kinds that ``--faults`` selects for one run, as ``Means.kinds`` does. Raises UsageError."""
    return means.kinds(_without_rough(faults), size.nodes, size.layout, seed)


def _without_rough(faults: str | None) -> str | None:
    return faults and ",".join(word for word in words_of(faults) if word != ROUGH)


def scope_of(means: Means, faults: str | None, sizes: Sequence[Size], workloads: Sequence[str]) -> Scope:
    """Return what a series of runs with these cluster sizes may test. Raises UsageError."""
    kinds = _of_any_run(means, faults, sizes)
    unavailable: dict[str, str] = {}
    for size in sizes:
        unavailable |= means.unavailable(_without_rough(faults), size.nodes, size.layout)
    largest = Size(max(NODES), ONE_GROUP if means.adapter else Layout(max(GROUPS), REPLICAS))
    reasons = dict.fromkeys(KINDS, "not offered for this system" if means.adapter else "not selected by --faults")
    reasons |= dict.fromkeys(means.unavailable(None, largest.nodes, largest.layout), "not selected by --faults")
    reasons |= dict.fromkeys(_of_any_run(means, None, [largest]), "not possible with these nodes, groups and replicas")
    reasons |= dict.fromkeys(_of_any_run(means, None, sizes), "not selected by --faults")
    return Scope(
        kinds=kinds,
        workloads=workloads,
        unavailable=unavailable,
        other_kinds={kind: why for kind, why in reasons.items() if kind not in kinds and kind not in unavailable},
        other_workloads=[name for name in workloads_of(means.adapter) if name not in workloads],
    )


def _of_any_run(means: Means, faults: str | None, sizes: Sequence[Size]) -> set[str]:
    return {kind for size in sizes for seed in range(len(CLOCKS)) for kind in kinds_for(means, faults, size, seed)}


def for_budget(options: Mapping[str, Any], means: Means, adapter: Adapter | None) -> tuple[Offer, Scope]:
    """Return the choices from which ``--budget`` picks each run's configuration, and what the runs can test overall.

    In ``options``, an option that was not given is None. Raises UsageError.
    """
    faults = options["faults"]
    sizes = _accepted(_sizes(options, means.adapter), lambda size: kinds_for(means, faults, size, 0))
    wanted = [options["workload"]] if options["workload"] else workloads_of(means.adapter)
    workloads = _accepted(wanted, lambda name: promise_for(name, adapter, options["promise"]))
    if adapter is None and OWNERS.name not in workloads:
        workloads.append(OWNERS.name)
    scope = scope_of(means, faults, sizes, workloads)
    may_add_groups = adapter is None and faults is None and options["groups"] is None
    if may_add_groups:
        others = {kind: why for kind, why in scope.other_kinds.items() if kind != AddGroup.name}
        scope = replace(scope, kinds={*scope.kinds, AddGroup.name}, other_kinds=others)

    def kinds(size: Size, seed: int) -> tuple[str, ...]:
        selected = kinds_for(means, faults, size, seed)
        return (*selected, AddGroup.name) if may_add_groups and size.is_sharded else selected

    given = {**options, "rough_callers": None if faults is None else has_rough_callers(faults, options["system"])}
    if options["node_command"]:  # It may start a version that lacks the flags for delays.
        given |= {name: options[name] or 0.0 for name in ("round_trip_s", "flush_s")}
    fixed = Fixed(**{each.name: given[each.name] for each in fields(Fixed)})
    offer = Offer(
        sizes=sizes,
        workloads=workloads,
        kinds=kinds,
        fixed=fixed,
        is_dkv=adapter is None,
        elects_by_majority=adapter is None or bool(adapter.elects_by_majority),
        has_only_episodes=options["episodes"],
        has_chosen_faults=faults is not None,
    )
    smallest = min(sizes, key=lambda size: (size.is_sharded, size.nodes))
    if options["episodes"]:
        return offer, with_only_episodes(scope, episode_kinds(options, means, smallest), workloads[0])
    possible = interruptions(offer.episode_kinds(smallest, 0))
    return offer, replace(scope, occasional_checks=_occasional_checks(offer), interruptions=possible)


def episode_kinds(options: Mapping[str, Any], means: Means, size: Size) -> tuple[str, ...]:
    """Return the kinds of fault for ``--episodes``. Raises UsageError if the run cannot have episodes."""
    if means.adapter is not None and not means.adapter.elects_by_majority:
        raise UsageError(f"--episodes requires a majority to serve, but for {options['system']} {NO_MAJORITIES}")
    if not ClusterShape(min(size.nodes, size.layout.replicas or size.nodes)).spare:
        raise UsageError(
            "--episodes keeps one node faulty while a majority serves, so it needs at least three nodes and three "
            "replicas"
        )
    kinds = usable(kinds_for(means, options["faults"], size, 0), is_dkv=means.adapter is None)
    if not kinds:
        raise UsageError(
            "--episodes needs a fault that makes a node unavailable: add kill, pause or isolate to --faults"
        )
    return kinds


def with_only_episodes(scope: Scope, kinds: Collection[str], workload: str) -> Scope:
    """Return what a series of runs can test if every run consists of episodes with these ``kinds`` of fault."""
    return Scope(
        kinds=kinds,
        workloads=[workload],
        unavailable={kind: why for kind, why in scope.unavailable.items() if kind in KINDS_USED},
        interruptions=interruptions(kinds),
    )


def _occasional_checks(offer: Offer) -> dict[str, str]:
    if not offer.elects_by_majority:
        return {liveness.NAME: NO_MAJORITIES}
    reasons = {liveness.NAME: "it needs a run with episodes, which the budget or the options did not allow"}
    if offer.is_dkv:
        reasons[idle_phase.NAME] = "not tested"
    return reasons


def _sizes(options: Mapping[str, Any], adapter: type[Adapter] | None) -> list[Size]:
    fitting = [count for count in NODES if count >= (options["replicas"] or 0)] or [max(NODES)]
    counts = [options["nodes"]] if options["nodes"] else fitting
    if adapter is not None:
        registry.check_count(options["system"], adapter, options["nodes"] or 1)
        return [
            Size(nodes, ONE_GROUP) for nodes in sorted({min(count, adapter.nodes_max or count) for count in counts})
        ]
    layouts = [
        Layout(groups, options["replicas"] or (None if groups == 1 else REPLICAS))
        for groups in ([options["groups"]] if options["groups"] else GROUPS)
    ]
    return [Size(nodes, layout) for nodes in counts for layout in layouts]


def _accepted[T](choices: Iterable[T], check: Callable[[T], object]) -> list[T]:
    """Return the choices for which ``check`` raises no UsageError. If there are none, raise the last error."""
    accepted = []
    refusals = []
    for choice in choices:
        try:
            check(choice)
        except UsageError as refusal:
            refusals.append(refusal)
        else:
            accepted.append(choice)
    if not accepted:
        raise refusals[-1]
    return accepted
