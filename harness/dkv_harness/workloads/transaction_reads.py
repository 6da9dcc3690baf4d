"""Reads at single nodes of dkv that are sent as transactions, since a node serves those by a path of their own.

The planned clients read in transactions too. But a deposed leader shows its old values only to a client that keeps
asking it, and those clients move on to the new leader.
"""

from dataclasses import replace

from dkv_harness.interfaces import Client, Version
from dkv_harness.systems.clients.dkv_client import DkvClient
from dkv_harness.systems.supervised.dkv import DkvSystem
from dkv_harness.workloads.node_reads import NodeReads


class _Reader(DkvClient):
    async def read(self, key: str) -> Version:
        return await self._read_in_transaction(key)


def in_transactions(reads: NodeReads, system: DkvSystem, timeout_s: float) -> NodeReads:
    """Return a copy of ``reads`` that sends each read as a transaction that only reads."""

    def client_at(node: str) -> Client:
        return _Reader([system.roster.node(node).rest], timeout_s, lambda _: node, system.user)

    return replace(reads, client_at=client_at)
