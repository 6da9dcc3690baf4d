"""``ClusterSpec`` describes a cluster to start. ``up``, the pytest fixture, checked runs and ``bench`` all use it.

Its fields are named like the commands' parameters and the fixture's keyword arguments. The stored node list
(``Roster``), a run's manifest, the keys of a set-up file, and the errors for options that other systems do not support
are all derived from these fields.
"""

import math
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any

from dkv_harness.cluster.configuration.conditions import check_cpu, check_delay
from dkv_harness.cluster.configuration.layout import ONE_GROUP, UNSAID, Layout
from dkv_harness.errors import UsageError
from dkv_harness.runtime.conditions_text import conditions_in

DKV = "dkv"
NODES_DEFAULT = 3


@dataclass(frozen=True, kw_only=True)
class NodeOptions:
    """The options with which dkv's nodes are started. They are stored in the run directory's ``cluster.json``.

    The module ``node_flags`` turns them into command-line flags.
    """

    fault_ports: bool = False
    """Whether new nodes get a port through which faults are injected."""
    encrypted: bool = False
    """Whether gossip is encrypted, with the key in the run directory."""
    tls: bool = False
    tokens: bool = False
    production: bool = False
    """Whether the nodes use the settings of the Kubernetes example. It implies ``encrypted``, ``tls`` and
    ``tokens``.
    """
    round_trip_s: float | None = None
    flush_s: float | None = None
    """The simulated delays: ``round_trip_s`` for a round trip between two nodes, and ``flush_s`` for a disk flush.

    None means "not specified": an existing cluster that is started again then keeps its previous delay.
    """
    cpu: float | None = None
    """The fraction of a CPU core to which each node is limited once it is ready. 0 means no limit.

    None means that a stopped cluster keeps its stored limit when it is started again.
    """
    layout: Layout = UNSAID

    def __post_init__(self) -> None:
        check_delay("round_trip_s", self.round_trip_s)
        check_delay("flush_s", self.flush_s)
        check_cpu(self.cpu)
        if self.production:
            for included in ("encrypted", "tls", "tokens"):
                object.__setattr__(self, included, True)

    @property
    def conditions(self) -> str:
        """A description of the simulated deployment, such as "production, round trip 1 ms", or "" for the defaults."""
        return conditions_in(self.node_options())

    def node_options(self) -> dict[str, Any]:
        """Return the fields of ``NodeOptions`` as a dict, without the fields that a subclass adds."""
        return {each.name: getattr(self, each.name) for each in fields(NodeOptions)}

    def switched_on(self) -> dict[str, Any]:
        """Return the options in ``SWITCHES``, such as ``tls``, that differ from their defaults.

        These options can also be applied to a stopped cluster when it is started again.
        """
        return {name: getattr(self, name) for name in SWITCHES if getattr(self, name) != getattr(NodeOptions, name)}


SWITCHES = tuple(each.name for each in fields(NodeOptions) if each.name not in ("fault_ports", "encrypted", "layout"))
"""The names of the node options that can simply be set when a stopped cluster is started again, such as ``tls``.

Three options are excluded. ``fault_ports`` and ``encrypted`` are fixed when the cluster is created, and ``layout``
needs special handling.
"""
_OF_LAYOUT = tuple(each.name for each in fields(Layout))
OF_DKV = (*SWITCHES, "encrypted", *_OF_LAYOUT)
"""The names of the options that apply only to dkv, and not to other systems under test."""


def flag_of(name: str) -> str:
    """Return the flag of the option ``name``: ``--round-trip`` for ``round_trip_s``."""
    irregular = {"encrypted": "--gossip-key", "fault_ports": "--fault-port"}
    return irregular.get(name) or "--" + name.removesuffix("_s").replace("_", "-")


def words_of(node_command: str) -> tuple[str, ...]:
    """Split a command as a shell would. Raises UsageError if it is empty or has an unclosed quote."""
    try:
        words = tuple(shlex.split(node_command))
    except ValueError as error:
        raise UsageError(f"--node-command cannot be understood ({error}): {node_command}") from error
    if not words:
        raise UsageError("--node-command is empty: expected a command such as 'dkv serve'")
    return words


@dataclass(frozen=True, kw_only=True)
class ClusterSpec(NodeOptions):
    """A cluster to start."""

    system: Any = DKV
    """The system under test: a name in ``systems.registry``, or an adapter class.

    It is annotated as ``Any`` because the adapter type belongs to a higher layer than this module.
    """
    nodes: int | None = None
    """The number of nodes. None means the number that the run directory already has, or else NODES_DEFAULT."""
    node_command: str | None = None
    port_offset: int = 0
    fault_ports: bool = True
    layout: Layout = ONE_GROUP
    entry: tuple[str, ...] = ()
    """A command prefix under which every node runs."""
    fuse: bool = False
    """Whether the nodes store their data on the testbed's FUSE file system, which can inject disk faults.

    A system other than dkv also gets that file system whenever disk faults are requested.
    """
    writeback_s: float | None = None
    """The age in seconds at which an unflushed write counts as written to disk, and survives a simulated power loss.

    Infinity means that unflushed writes never survive. None selects the default of the system under test.
    """

    @classmethod
    def of(cls, options: Mapping[str, Any]) -> ClusterSpec:
        """Build a ``ClusterSpec`` from the parameters of a command or of the pytest fixture. Raises UsageError.

        Parameters that are not cluster options are ignored. An option that is None keeps its default.
        """
        given = {name: value for name, value in options.items() if value is not None}
        if "layout" not in given:
            given["layout"] = Layout(given.get("groups", 1), given.get("replicas"), tuple(given.get("zones", ())))
        return cls(**{each.name: given[each.name] for each in fields(cls) if each.name in given})

    @property
    def count(self) -> int:
        """The number of nodes of a new cluster."""
        return NODES_DEFAULT if self.nodes is None else self.nodes

    @property
    def recorded(self) -> dict[str, Any]:
        """The options to record in a run's manifest, by name.

        The system and the number of nodes are left out, because the run's plan records them.
        """
        rare = {"zones": self.layout.zones, "encrypted": self.encrypted}
        return {
            "node_command": self.node_command,
            **{name: getattr(self, name) for name in SWITCHES},
            "groups": self.layout.groups,
            "replicas": self.layout.replicas,
            "fuse": self.fuse,
            "writeback_s": None if self.writeback_s == math.inf else self.writeback_s,
            **{name: value for name, value in rare.items() if value},
        }

    def check_fits(self, other_system: str) -> None:
        """Raise UsageError if an option that only dkv supports is set, although the system is ``other_system``."""
        if self.layout not in (ONE_GROUP, UNSAID):
            raise UsageError(f"groups, replicas and zones are for dkv, not for {other_system}")
        if asked := [*self.switched_on(), *(["encrypted"] if self.encrypted else [])]:
            raise UsageError(f"{' and '.join(asked)} {'are' if asked[1:] else 'is'} for dkv, not for {other_system}")


_OPTIONS = {*_OF_LAYOUT, *(each.name for each in fields(ClusterSpec))} - {"layout", "entry"}
OF_UP = tuple(sorted(_OPTIONS - {"fuse", "writeback_s"}))
"""The options that ``up`` and a set-up file take. A FUSE disk would end with the command that has mounted it."""
KEYWORDS = frozenset(_OPTIONS - {"nodes", "fault_ports"})
"""The options that the pytest fixture takes."""
