"""Defines ``verb``, the decorator for subcommands (*verbs*) that act on the local cluster in a run directory.

It gives all of them the same options, help and exit codes.
"""

import functools
import inspect
import random
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import click

from dkv.errors import exit_codes
from dkv.runtime.command_line import output_option
from dkv_harness.cluster.cluster import Cluster, Say
from dkv_harness.cluster.configuration import rundir
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.configuration.spec import DKV
from dkv_harness.cluster.selectors import ROLES
from dkv_harness.cluster.verbs import commands
from dkv_harness.cluster.views.view import View
from dkv_harness.errors import HarnessError, Refused, in_words
lazy from dkv_harness.systems.supervised.adapted_cluster import AdaptedCluster

SELECTOR = f"SELECTOR: names (n1 or n1,n2), or {', '.join(ROLES)}, or leader:3 for the leader of group 3."
OF_SERVICES = "It may also name services of `up --setup`, which no role selects."

OF_ANY_SYSTEM = frozenset(
    {"up", "down", "clean", "status", "top", "ui", "logs", "kill", "stop", "start", "restart", "pause", "resume"}
)
"""The subcommands that work for any system under test.

The others need features of dkv: its fault injection ports, its membership changes or its files.
"""

Body = Callable[..., None]


def _help(name: str, body: Body, example: str) -> str:
    paragraphs = [inspect.getdoc(body) or ""]
    if definition := commands.BY_NAME.get(name):
        paragraphs.insert(0, definition.help)
    usage = definition.usage if definition else ""
    if "selector" in inspect.signature(body).parameters or "SELECTOR" in " ".join([*paragraphs, usage]):
        takes_services = definition is None or definition.takes_services
        paragraphs.append(f"{SELECTOR} {OF_SERVICES}" if takes_services else SELECTOR)
    if definition:
        paragraphs += [f"`{other}` is the same command." for other in definition.other_names]
    return "\n\n".join([*filter(None, paragraphs), f"\b\nExample:\n  dkv-harness {name} {example}".rstrip()])


def defined(name: str, cls: type[click.Command] = click.Command) -> Callable[[Body], click.Command]:
    """Like the decorator ``verb``, for a subcommand whose help text comes from ``commands.BY_NAME``.

    The docstring of the decorated function is added to that help text.
    """
    return verb(name, commands.BY_NAME[name].example, cls)


def verb(name: str, example: str = "", cls: type[click.Command] = click.Command) -> Callable[[Body], click.Command]:
    """Return a decorator that turns a function into the subcommand ``name``.

    ``example`` has the arguments for the example in the subcommand's help. The function receives ``view`` and
    ``run_dir`` before its own arguments, and may raise HarnessError.
    """

    def decorate(body: Body) -> click.Command:
        @click.option("--dir", "directory", help="Run directory (default: $DKV_RUN_DIR, else .dkv).")
        @output_option
        @functools.wraps(body)
        def run(directory: str | None, output: str | None, **arguments: Any) -> None:
            given = click.get_current_context().obj
            view = View(as_json=(output or given["output"]) == "json")
            try:
                with in_words():
                    run_dir = rundir.find(given["directory"] if directory is None else directory)
                    if name not in OF_ANY_SYSTEM and (system := _system_in(run_dir)) != DKV:
                        raise Refused(f"`{name}` is for dkv, and the cluster in {run_dir.path} runs {system}")
                    body(view, run_dir, **arguments)
            except HarnessError as error:
                view.failed(error)
                sys.exit(error.exit_code)

        return click.command(name, cls, help=_help(name, body, example), epilog=exit_codes("dkv-harness"))(run)

    return decorate


def _system_in(run_dir: RunDir) -> str:
    """Return the name of the system under test that the run directory holds.

    If the directory cannot be read, the result is "dkv". The subcommand itself then runs into the error, and reports
    it.
    """
    with suppress(Refused):
        if (roster := run_dir.load()) is not None:
            return roster.system
    return DKV


def adapted_cluster_in(run_dir: RunDir, say: Say = lambda _: None) -> AdaptedCluster | None:
    """Return the run directory's cluster if it is of a system other than dkv, and else None."""
    if _system_in(run_dir) == DKV or (roster := run_dir.load()) is None:
        return None
    return AdaptedCluster(run_dir, roster, random.Random(), say)


def cluster_in(run_dir: RunDir, say: Say = lambda _: None) -> Cluster:
    """Return the cluster of the run directory, whether it runs dkv or another system."""
    return adapted_cluster_in(run_dir, say) or Cluster(run_dir, random.Random(), say)
