"""The commands that act on a running cluster, by name. The command line and lists of events both run them from here."""

from __future__ import annotations

import signal
from collections.abc import Callable, Mapping
from typing import Any

from dkv_harness.cluster.cluster import Cluster
from dkv_harness.cluster.operator import Command, current_command
from dkv_harness.cluster.verbs import membership, moves, partitions


def _with_groups(change: Callable[..., list[str]]) -> Callable[..., list[str]]:
    return lambda cluster, *words: change(cluster, *words) + moves.after_change(cluster)


VERBS: Mapping[str, Callable[..., list[str]]] = {
    "kill": lambda cluster, selector, number=signal.SIGKILL: cluster.kill(selector, number),
    "stop": Cluster.stop,
    "start": Cluster.start,
    "restart": Cluster.restart,
    "roll": Cluster.restart_in_turn,
    "pause": Cluster.pause,
    "resume": Cluster.resume,
    "add": _with_groups(membership.add),
    "leave": _with_groups(membership.leave),
    "remove": _with_groups(membership.remove),
    "transfer": lambda cluster, name=None: membership.transfer(cluster, name),
    "isolate": partitions.isolate,
    "partition": partitions.partition,
    "cut": partitions.cut,
    "slow": lambda cluster, *words: partitions.slow(cluster, words[:-1], words[-1]),
    "slow-disk": partitions.slow_disk,
    "throttle": partitions.throttle,
    "flood": Cluster.flood,
    "heal": lambda cluster, *ends: partitions.mend(cluster, *ends) if ends else partitions.heal(cluster),
}
"""The function that implements each command of ``dkv-harness``. It takes the cluster and the command's arguments.
``flood`` is only an event, because a flood ends with the process that began it.
"""
FAULT_NAMES = {"slow-cpu": "throttle", "slow-link": "slow", "one-way": "cut"}
"""Maps a fault's name, which ``chaos`` and the fixture use too, to its command's other name."""
LASTING = frozenset({"stop", "restart", "roll", "leave", "remove"})
"""The commands that may take a leader away, and go on for longer than the election."""
DEPOSING = LASTING | {"kill", "pause", "isolate", "partition", "cut"}
"""All commands that may take a leader away. A slow link, disk or processor does so later, if at all."""


def first_name(verb: str) -> str:
    """Return the name under which the help and the manual list this command."""
    return next((fault for fault, its in FAULT_NAMES.items() if its == verb), verb)


def carry_out(cluster: Cluster, command: Command, verb: str, *words: Any) -> list[str]:
    """Run ``verb`` to its end, and return sentences for the user. Its acts go to ``command``. Raises HarnessError."""
    token = current_command.set(command)
    try:
        return VERBS[verb](cluster, *words)
    finally:
        current_command.reset(token)
