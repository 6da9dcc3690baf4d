"""``AdaptedCluster`` is the ``Cluster`` that ``dkv-harness up --system`` starts, for a system other than dkv.

The other subcommands work on it too. It queries each node through the adapter that the run directory's ``cluster.json``
names. The nodes have their system's default settings, and run on loopback, where their links cannot be cut.
"""

import asyncio
import random
import subprocess
from collections.abc import Sequence
from dataclasses import replace

from dkv_harness.cluster import startup
from dkv_harness.cluster.access import observe
from dkv_harness.cluster.access.exchange import KeptConnections
from dkv_harness.cluster.cluster import READY_S, Cluster, Say
from dkv_harness.cluster.configuration import ports
from dkv_harness.cluster.configuration.roster import Roster
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.configuration.spec import NODES_DEFAULT, ClusterSpec, words_of
from dkv_harness.cluster.definitions.application_faults import ApplicationFault
from dkv_harness.cluster.definitions.definition import Definition
from dkv_harness.cluster.floods import flood
from dkv_harness.cluster.operator import ON_CLOCKS, ON_LINKS
from dkv_harness.cluster.supervision.control import ask
from dkv_harness.errors import Refused, Undecided
from dkv_harness.interfaces import Ability
from dkv_harness.runtime.awake_clock import AwakeDeadline
from dkv_harness.survey.status import NodeStatus
from dkv_harness.survey.survey import Member, State, Survey, quorum_runs
from dkv_harness.survey.wording import majority_advice
from dkv_harness.systems import registry
from dkv_harness.systems.adapter import Adapter, Node, Role
from dkv_harness.systems.clients.adapted_client import survey_adapted
from dkv_harness.systems.supervised.adapted import SERVE_S, AdaptedSystem, lay_out


def prepare(run_dir: RunDir, spec: ClusterSpec) -> startup.PreparedCluster:
    """Prepare the cluster that ``dkv-harness up`` will start. Raises HarnessError.

    It is the stopped cluster in ``run_dir`` if there is one, and otherwise a new one. A stopped cluster that never
    served requests is created afresh, because the user may have fixed its adapter or its command since.
    """
    if (known := run_dir.load()) is not None and not known.founded and run_dir.supervisor_pid() is None:
        spec = replace(spec, nodes=spec.nodes or len(known.nodes))
        run_dir.remove()
    elif known is not None:
        if spec.node_command is not None and run_dir.supervisor_pid() is None:
            raise Refused(
                f"the cluster in {run_dir.path} cannot change its node command: `dkv-harness clean` deletes it"
            )
        return startup.prepare(run_dir, spec)
    kind = registry.find(spec.system)
    adapter = kind(() if spec.node_command is None else words_of(spec.node_command))
    adapter.require()
    count = spec.nodes or min(NODES_DEFAULT, kind.nodes_max or NODES_DEFAULT)
    _, roster, held = lay_out(adapter, run_dir, replace(spec, nodes=count))
    roster = replace(roster, founded=False, command=tuple(adapter.program or roster.nodes[0].commands[0]), told=True)
    run_dir.save(roster)
    return startup.PreparedCluster(roster, False, held)


class AdaptedCluster(Cluster):
    """A ``Cluster`` whose nodes are queried through an adapter. Raises UsageError if that cannot be loaded."""

    def __init__(
        self, run_dir: RunDir, roster: Roster, rng: random.Random, say: Say, adapter: Adapter | None = None
    ) -> None:
        super().__init__(run_dir, rng, say)
        self._roster = roster
        self._adapter = adapter or registry.find(roster.system)(roster.command)
        self._nodes: dict[str, Node] = {}
        for number, name in enumerate(roster.names, 1):
            its = ports.ports_of(number, roster.offset)
            home = str(run_dir.data(name).absolute())
            host = roster.node(name).rest.rpartition(":")[0]
            self._nodes[name] = Node(number, host, its.rest, its.raft, its.fault, home)

    @property
    def elects_by_majority(self) -> bool | None:
        return self._adapter.elects_by_majority

    def lacks(self, command: Definition) -> str:
        name = self._roster.system
        abilities = self._adapter.abilities
        can = self.operator.can(command.needs)
        if command.needs is Ability.MEMBERS:
            return f"the adapter of {name} cannot change members or leaders"
        if command.needs in ON_LINKS:
            return "" if can and Ability.CUT in abilities else f"{name}'s links cannot be reached here"
        if command.needs in ON_CLOCKS:
            return f"only `dkv-harness chaos` can set {name}'s clocks"
        if isinstance(command, ApplicationFault):
            return f"an application's links can be broken only for dkv, not for {name}"
        if command.name == "flood":
            return "" if name in flood.SYSTEMS else f"floods speak to dkv and etcd, not to {name}"
        if command.needs is Ability.DISK:
            return "" if can else f"{name}'s data are not on the testbed's FUSE disks"
        return "" if command.needs in (None, *abilities) else f"the adapter of {name} allows no signals"

    def lacks_fault_ports(self) -> bool:
        """Return False. Only dkv's nodes have fault ports, and the faults of other systems are healed without them."""
        return False

    def status(self, name: str) -> NodeStatus | None:
        """Return one node's own status, or None if it does not answer. Blocks for a second at most."""
        return self._survey_of([Member(name, "", State.RUNNING)]).statuses.get(name)

    def survey(self, *, detailed: bool = False, kept: KeptConnections | None = None) -> Survey:
        found = self._survey_of(observe.processes(self.run_dir, "tcp").members)
        return observe.with_usage(found) if detailed else found

    def _survey_of(self, members: Sequence[Member]) -> Survey:
        return asyncio.run(survey_adapted(self._adapter, tuple(self._nodes.values()), members))

    def start_named(self, names: Sequence[str]) -> list[str]:
        """Start these nodes, and wait until each answers and is not a candidate. Raises Undecided without a quorum."""

        def is_ready(survey: Survey) -> bool:
            statuses = (survey.member(name).status for name in names)
            return all(status is not None and status.role != Role.CANDIDATE for status in statuses)

        self.operator.start(names)
        self.say("; ".join([f"waiting until {', '.join(names)} can serve", *majority_advice(self.survey())]))
        bound_s = max(READY_S, self._adapter.recovery_s)
        survey = self.wait(lambda now: is_ready(now) or not quorum_runs(now), bound_s, ", ".join(names), names)
        self.raise_if_dead(survey, names)
        if not is_ready(survey):
            raise Undecided(
                f"{', '.join(names)} started, but may not serve yet, because a majority of the nodes is not running"
            )
        return [f"started {name} (pid {survey.member(name).pid})" for name in names]

    def _advice(self) -> str:
        return "\n".join([super()._advice(), *majority_advice(self.survey())])

    def wait_serving(self, supervisor: subprocess.Popen[bytes]) -> str:
        """Run the adapter's setup if the cluster is new, and wait for the first write.

        Return the system's version. Raises HarnessError.
        """
        deadline = AwakeDeadline(SERVE_S)
        startup.wait_supervisor(self.run_dir, supervisor, deadline)
        self.say("waiting for the first write")
        system = AdaptedSystem(
            self._adapter, self.run_dir, ClusterSpec(system=self._roster.system, nodes=len(self._nodes))
        )
        system.layout = tuple(self._nodes.values())
        system.say = self.say
        asyncio.run(system.wait_serving(deadline, is_new=not self._roster.founded))
        ask(self.run_dir, "founded")
        return self._adapter.version()
