"""Implements ``dkv-harness scenario``, which carries out an upgrade, a restore or a recovery under load.

It prints a line for each step, and then the verdict.
"""

import shlex
import sys
import tempfile
import zipfile
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

from dkv_harness.chaos.scenarios import disasters
from dkv_harness.chaos.scenarios.steps import Scenario, Script
from dkv_harness.chaos.scenarios.upgrade import upgrade
from dkv_harness.cluster.configuration.layout import ONE_GROUP
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.configuration.spec import SWITCHES, ClusterSpec, flag_of
from dkv_harness.cluster.processes.builds import Build, builds
from dkv_harness.errors import UsageError
from dkv_harness.experiment.command import present, run_to_end
from dkv_harness.experiment.experiment import Experiment
from dkv_harness.experiment.files import RunFiles, new_manifest
from dkv_harness.experiment.online_checker import SubprocessChecker
from dkv_harness.experiment.target import dkv_target
from dkv_harness.faults.plan.drawing import draw
from dkv_harness.systems.supervised.dkv import DkvSystem
from dkv_harness.workloads.random_clients import CLIENTS, WORKLOAD


def scenario(*, as_json: bool, **options: Any) -> int:
    """Run the scenario and return the exit code. Raises HarnessError for trouble that is not dkv's fault."""
    if options["name"] != "upgrade":
        script = disasters.restore if options["name"] == "restore" else disasters.recover
        return _execute(script, None, options, as_json)
    with tempfile.TemporaryDirectory(prefix="dkv-upgrade-") as scratch:
        older = _build(options["older"], Path(scratch))
        return _execute(
            partial(upgrade, node_command=options["node_command"], layout=ClusterSpec.of(options).layout),
            older,
            options,
            as_json,
        )


def _build(given: Path, scratch: Path) -> Build:
    """Return the version of dkv in a folder or a wheel.

    A wheel is unpacked into ``scratch``, and uses this Python's libraries.
    """
    folder = given if given.is_dir() else scratch
    try:
        if folder is scratch:
            with zipfile.ZipFile(given) as wheel:
                wheel.extractall(scratch)
        return builds([folder])[0]
    except zipfile.BadZipFile as error:
        raise UsageError(f"--from {given} is neither a folder nor a valid wheel: {error}") from error
    except UsageError as error:  # That message begins with `--build`, an option of `bench`, which is replaced here.
        raise UsageError(f"--from {given}: {str(error).partition(f'{folder}: ')[2]}") from error


def _execute(script: Script, older: Build | None, options: dict[str, Any], as_json: bool) -> int:
    spec = ClusterSpec.of(options)
    out = options["out"] or Path("runs") / f"{datetime.now(UTC):%Y%m%d-%H%M%S}-{options['name']}"
    # The script decides what happens. This dummy plan only tells the final checks and the report the kind of run.
    plan, _ = draw(seed=0, duration_s=1.0, nodes=spec.count, kinds=(), workload=WORKLOAD, clients=CLIENTS, rate=1.0)
    manifest = new_manifest(plan, spec, {"from": older.version} if older else {}, again=_rerun_command(options))
    files = RunFiles(out, manifest, plan, [])
    at_first = replace(spec, node_command=older.command, layout=ONE_GROUP) if older else spec
    system = DkvSystem(RunDir(files.cluster), at_first)

    def say(sentence: str) -> None:
        if not as_json:
            print(sentence, file=sys.stderr, flush=True)

    say(f"starting {spec.count} nodes{f' of {older.name}' if older else ''}; output in {out}")
    experiment = Experiment(dkv_target(system), plan, files, SubprocessChecker())
    experiment.order.by_key = spec.layout.groups != 1
    return present(out, run_to_end(Scenario(experiment, system, say).run(script)), [manifest.again], as_json)


def _rerun_command(options: dict[str, Any]) -> str:
    words = ["dkv-harness", "scenario", options["name"]]
    for name in ("older", "nodes", "groups", "replicas", "node_command", *SWITCHES):
        flag = "--from" if name == "older" else flag_of(name)
        value = options[name]
        if value is True:
            words.append(flag)
        elif isinstance(value, float) and name.endswith("_s"):
            words += [flag, f"{value * 1000:g}ms"]
        elif value:
            words += [flag, str(value)]
    return shlex.join(words)
