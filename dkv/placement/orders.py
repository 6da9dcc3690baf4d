"""The requests by which an operator changes the placement (the bodies of ``/v1/shards``), and their validation."""

from typing import Annotated, Final, Literal

import msgspec

from dkv.errors import BadRequest, MembershipRefused
from dkv.placement.replicas import Shift
from dkv.placement.reports import ClusterReport
from dkv.placement.table import GROUPS_MAX, REPLICAS_MAX, Settings, Table
from dkv.slots import HOME, SLOTS

BY_HAND: Final = "an operator asked for it"


class SettingsOrder(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An operator's request to change the sharding settings. A setting that is left out keeps its value.

    ``groups`` is the number of Raft groups. 0 selects the default: 6 groups, or 12 if the cluster has more than six
    nodes. "per-node" means one group for each node.
    """

    groups: Annotated[int, msgspec.Meta(ge=0, le=GROUPS_MAX)] | Literal["per-node"] | None = None
    replicas: Annotated[int, msgspec.Meta(ge=1, le=REPLICAS_MAX)] | None = None
    balance: bool | None = None


class MoveOrder(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An operator's request to move something to or within the Raft group ``group``.

    There are three kinds. With ``slots``, those slots move to the group. With ``from`` and ``to``, one of the group's
    replicas moves between these nodes. With ``leader``, that node becomes the group's leader.
    """

    group: int
    slots: list[Annotated[int, msgspec.Meta(ge=0, lt=SLOTS)]] = []
    source: str = msgspec.field(name="from", default="")
    target: str = msgspec.field(name="to", default="")
    leader: str = ""


def settings_after(table: Table, order: SettingsOrder) -> Settings:
    """Return the settings that result from ``order``. Raises ``BadRequest``."""
    if isinstance(order.groups, int) and 0 < order.groups < len(table.groups):
        raise BadRequest(
            f"The cluster has {len(table.groups)} groups, and the number of groups cannot be reduced. Nothing was "
            "changed."
        )
    given = {name: value for name, value in msgspec.structs.asdict(order).items() if value is not None}
    settings = msgspec.structs.replace(table.settings, **given)
    if not table.version and settings.groups == 1 and settings != table.settings:
        raise BadRequest(
            "This setting applies only to a sharded cluster, and this cluster has one group. Nothing was changed; set "
            "the number of groups too."
        )
    return settings


def check(table: Table, order: MoveOrder) -> None:
    """Raise ``BadRequest`` unless ``order`` names exactly one kind of move, for a group to which it can apply."""
    if sum(map(bool, (order.slots, order.source, order.leader))) != 1 or bool(order.source) != bool(order.target):
        raise BadRequest(
            'A move needs "group" and exactly one of: "slots" (to move slots), "from" with "to" (to move a replica), '
            'or "leader" (to transfer leadership). Nothing was changed.'
        )
    if not table.version:
        raise BadRequest("The cluster is not sharded, so nothing can move. Give it more groups first: see dkv shards.")
    if order.group not in table.groups:
        raise BadRequest(
            f"There is no group {order.group}; the groups are 1 to {len(table.groups)}. Nothing was changed."
        )
    if order.source and order.group == HOME:
        raise BadRequest(
            f"Every node has a replica of group {HOME}, so its replicas cannot be moved. Nothing was changed."
        )


def shift_of(table: Table, picture: ClusterReport, order: MoveOrder) -> Shift:
    """Convert an operator's request to move a replica or a leadership into a ``Shift``, which names the two nodes.

    Raises ``BadRequest`` for an unknown node, and ``MembershipRefused`` if the move is not possible now.
    """
    group = order.group
    placement = table.groups[order.group]
    name = order.leader or order.target
    target = _member(picture, name)
    source = placement.leader if order.leader else _member(picture, order.source)
    if placement.is_changing:
        why = f"The replicas of group {group} are changing already"
    elif (target if order.leader else source) not in placement.replicas:
        why = f"{order.leader or order.source} has no replica of group {group}"
    elif not order.leader and target in placement.replicas:
        why = f"{name} has a replica of group {group} already"
    elif target not in picture.able:
        why = f"{name} does not answer, leaves, or is short of disk"
    else:
        return Shift(group, source, target, BY_HAND)
    raise MembershipRefused(f"{why}. Nothing was changed; dkv shards shows where the replicas are.")


def _member(picture: ClusterReport, name: str) -> str:
    for node in picture.members:
        if node.partition(".")[0] == name:
            return node
    raise BadRequest(f"No voter is named {name[:64]!r}; GET /nodes lists them. Nothing was changed.")
