"""``Faults`` describes all faults that are active in an episode, and derives each link's and disk's settings.
No I/O.
"""

import itertools
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

from dkv_harness.faults.kinds.disks import HUNG
from dkv_harness.faults.links import overlaid
from dkv_harness.faults.plan.steps import NodeFault
from dkv_harness.interfaces import Link, Shape

DROPPED = Shape(loss=1.0)
HELD = Shape(delay_s=60.0)
"""The link setting that holds messages back, by giving them the longest delay that a node's fault injection accepts.

The held messages are delivered when the setting is removed.
"""

_NOT_SENDING = (NodeFault.ISOLATED, NodeFault.LATE, NodeFault.MUTE)
_NOT_RECEIVING = (NodeFault.ISOLATED, NodeFault.LATE, NodeFault.DEAF)
_DISKS: Mapping[NodeFault | None, Mapping[str, Any]] = {
    NodeFault.HUNG_DISK: HUNG,
    NodeFault.FULL_DISK: {"full": True},
    NodeFault.FAILING_DISK: {"io_error": True},
}


@dataclass(frozen=True)
class Faults:
    """All faults that are active in an episode: the faulty ``nodes``, and extra settings for links and disks.

    The extra settings serve to interrupt a Raft activity, such as an election. If ``is_frozen`` is true, all links are
    cut, so that the nodes stay in the state in which the activity was interrupted.
    """

    nodes: Mapping[str, NodeFault] = field(default_factory=dict)
    shapes: Mapping[Link, Shape] = field(default_factory=dict)
    disks: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    is_frozen: bool = False

    def having(self, *faults: NodeFault) -> set[str]:
        return {node for node, fault in self.nodes.items() if fault in faults}

    def disk(self, node: str) -> dict[str, Any]:
        return {**self.disks.get(node, {}), **_DISKS.get(self.nodes.get(node), {})}

    def links(self, names: Collection[str], *, can_drop: bool) -> tuple[set[Link], dict[Link, Shape]]:
        """Return the links to cut, and the settings (``Shape``) of the links that drop or delay messages.

        ``can_drop`` is true if the nodes can drop individual messages. A broken link is then not cut, but stays
        connected and drops all messages. Such a link works again as soon as it is healed, whereas a cut link has to
        wait for TCP's next retransmission.
        """
        links = [*itertools.permutations(names, 2)]
        cut_off = self.having(NodeFault.CUT)
        cuts = {link for link in links if not cut_off.isdisjoint(link)}
        broken = [link for link in links if self._is_broken(*link)]
        if not can_drop:
            return cuts.union(broken), {}
        return cuts, overlaid(self.shapes, dict.fromkeys(broken, DROPPED))

    def broken_links(self, names: Collection[str]) -> set[Link]:
        """Return the links that carry nothing, whether they are cut or drop all messages."""
        return self.links(names, can_drop=False)[0]

    def _is_broken(self, sender: str, receiver: str) -> bool:
        return self.is_frozen or self.nodes.get(sender) in _NOT_SENDING or self.nodes.get(receiver) in _NOT_RECEIVING
