"""The interface through which the admin routes, such as ``/status``, query and control the node.

``dkv.node.status`` implements it. Its methods treat errors and deadlines like those of ``dkv.store.contract.Keys``.
"""

from typing import Any, Protocol

from dkv.backup.take import Backup
from dkv.directory import JoinAnswer, JoinRequest
from dkv.errors import LeaderHint
from dkv.placement.orders import MoveOrder, SettingsOrder
from dkv.sharding.history_rules import HistoryRules


class Operations(Protocol):
    """What the routes for operators need from the node."""

    def status(self) -> dict[str, Any]: ...
    def nodes(self) -> dict[str, Any]: ...
    def members_digest(self) -> str:
        """A short text that changes when a member's address or vote does, or the set of members."""
        ...

    def leader(self) -> LeaderHint | None: ...
    def hashkv(self) -> dict[str, Any]:
        """The state's ``index`` and ``digest``. At the same index, all nodes must have the same digest."""
        ...

    async def readiness(self, deadline: float) -> dict[str, str]:
        """Run the readiness checks, and return a map from each check's name to "ok" or to the reason why it failed."""
        ...

    def check_groups(self) -> str:
        """Check this node's access to the Raft groups, and return "ok" or the reason for a failure.

        The check fails if there are keys that other nodes can serve, but this node cannot.
        """
        ...

    async def transfer(self, target: str | None, deadline: float) -> LeaderHint: ...
    async def join(self, request: JoinRequest, deadline: float) -> JoinAnswer: ...
    async def leave(self, deadline: float) -> None:
        """Remove this node from the cluster."""
        ...

    async def remove(self, name: str, deadline: float) -> None: ...
    async def shards(self, *, figures: bool, deadline: float = ...) -> dict[str, Any]: ...

    async def place(self, order: SettingsOrder | MoveOrder, deadline: float) -> None:
        """Change the sharding settings, or carry out a move of slots or replicas that an operator has ordered."""
        ...

    def history_rules(self) -> HistoryRules: ...

    async def backup(self, deadline: float) -> Backup:
        """Begin a backup that includes everything acknowledged before this call.

        If a checkpoint has to be written for it, that may take until after ``deadline``.
        """
        ...

    async def find_history(self, index: int, deadline: float) -> LeaderHint | None:
        """Find another node that still has the changes after the log index ``index``, for a watch that begins there."""
        ...
