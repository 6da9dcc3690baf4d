"""``ClusterSpec`` describes a cluster to start. ``up``, the fixture, every judged run and ``bench`` pass one on.

Its fields have the names of the commands' parameters and of the fixture's keywords. The roster, a run's manifest and
the refusals for other systems are all derived from these fields, so a new option is declared only here.
"""

from __future__ import annotations

import math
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
    """The options of dkv's nodes, which a run directory keeps in its roster. ``node_flags`` turns them into flags."""

    fault_ports: bool = False
    """Whether new nodes get a port through which faults are injected."""
    encrypted: bool = False
    """Whether gossip is encrypted, with the key in the run directory."""
    tls: bool = False
    tokens: bool = False
    production: bool = False
    """Whether the nodes have the settings of the Kubernetes example, which include the three above."""
    round_trip_s: float | None = None
    flush_s: float | None = None
    """What is added to a round trip between two nodes, and to a flush. With None, a stopped cluster keeps its own."""
    cpu: float | None = None
    """The share of a core to which each node is limited once it is ready. 0 means no limit, and None is as above."""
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
        """The conditions in words, as in "production, round trip 1 ms"; "" if there are none."""
        return conditions_in(self.node_options())

    def node_options(self) -> dict[str, Any]:
        """Return these options alone, by name."""
        return {each.name: getattr(self, each.name) for each in fields(NodeOptions)}

    def switched_on(self) -> dict[str, Any]:
        """Return the options that were asked for and can also be given to a stopped cluster, such as ``tls``."""
        return {name: getattr(self, name) for name in SWITCHES if getattr(self, name) != getattr(NodeOptions, name)}


SWITCHES = tuple(each.name for each in fields(NodeOptions) if each.name not in ("fault_ports", "encrypted", "layout"))
"""The options that need no rule of their own. The first two others are fixed when a cluster is made."""
_OF_LAYOUT = tuple(each.name for each in fields(Layout))
OF_DKV = (*SWITCHES, "encrypted", *_OF_LAYOUT)
"""The names of the options that mean nothing to another system."""


def flag_of(name: str) -> str:
    """Return the flag of the option ``name``: ``--round-trip`` for ``round_trip_s``."""
    return "--" + name.removesuffix("_s").replace("_", "-")


@dataclass(frozen=True, kw_only=True)
class ClusterSpec(NodeOptions):
    """A cluster to start."""

    system: Any = DKV
    """A name for ``systems.registry``, or an adapter's class, whose type is not known down here."""
    nodes: int | None = None
    """None means as many as the run directory has, or else NODES_DEFAULT."""
    node_command: str | None = None
    port_offset: int = 0
    fault_ports: bool = True
    layout: Layout = ONE_GROUP
    entry: tuple[str, ...] = ()
    """A command prefix under which every node runs."""
    fuse: bool = False
    """Whether the nodes' data are on the testbed's FUSE disks. Another system also gets those for faults of disks."""
    writeback_s: float | None = None
    """The age at which unflushed writes survive a power loss. Infinite means never, and None what the system says."""

    @classmethod
    def of(cls, options: Mapping[str, Any]) -> ClusterSpec:
        """Pick the cluster's options by name from those of a command or the fixture. Raises UsageError.

        An option that is None keeps its default.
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
        """The fields for a run's manifest, under the options' names. The plan has system and size."""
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
        """Raise UsageError if an option of dkv was asked of another system."""
        if self.layout not in (ONE_GROUP, UNSAID):
            raise UsageError(f"groups, replicas and zones are for dkv, not for {other_system}")
        if asked := [*self.switched_on(), *(["encrypted"] if self.encrypted else [])]:
            raise UsageError(f"{' and '.join(asked)} {'are' if asked[1:] else 'is'} for dkv, not for {other_system}")


KEYWORDS = frozenset(
    {*OF_DKV, *(each.name for each in fields(ClusterSpec))} - {"nodes", "layout", "fault_ports", "entry"}
)
"""The options that the pytest fixture takes."""
