"""Three nodes of the testbed under load, watched by Prometheus, and how one fault is tried on them."""

from __future__ import annotations

import secrets
import shlex
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from pathlib import Path
from typing import NamedTuple

from dkv_harness.cluster.waking import Patience

from dkv.client import Client
from tests.alerts import node
from tests.alerts.prometheus import Prometheus
from tests.pki import Pki
from tests.system.load import Load
from tests.system.testbed import PATIENCE_S, Testbed

FIRING_S = 120.0
"""Twice the longest ``for`` of the rules, as it is scaled."""


class Stage(NamedTuple):
    """All that a fault can use."""

    testbed: Testbed
    pki: Pki
    client: Client
    prometheus: Prometheus


Again = Callable[[], object] | None
"""What is done over and over while a fault lasts."""


class Fault(NamedTuple):
    """``alerts`` must fire while ``lasting`` is entered, and end after it."""

    what: str
    alerts: set[str]
    lasting: Callable[[Stage], AbstractContextManager[Again]]


@contextmanager
def staged(directory: Path) -> Iterator[Stage]:
    """Everything runs while it is entered."""
    pki = Pki(directory / "pki")
    for name in ("n1", "n2", "n3"):
        pki.issue(name)
    (pki.directory / "token").write_text(secrets.token_hex())
    testbed = Testbed(directory / "run", shlex.join([sys.executable, node.__file__, str(pki.directory)]))
    with ExitStack() as stack:
        stack.callback(testbed.down)
        testbed.up(3)
        addresses = testbed.addresses
        prometheus = stack.enter_context(closing(Prometheus(directory / "prometheus", addresses)))
        stack.enter_context(Load(addresses, writers=2, readers=1, pace_s=0.03))
        prometheus.wait_ready()
        yield Stage(testbed, pki, stack.enter_context(Client(addresses, PATIENCE_S)), prometheus)


def suffer(stage: Stage, fault: Fault) -> dict[str, float]:
    """Each alert that fired → after how many seconds. Fails unless the fault's own are among them, and end again."""
    wait_silent(stage, fault.alerts)
    fired: dict[str, float] = {}
    with fault.lasting(stage) as again:
        began_s, patience = time.monotonic(), Patience(FIRING_S)
        while missing := fault.alerts - fired.keys():
            assert not patience.is_over, f"{fault.what}: {sorted(missing)} did not fire, only {sorted(fired)}"
            if again is not None:
                again()
            time.sleep(0.2)
            fired = dict.fromkeys(stage.prometheus.firing(), time.monotonic() - began_s) | fired
    wait_silent(stage, fault.alerts)
    return fired


def wait_silent(stage: Stage, alerts: set[str]) -> None:
    """Until none of these fires."""
    patience = Patience(FIRING_S)
    while firing := stage.prometheus.firing() & alerts:
        assert not patience.is_over, f"{sorted(firing)} fire without a fault"
        time.sleep(0.2)
