"""The trials of the workload ``replies`` that find mutants."""

import asyncio
from functools import wraps

from dkv_harness.workloads.owners.model.promises import CallPromise, Promise, ServicePromise

from dkv.client import AsyncClient, DkvError
from dkv.client.locking.locks import Tenure
from tests.zoo.clients import CLIENTS
from tests.zoo.mutant import Mutant, edit, wrap
from tests.zoo.unlucky_moments import UNLUCKY_MOMENTS

IN_NODE = "retry-gets-successors-grant"
STALE_GRANT = Mutant(
    "stale-grant-is-used",
    "A block begins with a grant that has expired on its way.",
    (edit(Tenure, "_asking", (" or not self._is_fresh():", ":")),),
)


def _hanging(method):
    @wraps(method)
    async def call(*arguments, **options):
        try:
            return await method(*arguments, **options)
        except DkvError:
            await asyncio.Event().wait()

    return call


HANGS = Mutant("failed-set-hangs", "A set that has timed out never returns.", (wrap(AsyncClient, "set", _hanging),))
MUTANTS = UNLUCKY_MOMENTS | CLIENTS | {STALE_GRANT.name: STALE_GRANT, HANGS.name: HANGS}
TRIALS = {
    IN_NODE: ("AsyncClient/lock-holder/1/lost/2.5s", Promise.FENCING),
    "late-reply-goes-to-next-call": ("AsyncClient/shared/6/late/3.5s", Promise.CLIENT_CALLS),
    "mirror-resumes-inside-batch": ("Client/mirror/5/cut", ServicePromise.MIRROR_STATES),
    "held-during-outage": ("Client/lock-holder/2/late/2.5s", ServicePromise.ONE_HOLDER),
    STALE_GRANT.name: ("AsyncClient/lock-holder/1/late/2.5s", Promise.CLIENT_LOCKS),
    HANGS.name: ("AsyncClient/set/1/lost/3.5s", CallPromise.TIMEOUT),
    "campaign-drops-label": ("AsyncClient/leader", ServicePromise.LEADER),
    "release-is-not-sent": ("AsyncClient/lock-holder", ServicePromise.LOCK_FREED),
    "key-is-not-deleted": ("Client/ephemeral", ServicePromise.KEY_DELETED),
    "incr-adds-one": ("Client/counter/2/cut", Promise.IDS),
}
"""The trial that finds each mutant, and the promise that it sees broken."""
