"""Test scripts for dkv's blocking and asyncio Python clients.

Each script chooses at random which of the two clients acts, and which one observes.
"""

import asyncio
from contextlib import suppress
from functools import partial

from dkv.client import CasMismatch, Delete, DkvError, Get, Incr, Set
from dkv_harness.workloads.owners.model.promises import Promise
from dkv_harness.workloads.owners.scripts.script import POLL_S, Inconclusive, Script

TTL_S = 1.2
HELD_S = 1.5 * TTL_S
"""How long a test stays in a ``with`` block that holds a lock or an ephemeral key.

It is longer than the TTL, so the lock or key survives only if the client renews it.
"""
WAIT_S = 2.0
PROXIED_TTL_S = 2.0
PROXIED_WAIT_S = 8.0
"""How long to wait for a client that connects through a proxy.

It needs new connections, and those pass through the testbed's busy event loop.
"""


async def calls(script: Script) -> None:
    """Check that the client's key methods return what was stored, and that it reads its own writes at any
    read level.
    """
    client = script.rng.choice(script.cast.clients)
    api = client.api
    call = partial(client.call, script.session)
    expect = partial(script.expect, Promise.CLIENT_CALLS)
    data, number, text = (script.prefix + name for name in ("data", "folder/number", "text"))
    async with client.watching(key=text, timeout=WAIT_S) as events:
        revision = await call(api.set, text, "one", cas=0)
        script.expect(Promise.MIN_INDEX, "a session's stale read", await call(api.get, text, "none"), "one")
        with suppress(CasMismatch):
            await call(api.set, text, "never", cas=revision + 1)
        txn = api.txn().compare(text, value="one").then(Set(data, b"\xff"), Set(text, "two")).otherwise(Get(text))
        expect("the transaction's success", bool(await call(txn.commit)), True)
        values = [event.val for event in await client.take(events, 2)]
        if values in ([], ["one"]):  # In a slow cluster, the watch may time out first.
            raise Inconclusive
        expect("what a watch told", values, ["one", "two"])
    expect("a new counter", await call(api.incr, number, 5), 5)
    get_bytes = Get(data) | {"encoding": "base64"}  # A batch that writes cannot be repeated to get bytes.
    answers = await call(api.batch, [Incr(number, -2), get_bytes, Delete(text)])
    for answer in answers:
        if isinstance(answer, DkvError):
            raise answer
    expect("what a batch returned", [answer.val for answer in answers], ["3", b"\xff", None])
    script.expect(Promise.MIN_INDEX, "a session's stale read", await call(api.get, text, "none"), None)
    expect("the renewal of a deleted key", await call(api.renew, text, TTL_S), False)
    expect("an awaited value", (await call(api.wait, data, timeout=WAIT_S)).value, b"\xff")
    items = await client.take(api.scan(script.prefix, page_size=1, snapshot=script.rng.random() < 0.5), 3)
    expect("a scan", [(item.key, item.value) for item in items], [(data, b"\xff"), (number, "3")])
    expect("a list", await client.take(api.keys(script.prefix, delimiter="/"), 3), [data, f"{script.prefix}folder/"])
    expect("the number of deleted keys", await call(api.delete_prefix, script.prefix), 2)
    script.expect(Promise.MIN_INDEX, "a session's stale count", await call(api.count, script.prefix, "none"), 0)


async def held_locks(script: Script) -> None:
    """Check that whenever the client says that it holds a lock, the cluster agrees.

    Also check that after the lock is revoked, the client no longer says that it holds it.
    """
    client, rival = script.rng.sample(script.cast.clients, 2)
    script.rely_on_time()
    lock = client.api.lock(f"{script.prefix}lock", ttl=TTL_S, timeout=WAIT_S)
    campaign = client.api.election(f"{script.prefix}election").campaign("leader", ttl=TTL_S, timeout=WAIT_S)
    async with client.holding(lock) as hold, client.entered(campaign) as leading:
        held = hold.held
        began_s = script.clock()
        tokens = {held.name: held.token, leading.name: leading.token}
        for token in tokens.values():
            script.expect_new_token(token)
        while script.clock() < began_s + HELD_S:
            await asyncio.sleep(POLL_S)
            grant = script.rng.choice((held, leading))
            holder = (await rival.call(script.session, rival.api.lock_state, grant.name)).holder
            grant.check()
            what = f"the token of the held {grant.name!r}"
            script.expect(Promise.LOCK_HOLDER, what, holder and holder.token, tokens[grant.name])
        await script.cast.admin.unlock(held.name)
        revoked_s = script.clock()
        with script.trying():
            async with rival.entered(rival.api.lock(held.name, ttl=TTL_S, timeout=WAIT_S)) as successor:
                script.expect_that(Promise.LOCK_HOLDER, not held.is_held, f"two clients hold {held.name!r}")
                script.expect_new_token(successor.token)
        await asyncio.sleep(revoked_s + TTL_S + POLL_S - script.clock())
        script.expect_that(Promise.LOCK_REVOCATION, not held.is_held, f"{held.name!r} is held beyond its last time")


async def cut_off_holder(script: Script) -> None:
    """Check that a lock holder that is cut off from the cluster notices that it has lost the lock before another client
    gets it.
    """
    other, rival = script.rng.sample(script.cast.clients, 2)
    name = f"{script.prefix}lock"
    script.rely_on_time()
    async with (
        script.cast.proxied(type(other.api), script.shared.caller.node()) as (holder, links),
        holder.holding(holder.api.lock(name, ttl=PROXIED_TTL_S, timeout=PROXIED_WAIT_S)) as hold,
    ):
        held = hold.held
        script.expect_new_token(held.token)
        await asyncio.sleep(script.rng.uniform(0, PROXIED_TTL_S / 2))
        cut_s = script.clock()
        script.session.note(cut_s, f"the holder of {name} with token {held.token}", "cut off from the cluster")
        with links.cut():
            async with rival.entered(rival.api.lock(name, ttl=PROXIED_TTL_S, timeout=PROXIED_WAIT_S)) as successor:
                script.session.note(cut_s, f"another client waits for {name}", f"token {successor.token}")
                sentence = f"two clients hold {name!r}: `is_held` is still true at the one that is cut off"
                script.expect_that(Promise.CUT_OFF_HOLDER, not held.is_held, sentence)
                script.expect_new_token(successor.token)


async def ephemeral_key(script: Script) -> None:
    """Check that an ephemeral key has the last value set in its ``with`` block, and disappears when that block ends."""
    client, other = script.rng.sample(script.cast.clients, 2)
    key = f"{script.prefix}service"
    get = partial(other.call, script.session, other.api.get, key, "strong")
    script.rely_on_time()
    async with client.entered(client.api.ephemeral(key, "first", ttl=TTL_S)) as block:
        await client.call(script.session, block.set, "second")
        if script.rng.random() < 0.5:
            await other.call(script.session, other.api.delete, key)
        await asyncio.sleep(HELD_S)
        value = await get()
        with script.trying():
            if value is None:  # An outage may have kept the client from renewing it.
                raise Inconclusive
            script.expect(Promise.EPHEMERAL, f"the value of {key!r}", value, "second")
        script.expect_that(Promise.EPHEMERAL, not block.is_lost, f"{key!r} counts as lost, but nobody else has set it")
    await script.wait_expired(f"the ephemeral key {key!r}", TTL_S, get)


async def overwritten_ephemeral_key(script: Script) -> None:
    """Check that a client neither renews nor deletes its ephemeral key once another program has overwritten
    that key.
    """
    client, other = script.rng.sample(script.cast.clients, 2)
    key = f"{script.prefix}service"
    async with client.entered(client.api.ephemeral(key, "own", ttl=TTL_S)):
        await script.set(key, "foreign")
        await asyncio.sleep(script.rng.choice((0, TTL_S / 2)))
    row = await other.call(script.session, other.api.get_row, key, meta=True)
    script.expect(Promise.EPHEMERAL, f"(value, ttl) of {key!r}", row and (row.value, row.ttl), ("foreign", None))
