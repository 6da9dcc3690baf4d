"""The protocol by which the routes for operators ask the node about itself and its cluster.

``dkv.node.status`` implements it. Errors and deadlines are as for ``dkv.store.contract.Keys``.
"""

from __future__ import annotations

from typing import Any, Protocol

from dkv.backup.take import Backup
from dkv.directory import JoinAnswer, JoinRequest
from dkv.errors import LeaderHint
from dkv.placement.orders import MoveOrder, SettingsOrder


class Operations(Protocol):
    """The node and its cluster, for people and their tools."""

    def status(self) -> dict[str, Any]: ...
    def nodes(self) -> dict[str, Any]: ...
    def leader(self) -> LeaderHint | None: ...
    def hashkv(self) -> dict[str, Any]:
        """At least ``index`` and ``digest``: equal index must mean equal digest on all nodes."""
        ...

    async def readiness(self, deadline: float) -> dict[str, str]:
        """Name of a check → "ok", or the reason why not."""
        ...

    async def transfer(self, target: str | None, deadline: float) -> LeaderHint: ...
    async def join(self, request: JoinRequest, deadline: float) -> JoinAnswer: ...
    async def leave(self, deadline: float) -> None:
        """This node leaves the cluster."""
        ...

    async def remove(self, name: str, deadline: float) -> None: ...
    async def shards(self, *, figures: bool) -> dict[str, Any]: ...

    async def place(self, order: SettingsOrder | MoveOrder, deadline: float) -> None:
        """Change the number of groups or replicas, or move something by hand."""
        ...

    async def backup(self, deadline: float) -> Backup:
        """The whole state of the cluster, as of now or later. Writing it down may take beyond ``deadline``."""
        ...

    async def find_history(self, index: int, deadline: float) -> LeaderHint | None:
        """Another node that still knows what came behind the entry at ``index``."""
        ...
