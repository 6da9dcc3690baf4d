"""The client of the workload ``incr``."""

from dkv_harness.systems.clients.dkv_client import DkvClient


class IncrClient(DkvClient):
    """A client that changes counters with dkv's ``incr`` command. Other clients use a read and a compare-and-set."""

    async def increment(self, key: str, by: int) -> int:
        """Add ``by`` to the counter at ``key``, and return the key's new revision."""
        await self._do(self._client.incr(key, by))
        return self._revision
