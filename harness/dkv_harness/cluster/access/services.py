"""Asks the supervisor about the user's services, and waits until they are ready. It may raise HarnessError."""

import threading
import time
from collections.abc import Collection, Sequence
from dataclasses import asdict
from typing import Any

from dkv_harness.cluster.access import security
from dkv_harness.cluster.access.exchange import Unanswered, exchange
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.configuration.service import PORT_VARIABLE, Service
from dkv_harness.cluster.supervision.control import ask, services_in
from dkv_harness.errors import NodeDied, Refused, Undecided
from dkv_harness.runtime.terminal import clean

POLL_S = 0.1
RUNNING_S = 0.3
"""How long a service without a ``ready`` path must run. A shell reports a mistyped command within that time."""
ASK_S = 5.0
"""The timeout of one request to a service's ``ready`` path."""
LOG_LINES = 20


def define(run_dir: RunDir, services: Sequence[Service]) -> None:
    """Make the services known to the supervisor, which gives each a port and starts none."""
    credentials = security.variables(run_dir)
    ask(run_dir, "define", services=[asdict(service) for service in services], credentials=credentials)


def urls(run_dir: RunDir) -> dict[str, str]:
    """Return the URL of each service, by its name."""
    return {name: f"http://{facts['rest']}" for name, facts in _facts(run_dir).items()}


def wait_ready(run_dir: RunDir, names: Collection[str], cancelled: threading.Event) -> None:
    """Wait until these services, which were just started, are ready. An error has the end of the service's log."""
    began_s = time.monotonic()
    waiting = [*names]
    while waiting:
        if cancelled.wait(POLL_S):
            raise Undecided(f"the test ended while it waited for {', '.join(waiting)} to be ready")
        waited_s = time.monotonic() - began_s
        for name, facts in _facts(run_dir).items():
            if name in names and not facts["running"]:
                advice = [] if facts["exit_code"] else ["(a service's command must stay in the foreground)"]
                raise NodeDied(name, facts["exit_code"], [*_end_of_log(run_dir, facts), *advice])
            if name not in waiting:
                continue
            why_not = _why_not_ready(facts) if facts["ready"] else ""
            if not why_not and (facts["ready"] or waited_s >= RUNNING_S):
                waiting.remove(name)
            elif why_not and waited_s >= facts["ready_timeout_s"]:
                raise Refused(_late(run_dir, facts, why_not))


def _facts(run_dir: RunDir) -> dict[str, dict[str, Any]]:
    return {facts["name"]: facts for facts in services_in(ask(run_dir, "state"))}


def _why_not_ready(facts: dict[str, Any]) -> str:
    url = f"http://{facts['rest']}{facts['ready']}"
    try:
        status = exchange(facts["rest"], "GET", facts["ready"], timeout_s=ASK_S).status
    except Unanswered as error:
        if error.sent:
            return f"{url} does not answer"
        return f"nothing listens at {url}; its command must listen on ${PORT_VARIABLE}"
    return "" if 200 <= status < 300 else f"{url} answers with the status {status}"


def _late(run_dir: RunDir, facts: dict[str, Any], why_not: str) -> str:
    log = "\n".join(f"  {line}" for line in _end_of_log(run_dir, facts)) or "  (it logged nothing)"
    return (
        f"{facts['name']} was not ready within {facts['ready_timeout_s']:g} s: {why_not}; if it only needs longer, "
        f"raise its `ready-timeout`. Its last log lines:\n{log}"
    )


def _end_of_log(run_dir: RunDir, facts: dict[str, Any]) -> list[str]:
    return [*map(clean, run_dir.public_tail(facts["name"], LOG_LINES, facts["log_start"]))]
