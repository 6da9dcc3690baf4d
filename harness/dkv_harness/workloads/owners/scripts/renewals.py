"""The test script that can fail a client for not renewing its locks and ephemeral keys.

During faults a lost lock proves nothing, so this script runs in the healed cluster. A slow machine loses locks too. So
the client keeps writing meanwhile, and a loss counts only if all those writes were fast.
"""

import asyncio

from dkv_harness.workloads.owners.model.promises import Promise
from dkv_harness.workloads.owners.scripts.either_client import EitherClient
from dkv_harness.workloads.owners.scripts.script import POLL_S, Inconclusive, Script

TTLS_S = (2.0, 3.0, 5.0)
"""The TTL of each try. It grows, so that a busy machine gets more time."""
HELD_TTLS = 1.3
FAST_TTLS = 0.25
"""A write is fast if it takes this share of the TTL, with the pause before it. A renewal may take two thirds."""
WAIT_S = 5.0
LOCK = "lock"
KEY = "ephemeral key"


async def outlast_ttl(client: EitherClient, script: Script) -> None:
    """Check that a lock and an ephemeral key each outlast their TTL in one of three tries."""
    always_lost = {LOCK, KEY}
    was_fast = True
    for ttl_s in TTLS_S:
        lost, slowest_s = await _hold(client, script, ttl_s)
        always_lost &= lost
        was_fast &= slowest_s < FAST_TTLS * ttl_s
        if not always_lost:
            break
    if always_lost and not was_fast:
        raise Inconclusive
    sentence = (
        f"{type(client.api).__name__} lost its {' and its '.join(sorted(always_lost))} {len(TTLS_S)} times in a row, "
        "although the cluster was healed and answered its writes fast"
    )
    script.expect_that(Promise.CLIENT_LOCKS, not always_lost, sentence)


async def _hold(client: EitherClient, script: Script, ttl_s: float) -> tuple[set[str], float]:
    """Hold a lock and a key for longer than ``ttl_s``. Return which were lost, and the longest time between writes."""
    api = client.api
    name = f"{script.prefix}ttl-{ttl_s:g}"
    slowest_s = 0.0
    answered_s = script.clock()
    async with (
        client.holding(api.lock(name, ttl=ttl_s, timeout=WAIT_S)) as hold,
        client.entered(api.ephemeral(name, "", ttl=ttl_s)) as key,
    ):
        revision = key.revision
        end_s = script.clock() + HELD_TTLS * ttl_s
        while answered_s < end_s:
            await asyncio.sleep(POLL_S)
            await client.call(script.session, api.set, f"{script.prefix}probe", "")
            slowest_s = max(slowest_s, script.clock() - answered_s)
            answered_s = script.clock()
        row = await client.call(script.session, api.get_row, name, "strong")
        is_kept = {LOCK: hold.held.is_held, KEY: row is not None and row.revision == revision}
        slowest_s = max(slowest_s, script.clock() - answered_s)
    return {what for what in is_kept if not is_kept[what]}, slowest_s
