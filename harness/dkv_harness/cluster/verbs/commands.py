"""The definitions of all commands and faults that act on a running cluster, and ``carry_out``, which runs one."""

import signal
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from dkv_harness.cluster.cluster import Cluster
from dkv_harness.cluster.definitions.application_faults import APPLICATION_FAULTS, ApplicationFault
from dkv_harness.cluster.definitions.arguments import FROM, NAME_OR_ROLE, SELECTOR, SIDES, TO, Word
from dkv_harness.cluster.definitions.definition import Definition, Interface
from dkv_harness.cluster.definitions.simple_faults import SIMPLE_FAULTS, SimpleFault
from dkv_harness.cluster.operator import Command, current_command
from dkv_harness.cluster.verbs import applications, beside_cuts, membership, moves, partitions
from dkv_harness.interfaces import Ability


@dataclass(frozen=True, eq=False, kw_only=True)
class Action(Definition):
    """The definition of a command that is implemented by its own function, ``run``.

    ``run`` takes the cluster and the command's arguments, and returns messages for the user.
    """

    run: Callable[..., list[str]]


def _with_groups(change: Callable[..., list[str]]) -> Callable[..., list[str]]:
    return lambda cluster, *words: change(cluster, *words) + moves.after_change(cluster)


def _add(cluster: Cluster, *arguments: Any) -> list[str]:
    with beside_cuts.keeping_isolations(cluster):
        return membership.add(cluster, *arguments)


_process = partial(Action, needs=Ability.PROCESS, deposes=True, takes_services=True, clicks=(1,))
_cut = partial(Action, needs=Ability.CUT, deposes=True, ended_by=("heal",))
_members = partial(Action, needs=Ability.MEMBERS, waits=True)
_ENDS_A_FAULT = dict.fromkeys((Interface.FIXTURE, Interface.CHAOS), "each fault is ended when its time is over")
_STARTS = ("start", "restart", "roll")
_KIND = Word("KIND", r"\S+")

PROCESSES = (
    _process(
        "kill",
        "leader",
        "Send nodes a signal (SIGKILL).",
        run=lambda cluster, selector, number=signal.SIGKILL: cluster.kill(selector, number),
        ended_by=_STARTS,
    ),
    _process(
        "start",
        "all",
        "Start stopped nodes from their data. Wait until they are ready.",
        run=Cluster.start,
        deposes=False,
        waits=True,
        absent=_ENDS_A_FAULT,
    ),
    _process(
        "stop",
        "n2",
        "End nodes gracefully (SIGTERM).",
        run=Cluster.stop,
        ended_by=_STARTS,
        waits=True,
        absent={Interface.FIXTURE: "`stop()` ends the whole cluster there; `cluster.cluster.stop` is this command"},
    ),
    _process(
        "restart",
        "n1,n2",
        "Stop nodes, all at once, and start them again.",
        run=Cluster.restart,
        waits=True,
        absent={Interface.FIXTURE: "it is `cluster.cluster.restart`", Interface.CHAOS: "it is `restart-all`"},
    ),
    _process(
        "roll",
        "all",
        "Restart nodes one at a time, waiting for each to be ready. The default is all, the leader last.",
        arguments=((), (SELECTOR,)),
        run=Cluster.restart_in_turn,
        waits=True,
        takes_services=False,
        clicks=(),
        absent={Interface.CHAOS: "`stop` restarts single nodes, and the upgrade scenario all of them in turn"},
    ),
    _process(
        "pause",
        "leader",
        "Freeze nodes (SIGSTOP). They answer nothing until they are resumed.",
        run=Cluster.pause,
        ended_by=("resume", "restart", "roll", "kill", "stop"),
    ),
    _process(
        "resume", "all", "Resume paused nodes (SIGCONT).", run=Cluster.resume, deposes=False, absent=_ENDS_A_FAULT
    ),
)
HEAL = Action(
    "heal",
    "",
    "Clear all link, disk, CPU and clock faults. Also disarm crash points, and end floods and the faults of "
    "applications' links. "
    "Paused and stopped nodes need `resume` and `start`.\n\n"
    "With FROM and TO, each a SELECTOR, only that direction of the link is healed.",
    arguments=((), (FROM, TO)),
    run=lambda cluster, *ends: partitions.mend(cluster, *ends) if ends else partitions.heal(cluster),
    clicks=(0, 2),
    absent={Interface.CHAOS: _ENDS_A_FAULT[Interface.CHAOS]},
)
FAULTS = (
    _cut(
        "partition",
        "n1,n2/n3,n4,n5",
        "Cut the links between groups of nodes: n1,n2/n3,n4,n5. A single SIDE is cut off from the rest.\n\n"
        "This replaces all earlier cuts. A node on no side keeps all its links. Each side is a SELECTOR.",
        arguments=((SIDES,),),
        run=partitions.partition,
    ),
    _cut(
        "isolate",
        "leader",
        "Cut every link of each selected node, also to nodes added later. Earlier cuts stay.",
        run=partitions.isolate,
        clicks=(1,),
    ),
    HEAL,
    _cut(
        "one-way",
        "n1 n2",
        "Cut one direction: nothing that FROM sends reaches TO. What is cut already stays so; each is a SELECTOR.",
        arguments=((FROM, TO),),
        alias="cut",
        run=partitions.cut,
        clicks=(2,),
    ),
    *SIMPLE_FAULTS,
    Definition(
        "corrupt",
        "n3 --kind flip-bit",
        "Damage one file of a stopped NODE, as a failing disk would. This cannot be undone.",
        arguments=((),),
        absent={Interface.EVENT: "it cannot be undone after the test", Interface.CHAOS: "it is `corruption`"},
    ),
    Definition(
        "power-loss",
        "leader",
        "Kill nodes, and discard all that they had not flushed.",
        absent=dict.fromkeys((Interface.COMMAND, Interface.EVENT), "it needs nodes that were started on FUSE disks"),
    ),
    Action(
        "flood",
        "batches 256",
        "Keep the cluster busy with expensive requests.",
        arguments=((_KIND,), (_KIND, Word("NUMBER", r"\d+"))),
        run=Cluster.flood,
        ended_by=("heal",),
        absent={
            Interface.COMMAND: "a flood ends with the process that began it",
            Interface.FIXTURE: "a test makes its own load",
            Interface.CHAOS: "it is `dkv-harness chaos --flood`",
        },
    ),
)
CHANGES = (
    _members(
        "add",
        "",
        "Add a node to the cluster. Wait until it votes and has its share of the groups.",
        arguments=((),),
        synonym="join",
        run=_with_groups(_add),
        clicks=(0,),
    ),
    _members(
        "remove",
        "n3",
        "Remove one node from the cluster, dead or alive, and stop it. NAME may be a role, such as follower.",
        arguments=((NAME_OR_ROLE,),),
        run=_with_groups(membership.remove),
        deposes=True,
        clicks=(1,),
    ),
    _members(
        "leave",
        "n3",
        "Have one node leave the cluster and exit.",
        run=_with_groups(membership.leave),
        deposes=True,
        clicks=(1,),
    ),
    _members(
        "transfer",
        "n2",
        "Transfer leadership to another node. NAME may be a role, such as follower. The default is the best follower.",
        arguments=((), (NAME_OR_ROLE,)),
        run=lambda cluster, name=None: membership.transfer(cluster, name),
        clicks=(1,),
    ),
    Definition(
        "move",
        "0-15 3",
        "Move slots to another group, or a replica to another node. The cluster stays available.",
        arguments=((),),
        absent={Interface.EVENT: "a move by hand gets no row in the table", Interface.CHAOS: "it is `shards`"},
    ),
)
DEFINITIONS = (*PROCESSES, *FAULTS, *APPLICATION_FAULTS, *CHANGES)
BY_NAME = {name: definition for definition in DEFINITIONS for name in (definition.name, *definition.other_names)}
"""Maps every name of a command or fault, including aliases and synonyms, to its definition."""


def offered(interface: Interface, among: tuple[Definition, ...] = DEFINITIONS) -> list[Definition]:
    """Return the definitions of the commands that are available through ``interface``, such as pytest or Locust."""
    return [definition for definition in among if interface not in definition.absent]


def carry_out(cluster: Cluster, command: Command, name: str, *words: Any) -> list[str]:
    """Run the command ``name`` with the arguments ``words`` to completion, and return messages for the user.

    The basic actions that it performs are recorded in ``command.acts``. Raises HarnessError.
    """
    definition = BY_NAME[name]
    token = current_command.set(command)
    try:
        if isinstance(definition, SimpleFault):
            return partitions.inject(cluster, definition, *words)
        if isinstance(definition, ApplicationFault):
            return applications.inject(cluster, definition, *words)
        assert isinstance(definition, Action), f"{name} has no function"
        if definition.needs is Ability.MEMBERS:
            beside_cuts.wait_for_majority_leader(cluster)
        return definition.run(cluster, *words)
    finally:
        current_command.reset(token)
