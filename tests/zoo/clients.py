"""Mutants of the Python clients: at least one for each promise about them that ``chaos`` checks.

They act in the process of the testbed, and not in a node. ``test_clients.py`` shows that each breaks its promise.
"""

from dkv_harness.workloads.owners.model.promises import AnyPromise, Promise, ServicePromise

from dkv.client import AsyncClient, Client
from dkv.client.locking import lock_objects
from dkv.client.locking.ephemeral import Registration, _KeyLease
from dkv.client.locking.lock_objects import BaseLock, Election
from dkv.client.locking.locks import LockLease, Tenure
from dkv.client.locking.renewals import Renewals
from dkv.client.mirrors.followers import Follower
from dkv.client.mirrors.following import Following
from dkv.client.watches.failover import Failover
from dkv.client.watches.reading import Reading
from dkv.client.watches.watch_aio import AsyncWatch
from dkv.client.watches.watch_sync import Watch
from tests.zoo.mutant import IS_BLOCKING, Mutant, Patch, edit, put, wrap

CLIENTS: dict[str, Mutant] = {}
BREAKS: dict[str, AnyPromise] = {}
"""The promise that each mutant breaks."""


def _add(promise: AnyPromise, name: str, sentence: str, *patches: Patch) -> None:
    CLIENTS[name] = Mutant(name, sentence, patches, workload="service" if promise in set(ServicePromise) else "owners")
    BREAKS[name] = promise


def _lasting(original: property) -> property:
    """A ``trouble`` that is never cleared."""

    def trouble(self):
        self.first_trouble = getattr(self, "first_trouble", None) or original.fget(self)
        return self.first_trouble

    return property(trouble)


_PUBLISH_CHANGES = "changes.events)\n            self._publish(load.cluster, changes.token, values)"
_NEVER = property(lambda _: None)
_HELD_FOR_EVER = put(Tenure, "is_held", property(lambda tenure: not tenure._is_over))

_add(
    Promise.CLIENT_LOCKS,
    "never-renews",
    "Neither client renews a lock or an ephemeral key, so each is lost after its TTL.",
    put(Renewals, "add", lambda *_: None),
)
_add(
    Promise.CLIENT_CALLS,
    "incr-adds-one",
    "Both clients ignore the amount of an increment.",
    *(wrap(kind, "incr", lambda incr: lambda self, key, _: incr(self, key)) for kind in (Client, AsyncClient)),
)
_add(
    Promise.EPHEMERAL,
    "deletes-foreign-value",
    "Leaving the block of an ephemeral key deletes it, although another program has written it since.",
    edit(Registration, "removing", ("cas=self.revision", "cas=None"), (" and not self.is_lost", "")),
)
_add(
    Promise.CUT_OFF_HOLDER,
    "held-until-refused",
    "A lock counts as held until a node refuses its renewal, so a holder that is cut off never learns of its loss.",
    _HELD_FOR_EVER,
)
_add(
    ServicePromise.ONE_HOLDER,
    "held-during-outage",
    "A leader that is cut off says that it leads, beside its successor.",
    put(BaseLock, "is_held", property(lambda lock: lock._tenure() is not None)),
)
_add(
    ServicePromise.WATCH_ONCE,
    "failover-with-old-cursor",
    "A blocking watch that leaves a silent node repeats every event since it connected.",
    edit(
        Reading,
        "turn",
        (
            "self._watching.token = ",
            f"if self.link is None or not self._watching.token or self._watching.is_for_mirror or not {IS_BLOCKING}:\n"
            "        self._watching.token = ",
        ),
    ),
)
_add(
    ServicePromise.WATCH_CATCHES_UP,
    "watch-drops-events",
    "A blocking watch takes events for heartbeats, and returns none.",
    edit(Reading, "_keep", ("is not None]", f"is not None and (self._watching.is_for_mirror or not {IS_BLOCKING})]")),
)
_add(
    ServicePromise.WATCH_MOVES,
    "watch-stays-at-silent-node",
    "A watch whose node falls silent only tries that node again, although the others can be reached.",
    edit(Failover, "choose", ("return node,", "return self._current,")),
)
_add(
    ServicePromise.WATCH_TROUBLE,
    "watch-without-trouble",
    "A watch never has trouble, so a health check passes during an outage.",
    *(put(kind, "trouble", _NEVER) for kind in (Watch, AsyncWatch)),
)
_add(
    ServicePromise.WATCH_RECOVERS,
    "watch-keeps-trouble",
    "A watch keeps its trouble after an outage.",
    *(wrap(kind, "trouble", _lasting) for kind in (Watch, AsyncWatch)),
)
_add(
    ServicePromise.MIRROR_STATES,
    "rescan-keeps-deleted-keys",
    "A mirror that has missed changes lists the keys that were deleted meanwhile for ever.",
    edit(Following, "_loading_and_following", ("= load.values", "= {**(self.snapshot or {}), **load.values}")),
)
_add(
    ServicePromise.MIRROR_ORDER,
    "mirror-shows-first-load-again",
    "A mirror shows the keys of its first load again, instead of every second update.",
    edit(
        Following,
        "_loading_and_following",
        (
            _PUBLISH_CHANGES,
            _PUBLISH_CHANGES.replace("values", "values if self.snapshot == load.values else load.values"),
        ),
    ),
)
_add(
    ServicePromise.MIRROR_CATCHES_UP,
    "mirror-ignores-changes",
    "A mirror keeps the keys of its first load.",
    edit(Following, "_loading_and_following", ("if changes.events:", "if False:")),
)
_add(
    ServicePromise.MIRROR_SAVES,
    "cache-is-not-saved",
    "A mirror never saves its keys, so a service cannot start during an outage.",
    put(Follower, "_save", lambda *_: None),
)
_add(
    ServicePromise.MIRROR_CACHE,
    "cache-is-not-read",
    "A mirror saves its keys and never reads them, so a service cannot start during an outage.",
    put(Follower, "read_cache", lambda _: None),
)
_add(
    ServicePromise.MIRROR_TROUBLE,
    "mirror-without-trouble",
    "A mirror does not report the trouble of its watch.",
    put(Following, "trouble", property(lambda mirror: mirror.end or mirror._error)),
)
_add(
    ServicePromise.MIRROR_RECOVERS,
    "mirror-keeps-trouble",
    "A mirror keeps its trouble after an outage.",
    wrap(Following, "trouble", _lasting),
)
_add(
    ServicePromise.LEADER,
    "campaign-drops-label",
    "A campaign does not pass on its label, so nobody can find the leader.",
    edit(Election, "campaign", ("label=label", "label=None")),
)
_add(
    ServicePromise.ON_LOST,
    "on-lost-waits-for-the-cluster",
    "A leader that is cut off is not told by on_lost until the network heals, and works on beside the new leader.",
    put(LockLease, "ends_at", lambda lease: float("-inf" if lease._tenure._is_over else "inf")),
)
_add(
    ServicePromise.LOCK_LOST,
    "loss-is-not-raised",
    "The block of a lost lock ends without an error.",
    put(lock_objects, "_report", lambda *_: None),
)
_add(
    ServicePromise.NO_FALSE_LOSS,
    "release-counts-as-loss",
    "A lock that was released in time counts as taken away.",
    edit(Tenure, "giving_back", ("not was_held and", "was_held and")),
)
_add(
    ServicePromise.LOCK_FREED,
    "release-is-not-sent",
    "Leaving a block only stops the renewals, so the next holder waits for the TTL.",
    edit(Tenure, "giving_back", ("if not self.process.is_current:", "if self.token:")),
)
_add(
    ServicePromise.KEY_RETURNS,
    "key-returns-with-first-value",
    "An ephemeral key that has expired is set again with the value with which its block began.",
    edit(Registration, "_settle", ("self._value = write.value", "pass")),
)
_add(
    ServicePromise.KEY_DELETED,
    "key-is-not-deleted",
    "Leaving a block only stops the renewals, so a stopped service stays listed for the TTL.",
    edit(Registration, "removing", ("if self.revision and not self.is_lost:", "if False:")),
)
_add(
    ServicePromise.KEY_TROUBLE,
    "key-without-trouble",
    "An ephemeral key has no trouble although its renewals fail.",
    put(_KeyLease, "trouble", _NEVER),
)
_add(
    ServicePromise.KEY_RECOVERS,
    "key-keeps-trouble",
    "An ephemeral key keeps its trouble after an outage.",
    edit(_KeyLease, "report", ("= self.error, error", "= self.error, error or self.error")),
)
