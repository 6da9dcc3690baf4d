"""``TxnRegisters`` is the client of the txn workload for systems with an adapter. ``dkv_txn`` explains the workload."""

from dkv_harness.interfaces import Client, Mismatch, Version
from dkv_harness.systems.adapter import Transaction, Transactor
from dkv_harness.systems.clients.adapted_client import plain
from dkv_harness.systems.clients.dkv_txn import parts_of, whole


class TxnRegisters:
    """An ``interfaces.Client`` that stores each register in three keys. Each operation is one transaction."""

    def __init__(self, client: Client) -> None:
        assert isinstance(client, Transactor), "this workload is planned only for a system with transactions"
        self.node: str | None = None
        self._client = client
        self._transactor = client

    async def read(self, key: str) -> Version:
        async def body(transaction: Transaction) -> Version:
            return whole([Version(plain(await transaction.read(part))) for part in parts_of(key)])

        found = await self._transactor.in_transaction(body, mutates=False)
        self.node = self._client.node
        return found

    async def write(self, key: str, value: str) -> Version:
        return await self._change(key, None, value)

    async def cas(self, key: str, expected: Version, value: str) -> Version:
        return await self._change(key, expected, value)

    async def delete(self, key: str) -> bool | None:
        raise AssertionError("an adapter's transactions do not delete, so no plan has that")

    async def close(self) -> None:
        await self._client.close()

    async def _change(self, key: str, expected: Version | None, value: str) -> Version:
        async def body(transaction: Transaction) -> bool:
            if expected is not None and await transaction.read(parts_of(key)[0]) != expected.value:
                # The transaction is still committed, because its read is valid only if the commit succeeds.
                return False
            for part in parts_of(key):
                await transaction.write(part, value)
            return True

        is_written = await self._transactor.in_transaction(body)
        self.node = self._client.node
        if not is_written:
            raise Mismatch(node=self.node)
        return Version(value)
