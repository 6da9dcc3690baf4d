"""The sharding options with which the nodes of a local cluster are started: Raft groups, replicas and zones."""

import re
from dataclasses import dataclass

from dkv_harness.errors import Refused, UsageError

AUTO = "auto"
PER_NODE = "per-node"
GROUPS_MAX = 64
"""The most groups that a cluster can have, as dkv itself limits them."""
REPLICAS_MAX = 9
"""The most replicas that a group can have, as dkv itself limits them."""
REPLICAS = 5
"""The number of replicas of each group that dkv uses by default."""
_ZONE = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]*")


@dataclass(frozen=True, slots=True)
class Layout:
    """The sharding options of a cluster. None means dkv's default. The ``zones`` are assigned to nodes round-robin."""

    groups: int | str | None = None
    replicas: int | None = None
    zones: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if self.groups not in (None, AUTO, PER_NODE, *range(1, GROUPS_MAX + 1)):
            raise UsageError(
                f"the number of groups must be 1 to {GROUPS_MAX}, {PER_NODE} or {AUTO}, not {self.groups!r}"
            )
        if self.replicas is not None and not 1 <= self.replicas <= REPLICAS_MAX:
            raise UsageError(f"a group has 1 to {REPLICAS_MAX} replicas, not {self.replicas}")
        for zone in self.zones:
            if not _ZONE.fullmatch(zone):
                raise UsageError(f"{zone!r} is not a zone name: write letters, digits, - and _, as in rack1,rack2")

    @property
    def groups_min(self) -> int:
        """The minimum number of Raft groups that a cluster of several nodes has once its sharding has finished."""
        return 2 if self.groups in (AUTO, PER_NODE) else int(self.groups or 1)

    def groups_for(self, nodes: int) -> int:
        """Return the least number of groups that a cluster of ``nodes`` nodes has once its sharding has finished."""
        return min(nodes, GROUPS_MAX) if self.groups == PER_NODE else self.groups_min

    @property
    def environment(self) -> dict[str, str]:
        """The environment variables for the nodes.

        A single group is requested by a variable, because older versions of dkv would reject the flag ``--groups``.
        """
        return {"DKV_GROUPS": "1"} if self.groups == 1 else {}

    def zone(self, node: str) -> str:
        return self.zones[(int(node.removeprefix("n")) - 1) % len(self.zones)] if self.zones else ""

    def flags(self, node: str) -> list[str]:
        values = {"--groups": self.groups != 1 and self.groups, "--replicas": self.replicas, "--zone": self.zone(node)}
        return [word for flag, value in values.items() if value for word in (flag, str(value))]

    def changed_by(self, asked: Layout) -> Layout:
        """Return the layout with which to restart a cluster: this layout, overridden by the options set in ``asked``.

        Raises Refused if ``asked`` would reduce the number of groups.
        """
        if isinstance(asked.groups, int) and asked.groups < self.groups_min:
            raise Refused(
                f"this cluster was started with --groups {self.groups}, and the number of groups cannot be reduced: "
                "`dkv-harness up` starts it as it was, `clean` deletes it"
            )
        return Layout(asked.groups or self.groups, asked.replicas or self.replicas, asked.zones or self.zones)


ONE_GROUP = Layout(groups=1)
UNSAID = Layout()


def parse(groups: str | None, replicas: int | None, zones: str | None) -> Layout:
    """Parse the options ``--groups``, ``--replicas`` and ``--zones``. Raises UsageError."""
    count = int(groups) if groups and groups.isdecimal() else groups
    return Layout(count, replicas, () if zones is None else parse_zones(zones))


def parse_zones(zones: str) -> tuple[str, ...]:
    """Split a list of zones such as ``a,b,c``. Raises UsageError."""
    names = tuple(name.strip() for name in zones.split(","))
    if len(names) == 1 and names[0].isdecimal():
        raise UsageError(
            f"--zones takes names, as in a,b,c, not a count: {zones} would put every node into one zone of that name"
        )
    return names
