"""Installs dkv's load test in Locust: it gives each process the ``Run`` of its role, as ``environment.dkv``."""

import logging
import sys
from argparse import Namespace
from functools import cache
from pathlib import Path
from typing import Any, cast

import locust
from gevent import GreenletExit, get_hub, sleep, spawn
from locust.argument_parser import DEFAULT_CONFIG_FILES
from locust.env import Environment
from locust.runners import STATE_INIT, LocalRunner, MasterRunner, WorkerRunner

from dkv_harness.load.clients.targets import NoCluster, NoneNamed
from dkv_harness.load.counters.calls import speaks_http
from dkv_harness.load.options import flags, listening, unused
from dkv_harness.load.pacing import choices
from dkv_harness.load.pages import page
from dkv_harness.load.patches import http_clients, listeners, parts, runners, user_classes
from dkv_harness.load.patches.exits import Exits
from dkv_harness.load.patches.raised import DEFECT, RAISED
from dkv_harness.load.roles.coordinating import LocalRun, MasterRun
from dkv_harness.load.roles.run_state import Run
from dkv_harness.load.roles.sending import SendingRun, SingleRun, WorkerRun
from dkv_harness.load.roles.workers import end_forked_workers_at_exit, hear_briefings, is_briefed_on_application
from dkv_harness.runtime.masking import masked

events: Any = locust.events
"""Locust's events, as ``Any`` because its hooks have no types."""
SEED = 1
CONNECT_S = 1.0
"""How long a master with invalid flags waits for workers to connect, so that it can tell them to quit.

Workers try to connect ten times per second.
"""
_without_runner: list[Environment] = []
"""The environment of ``run_single_user``. It gets a ``Run`` only if its user needs the cluster."""


def attach(environment: Environment, *, waits: bool = False, may_get_host: bool = False) -> Run:
    """Create the ``Run``, store it as ``environment.dkv``, and register its listeners. Raises NoCluster and ValueError.

    A missing cluster is not an error in two cases. With ``waits``, the web UI can name a cluster later. With
    ``may_get_host``, a listener of the locustfile can still name one.
    """
    if isinstance(environment.runner, WorkerRunner):
        run: Run = WorkerRun(environment)
    elif environment.runner is None:
        run = SingleRun(environment)
        run.prepare()
    else:
        run = leading = (MasterRun if isinstance(environment.runner, MasterRunner) else LocalRun)(environment)
        try:
            leading.prepare(may_start=not waits, may_get_host=may_get_host)
        except NoCluster as error:
            if waits:
                leading.say(
                    "dkv: no cluster yet; enter a node's address in the Host field of the web UI "
                    f"({masked(str(error))})"
                )
            elif not (may_get_host and isinstance(error, NoneNamed)):
                raise
    vars(environment)["dkv"] = run
    run.listen(environment.events)
    return run


def run_of(environment: Environment) -> SendingRun:
    """Return the environment's ``Run``, and create it if there is none.

    That is needed if a script uses Locust as a library, because Locust's ``init`` event is then not fired.
    """
    if not hasattr(environment, "dkv"):
        # Beginning waits for the nodes. Meanwhile Locust may kill the caller, or create users in another greenlet.
        vars(environment)["dkv_beginning"] = spawn(attach(environment).begin)
    beginning = getattr(environment, "dkv_beginning", None)  # A greenlet is true until it has ended.
    if beginning and isinstance(refusal := beginning.get(), GreenletExit):
        raise refusal
    run: SendingRun = vars(environment)["dkv"]
    return run


def _give_host(user: Any) -> None:
    environment = user.environment
    if not hasattr(user, "host"):
        return
    runs_alone = environment in _without_runner and user.host is None and speaks_http(type(user))
    # A worker that joins a running test spawns its users before ``init``.
    runner = getattr(environment, "runner", None)
    if runs_alone or (isinstance(runner, WorkerRunner) and is_briefed_on_application(runner)):
        run_of(environment)
    if isinstance(run := getattr(environment, "dkv", None), Run):
        run.cluster.give_host(user)


def _pace(user: Any) -> None:
    if isinstance(run := getattr(user.environment, "dkv", None), SendingRun):
        run.pace(user)


def _init(environment: Environment, **_: Any) -> None:
    if environment.runner is None:
        _without_runner.append(environment)
        return
    options = flags.completed(environment.parsed_options)
    runner = environment.runner
    try:
        (_init_worker if isinstance(runner, WorkerRunner) else _init_leading)(environment, options)
    except (NoCluster, ValueError) as error:
        if isinstance(runner, MasterRunner):
            sleep(CONNECT_S)
            runner.quit()
        if isinstance(error, flags.NeedsKvUser) and hasattr(options, "dkv_unset"):  # ``measure`` can do without.
            sys.exit(flags.NeedsKvUser.EXIT_CODE)
        sys.exit(masked(f"dkv: {error}"))
    if hasattr(options, "locustfile"):
        Exits(environment, vars(environment)["dkv"].breaking_off).install()
    # gevent's clock did not advance during the imports. Update it, or Locust's --run-time would end that much early.
    get_hub().loop.update_now()


def _init_worker(environment: Environment, options: Namespace) -> None:
    # With --processes, each worker would print its own JSON in addition to the master's.
    options.json = False
    options.json_file = None
    if cast(WorkerRunner, environment.runner).worker_state == STATE_INIT:
        attach(environment)
    else:
        run_of(environment)  # This worker joined a running test, and was told to spawn users before ``init``.


def _init_leading(environment: Environment, options: Namespace) -> None:
    if getattr(options, "processes", None):
        end_forked_workers_at_exit(environment.stop_timeout or 0)
    skipped: list[str] = []
    for file in filter(None, (*DEFAULT_CONFIG_FILES, getattr(options, "config", None))):
        if (path := Path(file).expanduser()).suffix != ".toml" and path.is_file():
            skipped += map(masked, unused.in_configuration(file, path.read_text(errors="replace"), options))
    for sentence in skipped:
        logging.getLogger(__name__).warning("dkv: %s", sentence)
    choices.follow_ramp(environment, options)
    if isinstance(environment.runner, LocalRunner):
        runners.hold_shape_at_start(environment.runner)
    choices.drop_unnamed_users(environment, options)
    choices.drop_idle_users(environment, options)
    choices.propose_users(environment, options)
    wants_tables = getattr(options, "print_stats", True) or options.only_summary
    if options.dkv_events and not wants_tables and options.headless:
        locust.stats.console_logger.disabled = True  # Locust's own tables would bury the events.
    if warning := page.exposure(environment.web_ui):
        logging.getLogger(__name__).warning("dkv: %s", warning)
    waits = environment.web_ui is not None and not getattr(options, "autostart", False)
    may_get_host = listeners.has_others(environment.events.init, environment.events.test_start)
    run = attach(environment, waits=waits, may_get_host=may_get_host)
    run.skipped_settings = skipped
    run.cluster.show_default()


def _after_init(environment: Environment, **_: Any) -> None:
    if isinstance(run := getattr(environment, "dkv", None), Run):
        run.cluster.hide_default()


@cache
def install() -> None:
    """Register dkv's flags and listeners with Locust, once. Every locustfile calls this, so that each works alone."""
    parts.exit_without(parts.missing())
    events.init_command_line_parser.add_listener(flags.add_flags)
    events.init_command_line_parser.add_listener(listening.default_to_loopback)
    events.init.add_listener(RAISED.guarded(_init, then=lambda: sys.exit(f"dkv: {DEFECT}")))
    listeners.add_last(events.init, _after_init)
    http_clients.install()
    user_classes.install(_give_host, _pace)
    parts.wrap(locust.env, "filter_tasks_by_tags", choices.filter_tasks)
    runners.install(hear_briefings)
