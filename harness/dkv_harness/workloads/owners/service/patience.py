"""Waits for what a client must do soon, and tells an overdue client from a slow machine.

Time counts against a client only in an unbroken series of fast *rounds*. A round is a pause, and requests that prove
that the client had all that it needed. One slow or failed round resets the count, so slowness is only ever
inconclusive.
"""

from collections.abc import Awaitable, Callable

from dkv_harness.workloads.owners.model.promises import ServicePromise
from dkv_harness.workloads.owners.scripts.script import Inconclusive, Script

FAST_S = 0.6
"""The longest round that counts. The shortest timeouts of a client's watches and renewals are 1 s."""
BOUNDS_S = {
    ServicePromise.WATCH_CATCHES_UP: 20.0,
    ServicePromise.WATCH_MOVES: 7.0,
    ServicePromise.MIRROR_CATCHES_UP: 25.0,
    ServicePromise.MIRROR_SAVES: 10.0,
    ServicePromise.ON_LOST: 10.0,
    ServicePromise.KEY_RETURNS: 15.0,
    ServicePromise.WATCH_TROUBLE: 20.0,
    ServicePromise.MIRROR_TROUBLE: 20.0,
    ServicePromise.KEY_TROUBLE: 15.0,
    ServicePromise.WATCH_RECOVERS: 25.0,
    ServicePromise.MIRROR_RECOVERS: 25.0,
    ServicePromise.KEY_RECOVERS: 15.0,
}
"""How long a client may take for each promise. Each bound is at least twice the longest time in the manual.

Those times are 9 s to leave a silent node, 10 s before a mirror loads again, 6 s of a stream to clear ``trouble``, and
1 s to save a small cache. A watch with pings leaves a node in 2 s, or after a pause of up to 4 s if it has just moved.
The bound for that is below 9 s, when a watch would give up its stream anyway.
"""
SPARE_S = 10.0
"""A wait is given up as inconclusive when it has lasted this much longer than its bound."""


async def expect_soon(
    script: Script,
    promise: ServicePromise,
    holds: Callable[[], object],
    round_succeeds: Callable[[], Awaitable[bool]],
    otherwise: str,
) -> None:
    """Make rounds until ``holds()`` is true. Raises ``Broken`` after the promise's bound, or ``Inconclusive``."""
    bound_s = BOUNDS_S[promise]
    give_up_s = script.clock() + bound_s + SPARE_S
    counted_s = 0.0
    while not (is_kept := holds()) and counted_s < bound_s:
        began_s = script.clock()
        if began_s > give_up_s:
            raise Inconclusive
        has_succeeded = await round_succeeds()
        lasted_s = script.clock() - began_s
        counted_s = counted_s + lasted_s if has_succeeded and lasted_s <= FAST_S else 0.0
    script.expect_that(promise, is_kept, f"{otherwise} for {bound_s:g} s")
