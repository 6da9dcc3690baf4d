"""Implements ``dkv-harness chaos``: one run, many seeds, a budget, a replay, or the shrinking of a failed run.

It turns the options into plans and a ``Setting``, and ``execution`` runs those.
"""

import json
import math
import random
import shlex
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, chdir
from dataclasses import fields, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec

from dkv.errors import NodeExit
from dkv.notation import counted
from dkv.runtime.memory import memory_bytes
from dkv_harness.chaos import budget, offers, origin, seeds
from dkv_harness.chaos.backups import backups_for
from dkv_harness.chaos.coverage import Coverage, Scope
from dkv_harness.chaos.episodes.runner import LAST_STEP
from dkv_harness.chaos.episodes.settings import episode_settings, small_limits
from dkv_harness.chaos.execution import REFUSED_SETTING, Setting, Trials, execute, recorded, run_or_keep
from dkv_harness.chaos.replay import until_violation
from dkv_harness.chaos.seeds import Attempt
from dkv_harness.chaos.shrink import Candidate, Shrinker
from dkv_harness.cluster.configuration.conditions import inexact
from dkv_harness.cluster.configuration.spec import OF_DKV, ClusterSpec, flag_of
from dkv_harness.cluster.floods import flood
from dkv_harness.cluster.processes.process import module_command
from dkv_harness.errors import NodeDied, Refused, UsageError
from dkv_harness.exits import VERDICTS
from dkv_harness.experiment.command import present
from dkv_harness.experiment.files import (
    Manifest,
    load_manifest,
    load_plan,
    load_verdict,
)
from dkv_harness.experiment.final_phase import BOUND_S
from dkv_harness.experiment.means import Means, clocks_of, means_of
from dkv_harness.experiment.target import (
    adapter_for,
    lacking,
)
from dkv_harness.faults.catalog import EVERYTHING
from dkv_harness.faults.disk import mounts
from dkv_harness.faults.injectors.network_kernel import KernelNetwork, enter_namespace, is_inside, obstacle
from dkv_harness.faults.plan.dealing import LOW_RATE, Deal, Dealer, Focus, Size
from dkv_harness.faults.plan.drawing import draw
from dkv_harness.faults.plan.operations import check_memory, clients_for
from dkv_harness.faults.plan.plan import Pair, Plan, until, with_clients, with_episodes, with_steps, with_trial
from dkv_harness.faults.plan.step_drawing import draw_episodes, interruptions
from dkv_harness.faults.plan.workloads import CLIENT, REGISTER, REPLIES, SERVICE, WORKLOADS, Calls
from dkv_harness.history.records import Validity
from dkv_harness.interfaces import Ability
from dkv_harness.report.summary import replay_command
from dkv_harness.runtime.masking import MASK
from dkv_harness.runtime.terminal import clean
from dkv_harness.systems import registry
from dkv_harness.systems.adapter import Adapter
from dkv_harness.workloads.owners.replies.programs import PROGRAMS
from dkv_harness.workloads.owners.replies.trials import Trial

NODES = 5
EPISODE_NODES = 3
"""The default number of nodes for ``--episodes``.

The cluster is small, because additional healthy nodes could hide a bug in one node.
"""
SHRINK_RERUNS = 2
TRIAL_S = 3.0
"""How long the load lasts with ``--trial``. The run then waits for the trial to end."""
SEEDS = 2**31
BUDGET_SEEDS = 10**6
"""The upper bound of the random seed of ``--budget``.

It is kept small because each run's seed is this seed with three more digits.
"""


def chaos(*, as_json: bool, began_s: float, **options: Any) -> int:
    """Run the command and return its exit code. Raises HarnessError if the run itself cannot be done.

    A violation in the system under test is not an error: it is reported by the exit code. A budget counts from
    ``began_s``, a ``time.monotonic()``.
    """
    given = options["replay"] or options["shrink"]
    former = load_manifest(given) if given else None
    setting = _setting(options, former, as_json)
    cluster = setting.cluster
    options |= {"tls": cluster.tls, "tokens": cluster.tokens}  # --production includes both.
    if cluster.conditions and not as_json:
        print(f"conditions: {cluster.conditions}", file=sys.stderr)
    for warning in inexact(link_s=cluster.round_trip_s, flush_s=cluster.flush_s):
        print(warning, file=sys.stderr)
    out = options["out"] or Path("runs") / datetime.now(UTC).strftime("%Y%m%d-%H%M%S")
    undo = ExitStack()
    try:
        if former and (folder := _folder_for(given, former, options["node_command"])):
            print(
                f"working in {clean(str(folder))}, because the original run's node program or adapter is there",
                file=sys.stderr,
            )
            out = out.absolute()
            options |= {name: options[name].absolute() for name in ("replay", "shrink", "out") if options[name]}
            undo.enter_context(chdir(folder))
        _warn_of_unchecked(options["system"], options["settings"])
        if options["shrink"]:
            return _shrink(options, out, setting)
        if options["seeds"]:
            return _many(options, out, setting)
        if options["budget_s"]:
            return _spend(options, out, setting, began_s)
        if options["replay"]:
            pair = _load_earlier_plan(options["replay"], setting)
            if options["trial"] is not None:
                pair = _for_trial(pair, options["trial"])
                setting = replace(setting, backups=0)
        else:
            pair = _drawn(options, setting)
            seeds.warn_of(_scope(options, setting).unavailable)
        out = options["out"] or Path(f"{out}-{pair[0].seed}")
        return _run_plan(pair, out, setting, options["reruns"] if options["replay"] else None)
    except NodeDied as death:
        # Only the nodes can tell whether a setting is valid, so a bad one shows as a node that exits at its start.
        if options["settings"] and options["system"] == "dkv" and death.exit_code_of_node == NodeExit.REFUSED:
            raise UsageError(f"{REFUSED_SETTING}: {death.log_lines[-1]}") from death
        raise
    finally:
        undo.close()
        if setting.kernel is not None:
            setting.kernel.close()


def _run_plan(pair: Pair, out: Path, setting: Setting, tries_max: int | None) -> int:
    """Run a plan once, or up to ``tries_max`` times until it fails. Show the verdict, and return the exit code."""
    tries = None
    if tries_max is None:
        verdict = execute(pair, out, setting)
    else:
        out, verdict, tries = until_violation(lambda path: execute(pair, path, setting), out, tries_max)
    if pair[0].episodes and not setting.as_json:
        print(seeds.episodes_text(verdict, interruptions(pair[0].kinds)))
    is_violation = verdict.validity is Validity.INVALID
    commands = [replay_command(str(out), is_violation=is_violation)]
    if is_violation:
        commands.append(shlex.join(["dkv-harness", "chaos", "--shrink", str(out)]))
    return present(out, verdict, commands, setting.as_json, tries)


def _folder_for(run: Path, former: Manifest, node_command: str | None) -> Path | None:
    """Return the working directory in which to repeat the recorded ``run``, or None to stay in the current one.

    If the user has given a new ``node_command``, it is relative to the current directory, so the result is None. The
    recorded run's working directory is then added to ``sys.path`` instead, so that its adapter can still be imported.
    """
    names = origin.relative_names(former.system, None if node_command else former.cluster.node_command)
    folder = origin.folder_for(names, Path.cwd(), former.started_in, run)
    if folder != Path.cwd() and node_command:
        sys.path.append(str(folder))
    return None if folder == Path.cwd() or node_command else folder


def _warn_of_unchecked(system: str, settings: Sequence[str]) -> None:
    """Warn if ``--setting`` is used with a user's adapter that has no ``setting_names``, so typos cannot be detected.

    Built-in systems need no warning. They either have ``setting_names``, or their nodes refuse an unknown name.
    """
    is_own = system != "dkv" and system not in registry.BUILT_IN
    if settings and is_own and registry.find(system).setting_names is Adapter.setting_names:
        print(f"WARNING: {system} has no setting_names(), so a misspelt --setting may go unnoticed", file=sys.stderr)


def _setting(options: dict[str, Any], former: Manifest | None, as_json: bool) -> Setting:
    """Build the ``Setting``, the options that all runs of this command share.

    When a run is repeated, its manifest ``former`` supplies the defaults.

    If network faults are to be injected in the kernel (by request, or because ``auto`` finds that possible), this
    process re-executes itself in a new network namespace, unless it is in one already.
    """
    system = former.system if former else options["system"]
    for_dkv = (*OF_DKV, "backups", "flood")
    if system != "dkv" and (flags := [flag_of(name) for name in for_dkv if options.get(name)]):
        raise UsageError(f"{', '.join(flags)}: supported only for dkv, not for {system}")
    if options.get("flood") is not None:
        flood.parse(options["flood"])
    if former and MASK in (former.cluster.node_command or "") and not options["node_command"]:
        raise UsageError("the saved --node-command has a masked secret; pass it again")
    chosen = recorded(former) if former else {}
    chosen |= {name: value for name, value in options.items() if value and name not in ("system", "nodes")}
    chosen |= {name: 0.0 for name in ("round_trip_s", "flush_s", "cpu") if options.get(name) == 0 and name in chosen}
    chosen["writeback_s"] = _writeback_s(options["writeback_s"], system, former, bool(chosen.get("fuse"))) or math.inf
    has_backups = system == "dkv" and not options["episodes"]
    usual_backups = former.backups if former else backups_for(options["duration_s"] or 0) if has_backups else 0
    chosen["backups"] = usual_backups if options["backups"] is None else options["backups"]
    wanted = former.network if former and options["network"] == "auto" else options["network"]
    chosen["network"] = network = {"auto": "hook" if obstacle() else "kernel"}.get(wanted, wanted)
    if network == "kernel" and not is_inside():
        try:
            enter_namespace([*module_command("dkv_harness"), *sys.argv[1:]])
        except Refused as refusal:
            raise Refused(f"{refusal}; use `--network hook` to inject link faults inside dkv's nodes instead") from None
    own = {each.name: chosen[each.name] for each in fields(Setting) if each.name in chosen}
    kernel = KernelNetwork() if network == "kernel" else None
    return Setting(kernel=kernel, as_json=as_json, cluster=ClusterSpec.of(chosen), **own)


def _writeback_s(asked_s: float | None, system: str, former: Manifest | None, fuse: bool) -> float | None:
    """Return the seconds after which the simulated disks persist unflushed writes on their own, or None for never.

    Such writes then survive a simulated power loss. ``asked_s`` is the value of ``--writeback``. Without it, a repeated
    run uses its recorded value, even if its adapter's default has changed since.
    """
    usual_s = former.cluster.writeback_s if former else None if system == "dkv" else registry.find(system).writeback_s
    if asked_s is not None and system == "dkv" and not fuse:
        raise UsageError(
            "--writeback applies to the testbed's FUSE file system, which dkv's nodes use only with --fuse: add that "
            "option"
        )
    return usual_s if asked_s is None else None if asked_s == math.inf else asked_s


def _load_earlier_plan(run: Path, setting: Setting) -> Pair:
    """Load the plan of an earlier run. Raises UsageError if one of its faults cannot be injected here."""
    pair = load_plan(run)
    system = pair[0].system
    means = _means(pair[0].system, setting)
    for kind in pair[0].kinds:
        means.require(kind, f"{run} has {kind} among its faults, which cannot be injected into {system} here")
    verdict = load_verdict(run) if pair[0].episodes else None
    if verdict is not None and (last_step := verdict.statistics.get(LAST_STEP)):
        return with_steps(pair, range(int(last_step) + 1))  # The steps that were run, on any machine.
    return pair


def _for_trial(pair: Pair, name: str) -> Pair:
    """Return a short plan that runs only the trial ``name``. Raises UsageError if the plan has no such trial."""
    plan, operations = until(pair, TRIAL_S)
    if not plan.has(REPLIES):
        raise UsageError(f"--trial is for a run of the workload {REPLIES.name}, not of {plan.workload}: leave it out")
    return with_trial(plan, Trial.named(name, PROGRAMS).name), operations


def _means(system: str, setting: Setting) -> Means:
    return means_of(system, None if setting.kernel else obstacle() or "`--network hook` was given")


def _nodes(options: dict[str, Any]) -> int:
    """Return the number of nodes that was asked for, or the default. Raises UsageError if the system has fewer."""
    system = options["system"]
    adapter = None if system == "dkv" else registry.find(system)
    usual = EPISODE_NODES if options["episodes"] else NODES
    nodes: int = options["nodes"] or min(usual, (adapter and adapter.nodes_max) or usual)
    if adapter is not None:
        registry.check_count(system, adapter, nodes)
    return nodes


def _scope(options: dict[str, Any], setting: Setting) -> Scope:
    size = Size(_nodes(options), setting.cluster.layout)
    means = _means(options["system"], setting)
    scope = offers.scope_of(means, options["faults"], [size], [options["workload"]])
    if options["episodes"]:
        return offers.with_only_episodes(scope, offers.episode_kinds(options, means, size), options["workload"])
    return scope


def _drawn(options: dict[str, Any], setting: Setting) -> Pair:
    """Draw a new plan from the options, with a random seed if none was given."""
    means = _means(options["system"], setting)
    size = Size(_nodes(options), setting.cluster.layout)
    seed = options["seed"] if options["seed"] is not None else random.SystemRandom().randrange(SEEDS)
    if options["episodes"]:
        is_rough = offers.has_rough_callers(options["faults"], options["system"])
        has_load = options["clients"] or is_rough or options["workload"] != REGISTER.name
        rate = options["rate"] or (LOW_RATE if has_load else 0.0)
        kinds = offers.episode_kinds(options, means, size)
        return _draw_episodes(options, options["workload"], seed, size, kinds, options["duration_s"], rate)
    is_everything = EVERYTHING in offers.words_of(options["faults"])
    return _draw(
        options,
        options["workload"],
        seed=seed,
        duration_s=options["duration_s"],
        nodes=size.nodes,
        rough_callers=offers.has_rough_callers(options["faults"], options["system"]),
        kinds=offers.kinds_for(means, options["faults"], size, seed),
        clients=options["clients"] or clients_for(options["rate"]),
        rate=options["rate"],
        default_clients=means.adapter is None and is_everything and WORKLOADS[options["workload"]].calls is Calls.PLAIN,
        short_history=options["workload"] == SERVICE.name and seed % 2 == 1,
    )


def _dealt(options: dict[str, Any], deal: Deal) -> Pair:
    """Generate the plan for one run of ``--budget``. ``deal`` has the workload, faults and size chosen for that run."""
    if deal.focus is Focus.EPISODES:
        return _draw_episodes(options, deal.workload, deal.seed, deal.size, deal.kinds, deal.duration_s, deal.rate)
    return _draw(
        options,
        deal.workload,
        deal.settings,
        seed=deal.seed,
        duration_s=deal.duration_s,
        nodes=deal.size.nodes,
        rough_callers=deal.rough_callers,
        kinds=deal.kinds,
        clients=deal.clients,
        rate=deal.rate,
        default_clients=CLIENT.name in deal.beside,
        beside=deal.beside,
        is_dealt=True,
        is_two_phase=deal.is_two_phase,
        first_turns=deal.first_turns,
        idle_faults=deal.idle_faults,
        short_history=deal.short_history,
    )


def _draw_episodes(
    options: dict[str, Any], workload: str, seed: int, size: Size, kinds: Sequence[str], duration_s: float, rate: float
) -> Pair:
    """Generate a plan whose faults come in *episodes*, which interrupt Raft activities
    (``dkv_harness.chaos.episodes``).

    If ``rate`` is 0, no workload runs, and the episodes' own requests are the only load.
    """
    conditions = replace(ClusterSpec.of(options), layout=size.layout)
    pair = _draw(
        options,
        workload,
        episode_settings(seed, conditions) if options["system"] == "dkv" else None,
        seed=seed,
        duration_s=duration_s,
        nodes=size.nodes,
        rough_callers=offers.has_rough_callers(options["faults"] or "", options["system"]),
        kinds=(),
        clients=options["clients"] or clients_for(rate),
        rate=rate or 1.0,
    )
    plan, operations = pair if rate else with_clients(pair, ())
    if workload != REGISTER.name:  # Its checks of leases and expiry times rely on the clocks.
        kinds = [kind for kind in kinds if not clocks_of([kind])]
    episodes = draw_episodes(seed, kinds, duration_s)
    if options["system"] == "dkv":
        has_load = bool(rate or options.get("flood"))
        limits = small_limits(seed, conditions, _settings(options["settings"], "dkv"), has_load=has_load)
        episodes = msgspec.structs.replace(episodes, limits=limits)
    return with_episodes(plan, episodes), operations


def _draw(options: dict[str, Any], workload: str, settings: Mapping[str, int | str] | None = None, **more: Any) -> Pair:
    """Generate a plan by calling ``draw`` with the arguments that are the same for all runs of this command.

    Node settings that the user gave override those in ``settings``.
    """
    system = options["system"]
    adapter = None if system == "dkv" else registry.find(system)
    usual = adapter.fault_settings if adapter else settings or {}
    check_memory(more["rate"], more["duration_s"], memory_bytes())
    return draw(
        workload=workload,
        system=system,
        settings={**usual, **_settings(options["settings"], system)},
        every_s=options["every_s"],
        lasting_s=options.get("lasting_s"),
        without=lacking(adapter, workload) if adapter else (),
        **more,
    )


def _settings(typed: Sequence[str], system: str) -> dict[str, int | str]:
    """Parse ``--setting NAME=VALUE`` options. For dkv the values must be whole numbers. Raises UsageError."""
    form = "NAME=NUMBER, as keep_entries=1000" if system == "dkv" else "NAME=VALUE, as sync_interval=always"
    settings: dict[str, int | str] = {}
    for setting in typed:
        name, _, value = setting.partition("=")
        is_text = system != "dkv" and value != "" and value.isprintable()
        if not name.isidentifier() or not (value.isdecimal() or is_text):
            raise UsageError(f"--setting takes {form}, not {setting!r}")
        settings[name] = int(value) if value.isdecimal() else value
    return settings


def _many(options: dict[str, Any], out: Path, setting: Setting) -> int:
    """Do one run per seed."""

    def attempt(seed: int) -> Attempt:
        return run_or_keep(_drawn({**options, "seed": seed}, setting), out / f"seed-{seed}", setting)

    series = seeds.of_seeds(options["seeds"], attempt, Coverage(_scope(options, setting)))
    return seeds.run_all(series, options["known"], out, as_json=setting.as_json)


def _spend(options: dict[str, Any], out: Path, setting: Setting, began_s: float) -> int:
    """Execute varied runs until the time budget, which counts from ``began_s``, is used up. Return the exit code."""

    def attempt(deal: Deal, path: Path, within_s: float) -> Attempt:
        cluster = replace(setting.cluster, **deal.node_options)
        varied = replace(setting, cluster=cluster, backups=deal.backups, within_s=within_s)
        # Only the first plan follows from the options alone. The others depend on which faults have fired.
        return run_or_keep(_dealt(options, deal), path, varied, may_differ=deal.seed != first_seed)

    system = options["system"]
    means = _means(system, setting)
    if Ability.DISK in means.on_request and (reason := mounts.obstacle()):
        means = means.without(Ability.DISK, reason)
    adapter = None
    if means.adapter is not None:
        settings = _settings(options["settings"], system)
        adapter = adapter_for(system, options["workload"] or REGISTER.name, setting.cluster.node_command, settings)
    offer, scope = offers.for_budget(options, means, adapter)
    seed = options["seed"] if options["seed"] is not None else random.SystemRandom().randrange(BUDGET_SEEDS)
    dealer = Dealer(offer, seed)
    first_seed = dealer.next_seed
    recovery_s = adapter.recovery_s if adapter else BOUND_S
    spending = budget.Budget(
        options["budget_s"], dealer, Coverage(scope), out, attempt, lambda: time.monotonic() - began_s, recovery_s
    )
    return seeds.run_all(spending.series(), options["known"], out, as_json=setting.as_json)


def _shrink(options: dict[str, Any], out: Path, setting: Setting) -> int:
    """Search for a smaller plan that reproduces a failed run, and return the exit code.

    The trial runs go into ``out``. A failed run of the best plan so far is kept as ``out``/smallest, even after Ctrl-C.
    """
    original: Path = options["shrink"]
    known = load_verdict(original)
    names = {check.name for check in known.checks if check.validity is Validity.INVALID} if known else set()
    if known is not None and not names:
        raise UsageError(f"{original} did not fail: there is nothing to shrink")
    if (smallest := out / "smallest").exists():
        raise UsageError(f"{out} holds a shrunk plan already: give --out another directory")
    say = _sayer(setting.as_json)
    trials = Trials(out, replace(setting, as_json=True, keep_going=False, hold=False), names, say)
    shrinker = Shrinker(trials.run, options["reruns"] or SHRINK_RERUNS, say, options["shrink_s"])
    pair = _load_earlier_plan(original, setting)
    say(
        f"looking, for at most {options['shrink_s']:g} s, for a smaller plan that fails in the same way as "
        f"{original}; each run prints one line"
    )
    try:
        shrinker.shrink(pair, known.statistics.get("violation_seen_s", math.inf) if known else math.inf)
    finally:
        if (best := shrinker.best) is not None:
            trials.keep_only(best.failures[-1], smallest)
            say(_shrunk(pair[0], shrinker, best))
            say(replay_command(str(smallest), is_violation=True))
    if best is None:
        runs = counted(shrinker.trials, "run")
        why = f"did not fail again in {runs}" if shrinker.trials else "takes longer than --shrink-time"
        say(f"the plan of {original} {why}: nothing was shrunk")
        return VERDICTS[Validity.UNKNOWN]
    if setting.as_json:
        print(json.dumps({"ok": True, "run": str(smallest), "failed": len(best.failures), "of": best.runs}))
    return VERDICTS[Validity.INVALID]


def _shrunk(before: Plan, shrinker: Shrinker, best: Candidate) -> str:
    first = shrinker.kept[0]
    after = best.pair[0]
    runs = counted(shrinker.trials, "run")
    if after is before:
        return f"no smaller plan was found that fails as often as the whole plan, which {best.tally}; {runs}"
    whole = f"the whole plan {first.tally}; " if first.pair[0] is before else ""
    if before.episodes and after.episodes:
        return f"steps {len(before.episodes.steps)} → {len(after.episodes.steps)}; {best.tally}; {whole}{runs}"
    return (
        f"faults {len(before.faults)} → {len(after.faults)}, seconds {before.duration_s:g} → {after.duration_s:g}, "
        f"clients {before.clients} → {after.clients}; {best.tally}; {whole}{runs}"
    )


def _sayer(as_json: bool) -> Callable[[str], None]:
    def say(sentence: str) -> None:
        print(json.dumps({"event": sentence}) if as_json else sentence, flush=True)

    return say
