"""Scripts for access tokens, which need a cluster that asks for them."""

import asyncio
import re
from contextlib import aclosing, suppress

from dkv.client import Forbidden, Unauthorized, WatchEvent
from dkv.client.requests.protocol import Request
from dkv.client.watches.watch_aio import AsyncWatch
from dkv_harness.workloads.owners.model.promises import Promise
from dkv_harness.workloads.owners.scripts.locks import LONG_S, HttpLock
from dkv_harness.workloads.owners.scripts.script import Script
from dkv_harness.workloads.owners.wire import request, with_headers

SHARDED_CHANGE_S = 3.0
"""The maximum time that a change to an access token may need to take effect in a sharded cluster, according to the
manual.
"""
WAIT_S = 8.0
LISTEN_S = 0.5
SECRET = "written after the revocation"


class Bearer:
    """A script's access token, which may read the folder ``r/`` and write the folder ``w/``."""

    def __init__(self, script: Script) -> None:
        self.name = re.sub(r"\W+", "-", script.prefix).strip("-")
        self.readable = f"{script.prefix}r/"
        self.writable = f"{script.prefix}w/"
        self.token = ""
        self._script = script

    async def create(self) -> None:
        self.token = await self._script.cast.admin.create_token(self.name, read=[self.readable], write=[self.writable])

    def signed(self, asked: Request) -> Request:
        return with_headers(asked, {"Authorization": f"Bearer {self.token}"})

    async def expect_status(self, asked: Request, status: int, node: str = "") -> None:
        response = await self._script.send(self.signed(asked), node)
        what = f"for the token {self.name}, the status of {asked.method} {asked.path} {asked.body.decode()}"
        self._script.expect(Promise.RIGHTS, what.strip(), response.status, status)

    async def wait_changed(self, how: str) -> None:
        script = self._script
        script.session.note(script.clock(), f"the token {self.name}", how)
        if script.shared.is_sharded:
            script.rely_on_clocks()
            await asyncio.sleep(SHARDED_CHANGE_S)


async def rights(script: Script) -> None:
    """Check that a new access token works at every node at once, and only within its prefixes.

    Also check that an update replaces the token's rights.
    """
    bearer = Bearer(script)
    readable = f"{bearer.readable}key"
    writable = f"{bearer.writable}key"
    hidden = f"{script.prefix}w"
    for key in (readable, hidden):
        await script.set(key, "1")
    await bearer.create()
    for node in script.shared.caller.nodes():
        with script.trying():
            await bearer.expect_status(request("GET", f"/v1/kv/{readable}"), 200, node)
    forbidden = _forbidden(readable, writable, hidden)
    for asked in script.rng.sample(forbidden, len(forbidden)):
        await bearer.expect_status(asked, 403)
    await bearer.expect_status(request("GET", f"/v1/kv/{writable}"), 404)  # No part of a refused request was applied.

    increment = script.shared.caller.identified(request("POST", "/", {"cmd": "incr", "key": writable}))
    await bearer.expect_status(increment, 200)
    total = (await script.send(increment)).body.get("val")
    script.expect(Promise.IDS, "a counter to which two tokens have added under one id", total, "2")

    await script.cast.admin.update_token(bearer.name, read=[bearer.writable])
    await bearer.wait_changed("may now only read w/")
    await bearer.expect_status(request("GET", f"/v1/kv/{readable}"), 403)
    await bearer.expect_status(request("GET", f"/v1/kv/{writable}"), 200)
    listed = [(each.read, each.write) for each in await script.cast.admin.tokens() if each.name == bearer.name]
    script.expect(Promise.RIGHTS, "(read, write) of the updated token", listed, [((bearer.writable,), ())])
    await script.cast.admin.revoke_token(bearer.name)


def _forbidden(readable: str, writable: str, hidden: str) -> list[Request]:
    """Return requests that each exceed the access token's rights in one way.

    ``hidden`` is a key that the token may not access, and is also a prefix of the writable folder.
    """
    allowed = {"cmd": "set", "key": writable, "val": "1"}
    requests = [
        request("GET", f"/v1/kv/{hidden}"),
        request("GET", f"/v1/wait/{hidden}", timeout=0),
        request("GET", f"/v1/locks/{hidden}"),
        request("POST", "/", [{"cmd": "get", "key": key} for key in (readable, hidden)]),
        request("PUT", f"/v1/kv/{readable}", "2"),
        request("PATCH", f"/v1/kv/{readable}", ttl=1),
        request("DELETE", f"/v1/kv/{readable}"),
        request("POST", "/", {"cmd": "incr", "key": readable}),
        request("DELETE", "/v1/kv", prefix=hidden),
        request("DELETE", "/v1/kv", prefix=readable),
        request("POST", "/v1/txn", {"compare": [{"key": hidden, "exists": True}], "then": [allowed]}),
        request("PUT", f"/v1/locks/{readable}", id="ann", ttl=1),
        request("DELETE", f"/v1/locks/{readable}", id="ann"),
        request("POST", "/v1/locks", {"renew": [{"name": readable, "id": "ann", "ttl": 1, "token": 1}]}),
        request("POST", f"/v1/unlock/{writable}"),
        request("GET", "/v1/tokens"),
        request("GET", "/v1/backup"),
    ]
    requests += [request("GET", path, prefix=hidden) for path in ("/v1/kv", "/v1/count", "/v1/locks")]
    for command in ({"cmd": "get", "key": hidden}, {"cmd": "delete", "key": readable}):
        requests.append(request("POST", "/", [allowed, command]))
        requests.append(request("POST", "/v1/txn", {"then": [allowed, command]}))
        requests.append(request("POST", "/v1/txn", {"then": [allowed], "else": [command]}))
    return requests


async def foreign_cursors(script: Script) -> None:
    """Check that an access token cannot see keys outside its prefixes through a watch or another client's
    scan cursor.
    """
    bearer = Bearer(script)
    await bearer.create()
    for name in "ab":
        await script.set(script.prefix + name, "hidden")
    page = (await script.ask("GET", "/v1/kv", prefix=script.prefix, limit=1)).body
    await bearer.expect_status(request("GET", "/v1/kv", token=page.get("next")), 403)
    await script.set(f"{script.prefix}c", "hidden")
    async with script.cast.bearer_of(bearer.token) as client:
        told = await _first_event(client.watch(script.prefix, token=page.get("token")))
    script.expect(Promise.RIGHTS, "the first event of a forbidden watch", told, None)
    await script.cast.admin.revoke_token(bearer.name)


async def revocation(script: Script) -> None:
    """Check that a revoked access token sees nothing written afterwards, even through a request that was
    already open.
    """
    promise = Promise.TOKEN_REVOCATION
    bearer = Bearer(script)
    await bearer.create()
    key = f"{bearer.readable}key"
    lock = HttpLock(script, "w/lock")
    script.rely_on_time(script.clock() + LONG_S)
    await lock.take("ann")
    for node in script.shared.caller.nodes():  # A node may remember a token that it has accepted.
        await script.session.send(bearer.signed(request("GET", f"/v1/kv/{key}", level="none")), node)
    key_wait = bearer.signed(request("GET", f"/v1/wait/{key}", timeout=WAIT_S))
    lock_wait = bearer.signed(request("PUT", lock.path, id="bob", ttl=1, wait=WAIT_S))
    async with (
        script.beside(key_wait, "", WAIT_S) as awaited_key,
        script.beside(lock_wait, "", WAIT_S) as awaited_lock,
        script.cast.bearer_of(bearer.token) as client,
        client.watch(bearer.readable, timeout=WAIT_S) as events,
    ):
        await asyncio.sleep(LISTEN_S)
        is_queued = (await script.ask("GET", lock.path)).body.get("waiting")
        await script.cast.admin.revoke_token(bearer.name)
        await bearer.wait_changed("is revoked")
        await script.set(key, SECRET)
        for node in script.shared.caller.nodes():
            level = script.rng.choice(("none", "linearizable"))
            for read in (request("GET", f"/v1/kv/{key}", level=level), request("GET", "/v1/kv", prefix=key)):
                response = await script.session.send(bearer.signed(read), node)
                script.expect_that(
                    promise, SECRET not in str(response.body), f"{node} has shown {key!r} to a revoked token"
                )
        await lock.release("ann")
        script.expect(promise, "the next event of a revoked token's open watch", await _first_event(events), None)
        script.expect_that(promise, (await awaited_key).code, f"an open wait has shown {key!r} to a revoked token")
        if is_queued:
            script.expect_that(promise, (await awaited_lock).code, f"a revoked token got the lock {lock.name!r}")


async def _first_event(events: AsyncWatch) -> WatchEvent | None:
    """Return a watch's first event, or None if it is refused or stays silent. Any other error proves nothing."""
    with suppress(Unauthorized, Forbidden, TimeoutError):
        async with aclosing(events), asyncio.timeout(LISTEN_S):
            return await anext(events, None)
    return None
