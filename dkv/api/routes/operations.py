"""The interface through which the operators' routes ask the node about itself and its cluster.

``dkv.node.status`` implements it. Errors and deadlines are as for ``dkv.store.contract.Keys``.
"""

from __future__ import annotations

from typing import Any, Protocol

from dkv.backup.take import Backup
from dkv.directory import JoinAnswer, JoinRequest
from dkv.errors import LeaderHint
from dkv.placement.orders import MoveOrder, SettingsOrder


class Operations(Protocol):
    """What the routes for operators need from the node."""

    def status(self) -> dict[str, Any]: ...
    def nodes(self) -> dict[str, Any]: ...
    def leader(self) -> LeaderHint | None: ...
    def hashkv(self) -> dict[str, Any]:
        """The state's ``index`` and ``digest``. At the same index, all nodes must have the same digest."""
        ...

    async def readiness(self, deadline: float) -> dict[str, str]:
        """Run the readiness checks, and return a map from each check's name to "ok" or to the reason why it failed."""
        ...

    def check_groups(self) -> str:
        """Return "ok", or why this node cannot serve keys that other nodes can serve."""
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

    async def backup(self, deadline: float) -> Backup:
        """Begin a backup that includes everything acknowledged before this call.

        If a checkpoint has to be written for it, that may take until after ``deadline``.
        """
        ...

    async def find_history(self, index: int, deadline: float) -> LeaderHint | None:
        """Find another node whose history has the changes after the entry at ``index``."""
        ...
