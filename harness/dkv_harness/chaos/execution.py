"""Runs a plan on real nodes: as a single run (``execute``), as one of a series (``run_or_keep``), or for shrinking."""

import math
import re
import shlex
import shutil
import sys
import tempfile
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, fields, replace
from itertools import pairwise
from pathlib import Path
from typing import Any

from dkv_harness.chaos import origin
from dkv_harness.chaos.fingerprint import fingerprint, has_same_programs, note_programs
from dkv_harness.chaos.progress import Watch, opening, watching
from dkv_harness.chaos.run import Controller, Run
from dkv_harness.chaos.seeds import Attempt
from dkv_harness.chaos.shrink import Outcome
from dkv_harness.checker.promises.ladder import Promise
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.errors import HarnessError, NodeDied, Refused, Undecided, UsageError
from dkv_harness.experiment.command import run_to_end
from dkv_harness.experiment.files import (
    CLUSTER,
    Manifest,
    RunFiles,
    load_manifest,
    load_plan,
    load_verdict,
)
from dkv_harness.experiment.online_checker import SubprocessChecker
from dkv_harness.experiment.target import (
    Target,
    adapter_for,
    promise_for,
    set_up,
)
from dkv_harness.faults.catalog import needs_disks
from dkv_harness.faults.disk import mounts
from dkv_harness.faults.injectors.network_kernel import KernelNetwork
from dkv_harness.faults.plan.plan import Pair, Plan, to_json
from dkv_harness.history.records import Validity, Verdict
from dkv_harness.report import files as reports
from dkv_harness.runtime.masking import masked_command

REFUSED_SETTING = "--setting names something that the nodes refuse"
REFUSAL = re.compile(r"not defined|unknown|unrecognized|invalid|^>>> ", re.IGNORECASE)
"""Matches the log line in which etcd, NATS, PostgreSQL or Redis refuses a setting."""
REFUSAL_LINES = 500
"""How many of a node log's last lines are searched for the message that rejects a setting.

The number is large because a program may print its whole help after that message.
"""
DRAWING_FLAGS = ("--faults", "--every", "--lasting", "--setting", "--episodes")
"""The options that influence the random generation of a plan, but cannot be read back from the plan itself."""


@dataclass(frozen=True)
class Setting:
    """The options that all runs of one command share, under the names of the command's parameters."""

    kernel: KernelNetwork | None
    network: str
    as_json: bool
    cluster: ClusterSpec
    """The cluster's configuration, except for the system under test and the number of nodes, which come from
    the plan.
    """
    keep_going: bool = False
    hold: bool = False
    promise: str | None = None
    backups: int = 0
    flood: str | None = None
    within_s: float = math.inf
    """The time after which a run is given up with TimeoutError."""
    fingerprint: str = ""
    shows_progress: bool = False
    """Whether a run shows its progress even though ``as_json`` is set. A series sets ``as_json`` to silence
    its runs.
    """


_RECORDED = {each.name for each in fields(Setting)} & {each.name for each in fields(Manifest)} - {
    "cluster",
    "fingerprint",
}


def recorded(source: Setting | Manifest) -> dict[str, Any]:
    """Return the options that are needed, together with the plan, to repeat a run.

    ``source`` is either the current command's ``Setting`` or a stored run's ``Manifest``.
    """
    return {name: getattr(source, name) for name in _RECORDED} | source.cluster.recorded


def execute(
    pair: Pair, out: Path, setting: Setting, make_controller: Callable[[Target], Controller] | None = None
) -> Verdict:
    """Run one plan, record it in ``out`` and return its verdict. ``pair`` is the plan and its operations.

    ``make_controller``, if given, makes the ``Controller`` that paces the run.
    """
    plan = pair[0]
    spec = replace(setting.cluster, system=plan.system, nodes=plan.nodes)
    is_dkv = plan.system == "dkv"
    adapter = None if is_dkv else adapter_for(plan.system, plan.workload, spec.node_command, plan.settings)
    promise = promise_for(plan.workload, adapter, setting.promise)
    if spec.fuse or (not is_dkv and needs_disks({fault.kind for fault in plan.faults})):
        mounts.require()  # Fail before the run's directory is created.
    target, files = set_up(
        spec,
        pair,
        out,
        kernel=setting.kernel,
        fingerprint=setting.fingerprint,
        versions={"system": adapter.version()} if adapter else {},
        started_in=str(Path.cwd()) if origin.relative_names(plan.system, spec.node_command) else None,
        **{name: getattr(setting, name) for name in _RECORDED},
    )
    target = replace(target, promise=promise)
    setting = replace(setting, promise=promise)
    if not setting.as_json:
        print(opening(plan, out), file=sys.stderr, flush=True)
    is_silent = setting.as_json and not setting.shows_progress
    with watching(as_json=is_silent) as watch, _blaming_settings(files.cluster, () if is_dkv else plan.settings):
        return _run(target, pair, files, watch, setting, make_controller(target) if make_controller else None)


def _run(
    target: Target, pair: Pair, files: RunFiles, watch: Watch, setting: Setting, controller: Controller | None = None
) -> Verdict:
    async def body() -> Verdict:
        if setting.kernel is not None:
            await setting.kernel.heal()  # A run that stopped at a violation leaves its links cut.
        run = Run(
            target,
            *pair,
            files,
            SubprocessChecker(setting.promise or Promise.LINEARIZABLE),
            watch,
            keep_going=setting.keep_going,
            hold=setting.hold,
            backups=setting.backups,
            flood=setting.flood,
            controller=controller,
        )
        return await run.run(setting.within_s)

    return run_to_end(body())


@contextmanager
def _blaming_settings(cluster: Path, settings: Collection[str]) -> Iterator[None]:
    """Turn NodeDied into UsageError if the node's log shows that it refused one of ``settings``."""
    try:
        yield
    except NodeDied as death:
        if line := _refusal(RunDir(cluster).log_tail(death.name, REFUSAL_LINES), settings):
            raise UsageError(f"{REFUSED_SETTING}: {line}") from death
        raise


def _refusal(log: Sequence[str], settings: Collection[str]) -> str:
    """Return the log line that refuses one of the settings, or ""."""
    spellings = {spelling for name in settings for spelling in (name, name.replace("_", "-"))}
    refusals = (line for line in log if REFUSAL.search(line))
    return next((line for line in refusals if spellings.intersection(re.findall(r"\w[\w-]*", line))), "")


def run_or_keep(pair: Pair, path: Path, setting: Setting, *, may_differ: bool = False) -> Attempt:
    """Do one run of a series, unless ``path`` has its verdict already. So an interrupted command can resume."""
    plan = pair[0]
    command = setting.cluster.node_command
    try:
        adapter = None if plan.system == "dkv" else adapter_for(plan.system, plan.workload, command, plan.settings)
        setting = replace(setting, fingerprint=fingerprint(adapter, command))
        if (verdict := _kept_verdict(plan, path, setting, may_differ=may_differ)) is not None:
            print(f"{path} was run before: its verdict is kept", file=sys.stderr)
            return Attempt(plan.seed, path, verdict, kept=True)
        shows_progress = not setting.as_json and sys.stderr.isatty()
        verdict = execute(pair, path, replace(setting, as_json=True, shows_progress=shows_progress))
        if adapter is not None:
            note_programs(path)
        reports.write(path)
        if verdict.validity is Validity.VALID:
            # Delete the nodes' data, which would take hundreds of megabytes for each seed.
            shutil.rmtree(path / CLUSTER)
    except UsageError:
        raise
    except (HarnessError, OSError) as error:
        return Attempt(plan.seed, path, error)
    return Attempt(plan.seed, path, verdict)


def _kept_verdict(plan: Plan, path: Path, setting: Setting, *, may_differ: bool) -> Verdict | None:
    """Return the verdict of an earlier run in ``path`` if it can be reused. Otherwise clear ``path`` and return None.

    A verdict is reused if the programs under test are unchanged, and it either comes from the same plan or is a
    violation. An earlier run with a violation is never deleted but moved aside, because the violation may never recur.

    Raises UsageError if the earlier run had other options, unless ``may_differ`` is true. Options are normally compared
    by comparing the plans. But another version may generate a different plan from the same options. So if the programs
    have changed, only the plans' ``_outline`` and the DRAWING_FLAGS are compared.
    """
    if (former := load_manifest(path)) is None:
        return None
    former_plan = load_plan(path)[0]
    is_same_outline = recorded(former) == recorded(setting) and _outline(former_plan) == _outline(plan)
    is_same_plan = is_same_outline and to_json(former_plan) == to_json(plan)
    is_same_version = former.fingerprint == setting.fingerprint
    is_drawn_alike = _drawing_options(former.command) == _drawing_options(masked_command(*sys.argv))
    has_same_options = is_same_plan or (not is_same_version and is_same_outline and is_drawn_alike)
    if not (has_same_options or may_differ):
        raise UsageError(f"{path} holds a run with other options: give --out another directory")
    verdict = load_verdict(path)
    is_same_system = is_same_version and (plan.system == "dkv" or has_same_programs(path))
    # A violation stands until the system changes, whichever plan found it.
    if verdict is not None and is_same_system and (is_same_plan or verdict.validity is Validity.INVALID):
        return verdict
    if verdict is not None and verdict.validity is Validity.INVALID:
        aside = path.rename(tempfile.mkdtemp(prefix=f"{path.name}-before-", dir=path.parent))
        print(f"{path} holds a failed run of another version of the system: moved it to {aside}", file=sys.stderr)
    else:
        shutil.rmtree(path)
    return None


def _outline(plan: Plan) -> tuple[object, ...]:
    """Return the fields of a plan that come directly from command-line options, and so do not depend on the version."""
    return plan.system, plan.nodes, plan.workload, plan.duration_s, plan.clients, plan.rate


def _drawing_options(command: str) -> set[tuple[str, str]]:
    """Return each of the DRAWING_FLAGS in a recorded command, with its value or ""."""
    words = []
    for word in shlex.split(command):
        words += word.split("=", 1) if word.startswith("--") else [word]
    pairs = pairwise([*words, ""])
    return {(flag, "" if value.startswith("-") else value) for flag, value in pairs if flag in DRAWING_FLAGS}


class Trials:
    """Runs the candidate plans while a failing plan is shrunk. Only the directories of failed runs are kept.

    A run has failed if it violates one of the checks in ``names``, or any check if ``names`` is empty.
    """

    def __init__(self, out: Path, setting: Setting, names: set[str], say: Callable[[str], None]) -> None:
        self._out = out
        self._setting = setting
        self._names = names
        self._say = say
        self._count = 0
        self._failed: list[Path] = []

    def run(self, pair: Pair, within_s: float) -> Outcome | None:
        self._count += 1
        path = self._out / f"trial-{self._count}"
        try:
            verdict = execute(pair, path, replace(self._setting, within_s=within_s))
        except TimeoutError:
            shutil.rmtree(path, ignore_errors=True)
            return None
        except (Refused, Undecided) as error:
            # A cluster that did not start says nothing about the plan, so the search goes on.
            self._say(f"a run could not be completed, and counts as not reproducing the failure: {error}")
            shutil.rmtree(path, ignore_errors=True)
            return Outcome(False)
        failed = {check.name for check in verdict.checks if check.validity is Validity.INVALID}
        if not (failed & self._names if self._names else failed):
            shutil.rmtree(path)
            return Outcome(False)
        self._failed.append(path)
        for data in (path / CLUSTER).glob("nodes/*/data"):
            shutil.rmtree(data, ignore_errors=True)
        return Outcome(True, float(verdict.statistics.get("violation_seen_s", pair[0].duration_s)), path)

    def keep_only(self, outcome: Outcome, path: Path) -> None:
        """Move the run of ``outcome`` to ``path``, write its reports, and delete the other runs."""
        assert outcome.run in self._failed, "the run to keep did not fail, so its directory is gone"
        for run in self._failed:
            if run == outcome.run:
                run.rename(path)
            else:
                shutil.rmtree(run)
        reports.write(path)
