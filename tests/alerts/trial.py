"""One chaos run that Prometheus watches: its fault lasts until its alerts fire, and its clients until they end."""

import asyncio
import secrets
import shlex
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import msgspec
from dkv_harness.chaos.execution import Setting, execute
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.experiment.target import Target
from dkv_harness.faults.fault import Fault, Kind
from dkv_harness.faults.plan.drawing import draw
from dkv_harness.history.records import Validity, Verdict
from dkv_harness.runtime.awake_clock import AwakeDeadline
from dkv_harness.systems.supervised.dkv import DkvSystem

from tests.alerts import node
from tests.alerts.prometheus import Prometheus
from tests.pki import Pki

NODES = ("n1", "n2", "n3")
SEED, CLIENTS, RATE = 1, 6, 60.0
FIRING_S = 120.0
"""An alert has this long to fire, and as long to end. It is twice the longest ``for`` of the rules, as it is scaled."""
SLACK_S = 60.0
"""The plan's clients have work for so much longer, since to inject and to heal take time too."""
POLL_S = 0.2


class Stage(NamedTuple):
    """What a fault that is not the catalog's can use."""

    system: DkvSystem
    pki: Pki


@dataclass(frozen=True)
class Trial:
    """``alerts`` must fire under ``faults``. ``kind`` makes their kind if the catalog lacks it.

    The clients go on for at least ``quiet_s`` after the faults.
    """

    what: str
    alerts: set[str]
    faults: tuple[Fault, ...]
    kind: Callable[[Stage], Kind] | None = None
    groups: int = 1
    replicas: int | None = None
    quiet_s: float = 0.0
    is_judged: bool = True
    """False if the fault starts a second cluster, whose log indexes the verdict would compare with the first's."""


@dataclass(frozen=True)
class Outcome:
    """``fired`` has the seconds from when the first fault was in place. A trial without ``flaws`` has passed."""

    verdict: Verdict
    fired: Mapping[str, float]
    flaws: list[str]
    without_data: list[str]


def conduct(trial: Trial, directory: Path, queries: Sequence[str]) -> Outcome:
    """Do the run in ``directory``, and ask Prometheus afterwards which of the queries would draw nothing."""
    pki = Pki(directory / "pki")
    for name in NODES:
        pki.issue(name)
    (pki.directory / "token").write_text(secrets.token_hex())
    plan, operations = draw(
        seed=SEED,
        duration_s=trial.quiet_s + 2 * FIRING_S + SLACK_S,
        nodes=len(NODES),
        kinds=(),
        workload="register",
        clients=CLIENTS,
        rate=RATE,
    )
    # The nodes get their certificates from node.py, because the run's own TLS would renew those that faults spoil.
    command = shlex.join([sys.executable, node.__file__, str(pki.directory)])
    cluster = ClusterSpec.of({"node_command": command, "groups": trial.groups, "replicas": trial.replicas})
    setting = Setting(kernel=None, network="hook", as_json=True, cluster=cluster)
    with closing(Prometheus(directory / "prometheus")) as prometheus:
        watcher = Watcher(trial, pki, prometheus)
        pair = msgspec.structs.replace(plan, faults=trial.faults), operations
        verdict = execute(pair, directory / "run", setting, watcher.direct)
        is_accepted = verdict.validity is Validity.VALID or not trial.is_judged
        flaws = watcher.flaws if is_accepted else [verdict.sentence, *watcher.flaws]
        return Outcome(verdict, watcher.fired, flaws, prometheus.without_data(queries))


@dataclass
class Watcher:
    """The run's ``Controller``. It notes flaws and raises none, so that the history is judged in any case."""

    trial: Trial
    pki: Pki
    prometheus: Prometheus
    kinds: Mapping[str, Kind] = field(default_factory=dict)
    fired: Mapping[str, float] = field(default_factory=dict)
    _system: DkvSystem = field(init=False)
    _since_s: float = 0.0
    _early: set[str] = field(default_factory=set)
    _missing: set[str] = field(default_factory=set)
    _stuck: set[str] | None = None

    def direct(self, target: Target) -> Watcher:
        assert isinstance(target.system, DkvSystem)
        self._system, self._missing = target.system, self.trial.alerts
        if self.trial.kind is not None:
            self.kinds = {self.trial.faults[0].kind: self.trial.kind(Stage(target.system, self.pki))}
        return self

    async def begin(self) -> None:
        self._since_s = time.time()
        await asyncio.to_thread(self.prometheus.scrape, [each.rest for each in self._system.roster.nodes])
        self._early = await asyncio.to_thread(self.prometheus.firing)

    async def prolong(self, fault: Fault) -> None:
        if fault is self.trial.faults[0]:
            self._since_s = time.time()
        if fault is self.trial.faults[-1]:
            self._missing = await _wait_empty(lambda: self.trial.alerts - self.prometheus.fired(self._since_s).keys())

    async def end(self) -> None:
        await asyncio.sleep(self.trial.quiet_s)
        self._stuck = await _wait_empty(self.prometheus.firing)
        self.fired = await asyncio.to_thread(self.prometheus.fired, self._since_s)

    @property
    def flaws(self) -> list[str]:
        if self._stuck is None:
            return ["the run was over before its alerts were"]
        unfounded = self._early if self.trial.faults else self.fired
        return [
            *(f"{alert} fired without a fault" for alert in sorted(unfounded)),
            *(f"{alert} did not fire" for alert in sorted(self._missing)),
            *(f"{alert} did not end" for alert in sorted(self._stuck)),
        ]


async def _wait_empty(alerts: Callable[[], set[str]]) -> set[str]:
    """Returns those that are left after FIRING_S. Prometheus is asked in a thread, so that no client has to wait."""
    deadline = AwakeDeadline(FIRING_S)
    while (left := await asyncio.to_thread(alerts)) and not deadline.is_over:  # noqa: ASYNC110
        await asyncio.sleep(POLL_S)
    return left
