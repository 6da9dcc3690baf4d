"""Variants of the clients of dkv's workloads that send their operations as "rough callers".

A rough caller uses raw HTTP on every route that offers the operation, and deliberately stalls or breaks connections.
"""

import asyncio
import json
import random
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any
from urllib.parse import quote, urlencode

from dkv.client import Answer, Incr, TxnFailed, TxnResult
from dkv.client.locking import locks
from dkv.client.requests.protocol import Request
from dkv.client.requests.txn import Txn
from dkv_harness.checker.leases import Lease
from dkv_harness.cluster.access.exchange import Credentials
from dkv_harness.interfaces import Mismatch, NotApplied, Unknown, Version
from dkv_harness.systems.clients.dkv_client import DkvClient
from dkv_harness.systems.clients.dkv_incr import IncrClient
from dkv_harness.systems.clients.dkv_lock import TTL_S, LockClient
from dkv_harness.systems.clients.dkv_txn import ABSENT, PAGE_KEYS, TxnClient
from dkv_harness.systems.clients.rough_caller import Result, RoughCaller
from dkv_harness.systems.clients.rough_http import MOMENT_S

GRANT_TIMEOUT_S = 5.0
"""How long a client waits for the reply to a lock request.

It is longer than any injected pause of a node. So the client still receives the late reply of a leader that was paused
and has been replaced.
"""
OUTLASTING_SHARE = 0.01
"""The fraction of lock holders that deliberately pause until their lock has expired.

Each such holder blocks all other clients until then.
"""
RENEWING_SHARE = 0.3
ASKING_AGAIN_SHARE = 0.2
PATIENCE_S = 0.5
"""In ``keep_asking``, a lock holder waits for a random time up to this long for each reply, and then closes the
connection.

An election takes longer. So requests are abandoned at every stage of an election.
"""


class RoughClient(DkvClient):
    """An ``interfaces.Client`` for registers that sends raw HTTP, and deliberately stalls or breaks some connections.

    Seed ``rng`` before the first operation.
    """

    def __init__(
        self, addresses: Sequence[str], timeout_s: float, name_of: Callable[[str], str], credentials: Credentials
    ) -> None:
        super().__init__(addresses, timeout_s, name_of, credentials)
        self.rng = random.Random()
        self._timeout_s = timeout_s
        self._caller = RoughCaller(self.rng, addresses, name_of, credentials)

    @property
    def repeated_writes(self) -> int:
        return self._caller.repeated_writes

    async def read(self, key: str) -> Version:
        result = await self._ask(Request("GET", f"/v1/kv/{key}?level={self.rng.choice(('linearizable', 'strong'))}"))
        return ABSENT if result.code else Version(result.body["val"], result.body["revision"])

    async def write(self, key: str, value: str) -> Version:
        result = await self._ask(
            Request("PUT", f"/v1/kv/{key}?raw", value.encode()),
            _post("/", {"cmd": "set", "key": key, "val": value}),
        )
        return Version(value, result.body["revision"])

    async def cas(self, key: str, expected: Version, value: str) -> Version:
        condition = {"If-Match": f'"{expected.token}"'} if expected.token else {"If-None-Match": "*"}
        result = await self._ask(
            Request("PUT", f"/v1/kv/{key}?raw", value.encode(), condition),
            Request("PUT", f"/v1/kv/{key}?cas={expected.token}", json.dumps(value).encode()),
            _post("/", {"cmd": "set", "key": key, "val": value, "cas": expected.token}),
        )
        if result.code:
            raise Mismatch(result.code, self.node)
        return Version(value, result.body["revision"])

    async def delete(self, key: str) -> bool | None:
        result = await self._ask(Request("DELETE", f"/v1/kv/{key}"), _post("/", {"cmd": "delete", "key": key}))
        return bool(result.body["found"])

    async def close(self) -> None:
        await self._caller.close()
        await super().close()

    async def _ask(self, *alternatives: Request) -> Result:
        result = await self._caller.ask(self.rng.choice(alternatives), self._timeout_s)
        self.node = result.node
        return result


class RoughIncrClient(RoughClient, IncrClient):
    """An ``IncrClient`` that sends raw HTTP, and deliberately stalls or breaks some connections (see
    ``RoughCaller``).
    """

    async def increment(self, key: str, by: int) -> int:
        body = (await self._ask(_post("/", Incr(key, by)), _post("/", [Incr(key, by)]))).body
        return int((body[0] if isinstance(body, list) else body)["revision"])


class RoughTxnClient(TxnClient, RoughClient):
    """A ``TxnClient`` that sends raw HTTP, and deliberately stalls or breaks some connections (see ``RoughCaller``)."""

    async def page(self, prefix: str, after: str = "", limit: int = PAGE_KEYS) -> list[tuple[str, Version]]:
        query = urlencode({"prefix": prefix, "after": after, "limit": limit})
        body = (await self._ask(Request("GET", f"/v1/kv?{query}"))).body
        return [(item["key"], Version(item["val"], item["revision"])) for item in body["items"]]

    async def delete_prefix(self, prefix: str) -> int:
        return int((await self._ask(Request("DELETE", f"/v1/kv?prefix={prefix}"))).body["deleted"])

    async def _batch(self, commands: Sequence[dict[str, Any]]) -> Sequence[Answer]:
        result = await self._ask(_post("/", commands))
        return [*map(_answer, result.body["replies"] if result.code else result.body)]

    def _txn(self) -> Txn[Any]:
        return Txn(self._commit)

    async def _commit(self, txn: Txn[Any]) -> TxnResult:
        otherwise = {} if txn.on_failure is None else {"else": txn.on_failure}
        result = await self._ask(_post("/v1/txn", {"compare": txn.compares, "then": txn.on_success, **otherwise}))
        if result.code:
            raise TxnFailed(result.body["error"])
        return TxnResult(result.body["succeeded"], [*map(_answer, result.body["replies"])])


class RoughLockClient(LockClient, RoughClient):
    """A ``LockClient`` that sends raw HTTP, and deliberately stalls or breaks some connections (see ``RoughCaller``).

    If it has closed a connection while waiting for a lock, it requests the lock again with the same holder id.
    """

    async def keep_renewing(self, name: str, duration_s: float) -> None:
        """Request the lock ``name`` from the leader in a tight loop for ``duration_s``, and then let the lock
        expire.
        """
        holder = locks.random_id()
        request = Request("PUT", f"/v1/locks/{name}?id={holder}&ttl={TTL_S}")
        with suppress(OSError):  # This includes the timeout.
            async with asyncio.timeout(GRANT_TIMEOUT_S):
                await self._caller.repeat(request, duration_s, lambda result: self._record(name, holder, result))

    async def keep_asking(self, name: str, duration_s: float) -> None:
        """Take a lock with a TTL of ``duration_s``, and keep requesting it again as the same holder, at
        random nodes.
        """
        holder = locks.random_id()
        end_s = locks.now() + duration_s
        await self._ask_as_waiter(name, holder, duration_s, GRANT_TIMEOUT_S)
        while locks.now() < end_s:
            await asyncio.sleep(self.rng.uniform(0, PATIENCE_S))
            await self._ask_as_waiter(name, holder, duration_s, self.rng.uniform(0, PATIENCE_S))

    async def _ask_as_waiter(self, name: str, holder: str, ttl_s: float, patience_s: float) -> None:
        """Request a lock with the ``wait`` parameter, and close the connection after ``patience_s``.

        This tests that a client which already holds the lock does not lose it by abandoning such a request.
        """
        request = Request("PUT", f"/v1/locks/{quote(name)}?id={holder}&ttl={ttl_s:.3f}&wait={GRANT_TIMEOUT_S}")
        if result := await self._caller.ask_once(request, patience_s):
            self._record(name, holder, result)

    @asynccontextmanager
    async def _holding(self, name: str) -> AsyncIterator[Callable[[], None]]:
        holder = locks.random_id()
        path = f"/v1/locks/{quote(name)}?id={holder}"

        def check() -> None:
            if locks.now() >= lease.until_s:
                raise NotApplied("LOCK_LOST", self.node)

        try:
            lease = await self._lease(name, holder, f"{path}&wait={self._timeout_s}")
            if self.rng.random() < RENEWING_SHARE:
                lease = await self._lease(name, holder, f"{path}&token={lease.token}")
            if self.rng.random() < ASKING_AGAIN_SHARE:
                await self._ask_as_waiter(name, holder, TTL_S, self.rng.uniform(0, MOMENT_S))
            await asyncio.sleep(1.2 * TTL_S if self.rng.random() < OUTLASTING_SHARE else self.rng.uniform(0, MOMENT_S))
            yield check
        finally:
            self._registers.leases.release(name, holder)
            with suppress(NotApplied, Unknown):  # Then the lock expires.
                await self._caller.ask(Request("DELETE", path), self._timeout_s, needs_id=True)

    async def _lease(self, name: str, holder: str, path: str) -> Lease:
        """Take or renew the lock, and record the lease period that was granted.

        Any failure raises ``NotApplied``, because no register has been changed yet.
        """
        request = Request("PUT", f"{path}&ttl={TTL_S}")
        try:
            result = await self._caller.ask(request, GRANT_TIMEOUT_S, needs_id=True, waits="&wait=" in path)
        except Unknown as error:
            raise NotApplied(error.code, error.node) from error
        self.node = result.node
        if result.code:
            raise NotApplied(result.code, self.node)
        return self._record(name, holder, result)

    def _record(self, name: str, holder: str, result: Result) -> Lease:
        grant = result.body
        until_s = result.sent_s + grant["ttl"] + grant["waited"]
        lease = Lease(name, holder, grant["token"], result.sent_s, locks.now(), until_s, result.node)
        self._registers.leases.grant(lease)
        return lease


def _post(path: str, body: Any) -> Request:
    return Request("POST", path, json.dumps(body).encode())


def _answer(reply: Mapping[str, Any]) -> Answer:
    if reply.get("code") == "ANSWER_LOST":
        return Answer(val=None, revision=reply["revision"], is_lost=True)
    if "code" in reply:
        raise Unknown(reply["code"])
    return Answer(val=reply["val"], revision=reply["revision"], found=reply["found"], is_lost=reply.get("lost", False))
