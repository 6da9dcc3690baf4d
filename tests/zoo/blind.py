"""The blind score: how many mutants ``chaos --budget`` finds with no option chosen for them.

A whole budget for each mutant would take many hours. So the budget runs once, on sound nodes, and each mutant replays
only the few of its plans that are likeliest to show it. That makes the score a lower bound. Only plans that were valid
on sound nodes are replayed, and they are not changed.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec
from dkv_harness.chaos.coverage import covered_by
from dkv_harness.chaos.seeds import ROWS
from dkv_harness.chaos.triage import Result, Row
from dkv_harness.experiment.files import load_manifest, load_plan, load_verdict
from dkv_harness.faults.catalog import KINDS, chosen
from dkv_harness.faults.plan.plan import ROUGH_EVERY, Plan

from tests.zoo import trials
from tests.zoo.backups import BACKUPS
from tests.zoo.held_out import HELD_OUT
from tests.zoo.mutant import Mutant
from tests.zoo.mutants import MUTANTS
from tests.zoo.trials import Laboratory, Outcome, Trial

JSON = "blind.json"
MARKDOWN = "blind.md"
FINISHED = "exit-code"
"""The file that marks a budget which has run to its end."""


@dataclass(frozen=True)
class SoundRun:
    """A run of the budget that was valid. ``fired`` counts its faults by kind."""

    path: Path
    plan: Plan
    fired: Mapping[str, int]
    groups: int = 1
    backups: int = 0


def measure(laboratory: Laboratory, mutants: Sequence[Mutant], seed: int, budget: str, tries: int, out: Path) -> None:
    """Give each mutant its likeliest plan, then each that is left its next, and so on. Trials in ``out`` are kept."""
    runs = _sound_runs(laboratory, seed, budget)
    blanks = {_blank(laboratory, mutant, run).key for mutant in (MUTANTS | HELD_OUT).values() for run in runs}
    done = [trial for trial in trials.load(out / JSON) if trial.key in blanks]
    title = f"`chaos --budget {budget} --seed {seed}` had {len(runs)} valid runs on sound nodes."
    for mutant, run in due(mutants, runs, done, tries):
        trial = laboratory.make(_blank(laboratory, mutant, run), replay=run.path)
        done.append(trial)
        print(f"{mutant.name:<36} seed {trial.seed}  {trial.outcome:<7}  {trial.check}".rstrip(), flush=True)
        trials.save(out / JSON, done)
        (out / MARKDOWN).write_text(document(title, done))
    print(*scores(done), sep="\n")


def due(
    mutants: Sequence[Mutant], runs: Sequence[SoundRun], done: Sequence[Trial], tries: int
) -> Iterator[tuple[Mutant, SoundRun]]:
    """Yield the trials that are still to be made. The caller adds each result to ``done``."""
    for round_number in range(tries):
        for mutant in mutants:
            own = [trial for trial in done if trial.mutant == mutant.name]
            left = [run for run in runs if run.plan.seed not in {trial.seed for trial in own}]
            if left and len(own) <= round_number and not any(trial.as_it_should_be for trial in own):
                yield mutant, max(left, key=lambda run: likeness(mutant, run))


def likeness(mutant: Mutant, run: SoundRun) -> tuple[float, float]:
    """Rate a run by how much it has of the options that are known to show the mutant: first needs, then helps."""
    plan = run.plan
    words = mutant.faults.split(",")
    kinds = chosen(word for word in words if word not in ("all", "none", "rough"))
    families = {KINDS[kind].family for kind in kinds}
    hits = sum(run.fired.get(kind, 0) for kind in kinds)
    kept = dict(setting.split("=") for setting in mutant.settings).get("keep_entries")
    needs = (
        mutant.workload in ("register", *plan.workloads),
        mutant.groups == 1 or run.groups > 1,
        "rough" not in words or ROUGH_EVERY in plan.mix,
        mutant not in BACKUPS or run.backups > 0,
    )
    helps = (
        6 * bool(hits) + min(hits, 4) / 2,
        any(KINDS[kind].family in families for kind, count in run.fired.items() if count),
        2 * (mutant.workload in plan.workloads) - 2 * (plan.workload == "lock"),
        2 * ((mutant.groups > 1) == (run.groups > 1)),
        1.5 * (mutant.nodes == plan.nodes),
        2 * (kept is not None and (int(kept) > 100) == (int(plan.settings["keep_entries"]) > 100)),
    )
    return sum(needs), sum(helps)


def scores(done: Sequence[Trial]) -> list[str]:
    """Return a sentence on the zoo's mutants, and one on those that were held out."""
    tried = {trial.mutant for trial in done}
    found = {trial.mutant for trial in done if trial.as_it_should_be}
    zoo = {name for name, mutant in MUTANTS.items() if not mutant.harmless}
    return [
        f"{title}: {len(names & found)} of {len(names)} found, {len(names & (tried - found))} missed, "
        f"{len(names - tried)} not tried."
        for title, names in (("The zoo", zoo), ("Held out", set(HELD_OUT)))
    ]


def document(title: str, done: Sequence[Trial]) -> str:
    lines = [
        "# The blind score",
        "",
        title,
        "Each mutant replayed only some of them, so the score is a lower bound.",
        "",
    ]
    lines += [f"- {sentence}" for sentence in scores(done)]
    lines += ["", "| mutant | plans tried | found by | load average |", "|---|--:|---|--:|"]
    for name in MUTANTS | HELD_OUT:
        if own := [trial for trial in done if trial.mutant == name]:
            check = own[-1].check if own[-1].as_it_should_be else "**missed**"
            lines.append(f"| {name} | {len(own)} | {check} | {own[-1].load:g} |")
    return "\n".join(lines) + "\n"


def _sound_runs(laboratory: Laboratory, seed: int, budget: str) -> list[SoundRun]:
    """Run the budget unless that was done before, and return its valid runs."""
    folder = laboratory.runs.absolute() / f"budget-{budget}-{seed}-{laboratory.version}"
    if not (folder / FINISHED).exists():
        if folder.exists():
            raise SystemExit(f"{folder} holds an interrupted budget, which would get more than its time: delete it")
        command = [sys.executable, "-m", "dkv_harness", "chaos", "--budget", budget, "--seed", str(seed)]
        command += ["--out", str(folder), "--network", laboratory.network, "--port-offset", str(laboratory.port_offset)]
        code = subprocess.run(command, cwd=trials.ROOT, check=False).returncode
        if trials.OUTCOMES.get(code) not in (Outcome.VALID, Outcome.UNKNOWN):
            raise SystemExit(f"the budget ended with exit code {code} on sound nodes: see {folder}")
        (folder / FINISHED).write_text(f"{code}\n")
    runs = []
    for row in msgspec.json.Decoder(Row).decode_lines((folder / ROWS).read_bytes()):
        if row.result is Result.VALID:
            path = folder / row.folder
            manifest = load_manifest(path)
            fired = covered_by(load_verdict(path)).faults
            runs.append(SoundRun(path, load_plan(path)[0], fired, manifest.cluster.layout.groups_min, manifest.backups))
    return runs


def _blank(laboratory: Laboratory, mutant: Mutant, run: SoundRun) -> Trial:
    return Trial(
        version=laboratory.version,
        system=run.plan.system,
        mutant=mutant.name,
        seed=run.plan.seed,
        nodes=run.plan.nodes,
        groups=run.groups,
        time_s=run.plan.duration_s,
        faults=",".join(run.fired),
        workload="+".join(run.plan.workloads),
        outcome=Outcome.TROUBLE,
    )
