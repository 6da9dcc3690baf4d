"""Chooses the node whose view of the cluster a command shows.

A node that is cut off knows no leader, although the other nodes keep serving. Its view could lead an operator to run a
recovery on a healthy cluster. So a command prefers a node that knows a leader, and otherwise says which node's view it
shows.
"""

from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from typing import Any, Final

import click

from dkv.cli.commands import Options
from dkv.client.kernel.retry import Retry
from dkv.client.sync import Client
from dkv.errors import DkvError
from dkv.notation import quoted

ASK_S: Final = 1.0
"""The timeout for asking a node whether it knows a leader. A frozen node delays the command by this much."""

THREADS_MAX: Final = 32
"""The maximum number of nodes that are queried at once. In a cluster of a usual size, that is all of them."""


def rank(status: Mapping[str, Any]) -> tuple[bool, bool, int, bool]:
    """Return a sort key for a ``/status`` reply. The node with the most up-to-date view has the greatest key.

    Claiming to be the leader is not enough to rank high. A deposed leader ranks low because its term is older. A
    restored node that has stopped serving in favour of another cluster (``yields_to``) ranks low too, although it leads
    its own cluster.
    """
    serves = bool(status) and not status.get("restore", {}).get("yields_to")
    return serves, bool(status.get("leader")), status.get("term", 0), status.get("role") == "leader"


def informed_client(options: Options) -> Client:
    """Return a client for the most up-to-date node among ``--nodes``, or for all of them if that node knows
    no leader.
    """
    if len(options.nodes) == 1:
        return options.client()
    statuses = ask_statuses(options, options.nodes)
    best = max(statuses, key=lambda node: rank(statuses[node]))
    return replace(options, nodes=[best]).client() if statuses[best].get("leader") else options.client()


def ask_statuses(options: Options, addresses: Sequence[str]) -> dict[str, dict[str, Any]]:
    """Return the ``/status`` at each address. It is empty for a node that does not answer within ``ASK_S``."""
    with ThreadPoolExecutor(THREADS_MAX) as threads:
        return dict(zip(addresses, threads.map(partial(_status, options), addresses), strict=True))


def _status(options: Options, node: str) -> dict[str, Any]:
    """Return the node's ``/status``, or an empty dict after an error.

    If all nodes fail, the command's own request reports the reason later.
    """
    brief = replace(options, nodes=[node], timeout=min(ASK_S, options.timeout or ASK_S))
    try:
        with brief.client(retry=Retry(max_attempts=1)) as client:
            return client.status(node)
    except DkvError:
        return {}


def warn_of_view(name: str) -> None:
    """Warn that the output is the view of the node ``name``, which knows no leader."""
    click.echo(
        f"dkv: this is the view of {quoted(name)}, which has no leader. Other nodes may still serve: ask each of them "
        "before you conclude that the majority is lost.",
        err=True,
    )
