"""The client of the workload ``incr``."""

from __future__ import annotations

from dkv_harness.systems.clients.dkv_client import DkvClient


class IncrClient(DkvClient):
    """A client that changes counters by dkv's ``incr``, where others use a read and a cas."""

    async def increment(self, key: str, by: int) -> int:
        """Return the key's new revision."""
        await self._do(self._client.incr(key, by))
        return self._revision
