"""The routes ``/v1/shards``, which show and change how hash slots and replicas are spread over the cluster.

They also set the numbers of Raft groups and replicas.
"""

from typing import Final

import msgspec

from dkv.api.admission.limits import Limits
from dkv.api.envelope import Envelope
from dkv.api.exchange import Exchange
from dkv.api.response import Response
from dkv.api.routes.admin import decoded
from dkv.api.routes.operations import Operations
from dkv.api.routing import Need, Resource
from dkv.placement.orders import MoveOrder, SettingsOrder
from dkv.runtime.clock import NEVER

PATH: Final = "/v1/shards"
PARAMETERS: Final = frozenset({"figures"})

_settings: Final = msgspec.json.Decoder(SettingsOrder)
_move: Final = msgspec.json.Decoder(MoveOrder)


class ShardRoutes:
    """The handlers of ``/v1/shards``, which call the node's ``Operations``."""

    def __init__(self, operations: Operations, envelope: Envelope, limits: Limits) -> None:
        self._operations = operations
        self._envelope = envelope
        self._timeout_s = limits.admin_timeout_s

    def resources(self) -> list[Resource]:
        return [
            Resource(
                PATH,
                {"GET": self._get, "PATCH": self._configure},
                always=True,
                need=Need.ADMIN_TO_CHANGE,
                is_for_leader=True,
            ),
            Resource(f"{PATH}/moves", {"POST": self._move}, is_for_leader=True),
        ]

    async def _get(self, exchange: Exchange) -> Response:
        exchange.parse_parameters(PARAMETERS)
        figures = exchange.flag("figures")
        deadline = exchange.deadline(self._timeout_s) if figures else NEVER
        return self._envelope.json(exchange, await self._operations.shards(figures=figures, deadline=deadline))

    async def _configure(self, exchange: Exchange) -> Response:
        example = '{"groups": 6, "replicas": 3, "balance": true}'
        return await self._place(exchange, decoded(_settings, await exchange.body(), example))

    async def _move(self, exchange: Exchange) -> Response:
        example = '{"slots": [7], "group": 2}, {"group": 2, "from": "n1", "to": "n4"} or {"group": 2, "leader": "n3"}'
        return await self._place(exchange, decoded(_move, await exchange.body(), example))

    async def _place(self, exchange: Exchange, order: SettingsOrder | MoveOrder) -> Response:
        exchange.parse_parameters(frozenset())
        deadline = exchange.deadline(self._timeout_s)
        exchange.attempt.is_submitted = True
        await self._operations.place(order, deadline)
        return self._envelope.json(exchange, await self._operations.shards(figures=False))
