"""Scripts for locks over HTTP: the queue, renewals and expiry, and revocation."""

import asyncio
from contextlib import suppress
from typing import Any

from dkv.client import CasMismatch
from dkv_harness.workloads.owners.model.promises import Promise
from dkv_harness.workloads.owners.scripts.script import Inconclusive, Script
from dkv_harness.workloads.owners.wire import Json, Response

LONG_S = 12.0
SHORT_S = 0.6
"""LONG_S is the TTL of a lock that should outlast its test script. SHORT_S is that of a lock that should
expire in it.
"""
PLACE_S = 5.0
"""How long, according to the manual, a waiter keeps its place in a lock's queue if it does not ask again."""
WAIT_S = 0.02


class HttpLock:
    """A lock that a test script uses through raw HTTP requests. Each holder's name serves as both its id and
    its label.
    """

    def __init__(self, script: Script, name: str = "lock") -> None:
        self.name = script.prefix + name
        self.path = f"/v1/locks/{self.name}"
        self._script = script

    async def ask(self, who: str, ttl_s: float = LONG_S, **query: Any) -> Response:
        return await self._script.ask("PUT", self.path, id=who, label=who, ttl=ttl_s, **query)

    async def take(self, who: str, ttl_s: float = LONG_S) -> int:
        """Take the lock, which is free or has passed to ``who``. Return the fencing token."""
        response = await self.ask(who, ttl_s)
        self._script.expect(Promise.LOCK_HOLDER, f"the error of {who} for the free {self.name!r}", response.code, "")
        self._script.expect_new_token(response.body["token"])
        return int(response.body["token"])

    async def renew(self, who: str, token: int, ttl_s: float = LONG_S) -> bool:
        """Renew the lock, and return whether that succeeded.

        The form of the request is chosen at random. It contains either just this renewal, or first the renewal of a
        lock that nobody holds and then this one.
        """
        script = self._script
        renewal: Json = {"id": who, "token": token, "ttl": ttl_s}
        if script.rng.random() < 0.5:
            return not (await script.ask("PUT", self.path, **renewal)).code
        renewals = [{"name": name, **renewal} for name in (f"{self.name}-free", self.name)]
        response = await script.ask("POST", "/v1/locks", {"renew": renewals})
        script.expect(Promise.REQUESTS, "the error of two renewals", response.code, "")
        free, own = response.body["renewed"]
        script.expect(Promise.LOCK_RENEWAL, "the renewal of a free lock", free, None)
        return own is not None

    async def release(self, who: str) -> bool:
        return bool((await self._script.ask("DELETE", self.path, id=who)).body.get("found"))

    async def holder(self, level: str = "strong") -> Json:
        """Return the holder, which is empty if the lock is free."""
        return (await self._script.ask("GET", self.path, level=level)).body.get("holder") or {}

    async def expect_holder(self, promise: Promise, who: str | None) -> None:
        holder = await self.holder("linearizable")
        self._script.expect(promise, f"the holder of {self.name!r}", holder.get("label"), who)


async def queue(script: Script) -> None:
    """Check that waiters keep their places in a lock's queue when they ask again, and get the lock in that order."""
    lock = HttpLock(script)
    script.rely_on_time(script.clock() + PLACE_S)
    holder = "first"
    token = await lock.take(holder)
    waiters = script.rng.sample(["ann", "bob", "cy", "dee"], 4)
    asking = waiters
    for _ in range(script.rng.randint(1, 3)):
        began_s = script.clock()
        for who in asking:
            place = (await lock.ask(who, wait=WAIT_S)).body.get("place")
            script.expect(Promise.LOCK_QUEUE, f"the place of {who}", place, waiters.index(who) + 1)
        script.expect_that(Promise.LOCK_RENEWAL, await lock.renew(holder, token), "the holder could not renew")
        script.rely_on_time(began_s + PLACE_S)
        asking = script.rng.sample(waiters, len(waiters))
        await script.session.pause(6)
    leaver = waiters.pop(script.rng.randrange(len(waiters)))
    for who in (leaver, "stranger"):
        script.expect_that(Promise.LOCK_HOLDER, not await lock.renew(who, token), f"{who} renewed another's lock")
        script.expect_that(Promise.LOCK_HOLDER, not await lock.release(who), f"{who} released another's lock")
    for who in waiters:
        script.expect_that(Promise.LOCK_HOLDER, await lock.release(holder), f"{holder} had lost the lock")
        await lock.expect_holder(Promise.LOCK_QUEUE, who)
        script.expect_that(Promise.FENCING, not await lock.renew(who, token), f"{who} renewed by an earlier token")
        holder = who
        token = await lock.take(who)
    await lock.release(holder)
    await lock.expect_holder(Promise.LOCK_QUEUE, None)


async def renewal(script: Script) -> None:
    """Check that a renewal can lengthen or shorten a lock's TTL, and that an expired lock cannot be renewed."""
    lock = HttpLock(script)
    began_s = script.clock()
    script.rely_on_time(began_s + SHORT_S)
    token = await lock.take("ann", SHORT_S)
    script.expect_that(Promise.LOCK_RENEWAL, await lock.renew("ann", token), "the holder could not renew")
    script.rely_on_time(began_s + LONG_S)
    await asyncio.sleep(1.5 * SHORT_S)
    await lock.expect_holder(Promise.LOCK_RENEWAL, "ann")
    shortened_s = script.clock()
    await lock.renew("ann", token, SHORT_S)
    await script.wait_expired(f"the lock {lock.name!r}", SHORT_S, lock.holder)
    script.expect_lasted(f"the lock {lock.name!r}", shortened_s, SHORT_S)
    script.expect_that(Promise.EXPIRY, not await lock.renew("ann", token), "an expired lock was renewed")
    await lock.take(script.rng.choice(("ann", "bob")))
    await lock.release("ann")
    await lock.release("bob")


async def succession(script: Script) -> None:
    """Check that an expired lock passes to its waiter, and that the waiter's TTL counts from that grant."""
    lock = HttpLock(script)
    began_s = script.clock()
    script.rely_on_time(began_s + SHORT_S)
    await lock.take("ann", SHORT_S)
    script.rely_on_time()
    granted = await lock.ask("bob", SHORT_S, wait=2 * SHORT_S)
    if granted.code:
        raise Inconclusive
    script.expect_lasted("the first grant", began_s, SHORT_S)
    script.expect_new_token(granted.body["token"])
    await script.wait_expired("the waiter's grant", SHORT_S, lock.holder)
    script.expect_lasted("the first grant and the waiter's", began_s, 2 * SHORT_S)


async def revocation(script: Script) -> None:
    """Check that a revoked lock cannot be renewed.

    It must pass to the next waiter only when its holder releases it, or when it is revoked with ``now``.
    """
    promise = Promise.LOCK_REVOCATION
    admin = script.cast.admin
    lock = HttpLock(script)
    script.rely_on_time(script.clock() + PLACE_S)
    token = await lock.take("ann")
    await lock.ask("bob", wait=WAIT_S)
    with suppress(CasMismatch):
        await admin.unlock(lock.name, token=token + 1)
    script.expect_that(promise, await lock.renew("ann", token), "the revocation of another token hit the holder")
    revoked = await admin.unlock(lock.name, token=script.rng.choice((None, token)))
    script.expect(promise, "the revoked token", revoked.token, token)
    await script.session.pause(6)
    await lock.ask("ann")
    script.expect_that(promise, not await lock.renew("ann", token), "the holder renewed after the revocation")
    holder = await lock.holder()
    script.expect(promise, "(token, revoked)", (holder.get("token"), holder.get("revoked")), (token, True))
    if script.rng.random() < 0.5:
        await admin.unlock(lock.name, token=token, now=True)
    else:
        await lock.release("ann")
    await lock.expect_holder(Promise.LOCK_QUEUE, "bob")
    await lock.take("bob")
    await lock.release("bob")


async def listing(script: Script) -> None:
    """Check that the list of locks contains the locks that are held, in order."""
    script.rely_on_time(script.clock() + LONG_S)
    locks = [HttpLock(script, name) for name in "abcde"]
    for lock in script.rng.sample(locks, len(locks)):
        await lock.take("ann")
    await locks.pop(2).release("ann")
    page = await script.ask("GET", "/v1/locks", prefix=script.prefix, after=locks[0].name, limit=2, level="strong")
    names = [each["name"] for each in page.body.get("locks", ())]
    script.expect(Promise.LOCK_HOLDER, "a page of locks", names, [locks[1].name, locks[2].name])
    for lock in locks:
        await lock.release("ann")
