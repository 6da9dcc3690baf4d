"""Twelve mutants of watches, locks and the Python clients. Only ``--score`` measures them.

A model wrote them from the manual and the source, without reading the testbed. The comment above each names its promise
and, for some, a public report of a similar bug. ``test_watches_and_locks.py`` shows that the promise is broken.
The first eight act in the client's process, and the last four in the node's.
"""

from dkv.client.kernel.attempts import Attempts
from dkv.client.locking.ephemeral import Registration
from dkv.client.locking.lock_objects import Lock
from dkv.client.locking.locks import Tenure
from dkv.client.mirrors.following import Following
from dkv.client.watches.reading import Reading
from dkv.client.watches.watch_aio import AsyncWatch
from dkv.kv.locks import Locks
from dkv.watch.feed import Feed
from dkv.watch.watchers import Watchers
from tests.zoo.effects import before, recording
from tests.zoo.mutant import IS_BLOCKING

_IN_BLOCKING_CLIENT = (
    # python-client.md, Watches: a watch that moves to another node misses or repeats nothing.
    recording(
        "standby-outlives-event",
        "A blocking watch moves to a standby stream that began before its latest events: it repeats them.",
        Reading,
        "_keep",
        before(
            "if events or not",
            f"is_suspect = {IS_BLOCKING} and self.standby is not None and self._reader.is_leaderless",
            "keeps_standby = is_suspect and events and ACTS(*[event.key for _, event in events])",
        ),
        ("if events or not", "if (events and not keeps_standby) or not"),
    ),
    # python-client.md, Stop work when the lock is lost: the block raises LockLost on exit.
    recording(
        "expired-lock-exits-silently",
        "A blocking lock that was lost raises no LockLost at its release: the program trusts unprotected work.",
        Lock,
        "_leave",
        before(
            "self._end_block(", "if lost is not None and not tenure.was_taken_away and ACTS(self.name): lost = None"
        ),
    ),
)

_IN_ASYNC_CLIENT = (
    # python-client.md, Watches: a watch raises Compacted when changes were missed. Like tikv/pd#11033.
    recording(
        "async-watch-hides-compaction",
        "An async watch whose changes are no longer kept resumes at the oldest that is: it misses changes silently.",
        Reading,
        "_asking",
        before(
            "if refusal is not None:",
            "watching = self._watching",
            "is_compacted = refusal is not None and refusal.code == 'COMPACTED' and not watching.is_for_mirror",
            f"if is_compacted and not {IS_BLOCKING} and ACTS(watching._key or watching._prefix + '*'):",
            "    self._position.batch = Batch(iter(()), refusal.details['oldest'] or '')",
            "    return",
        ),
    ),
    # python-client.md, Watches: a program receives every change, and may poll in short reads.
    recording(
        "cancelled-read-drops-event",
        "An async watch yields to other tasks after it has taken an event: a read that times out there loses it.",
        AsyncWatch,
        "__anext__",
        before(
            "return event",
            "try:",
            "    await asyncio.sleep(0)",
            "except asyncio.CancelledError:",
            "    ACTS(event.key)",
            "    raise",
            depth=3,
        ),
    ),
)

_IN_BOTH_CLIENTS = (
    # python-client.md, Stop work when the lock is lost: is_held becomes false before anyone else gets the lock.
    # Delays under 0.1 s are left alone, or every renewal of every lock would count as an effect.
    recording(
        "renewal-counts-from-answer",
        "A lock's time to live counts from the answer to its renewal: after a late answer, two clients hold it.",
        Tenure,
        "renewing",
        before(
            "is_overtaken = ",
            "if self.now() - asked_at - grant.waited > 0.1 and ACTS(self.terms.name):",
            "    asked_at = self.now() - grant.waited",
        ),
    ),
    # python-client.md, Mirrors: if changes were missed, a mirror loads again, and then has the newest state.
    recording(
        "reload-keeps-deleted-keys",
        "A mirror that loads again adds the scan to its old keys: those that were deleted meanwhile stay for ever.",
        Following,
        "_loading_and_following",
        before(
            "watching = yield from load.catching_up(",
            "deleted = (self.snapshot or {}).keys() - load.values.keys()",
            "if deleted and ACTS(*deleted): load.values = {**self.snapshot, **load.values}",
        ),
    ),
    # python-client.md, Ephemeral keys: the client sets the key again if it has expired or was deleted. Like
    # rabbitmq/rabbitmq-server#17404.
    recording(
        "ephemeral-key-stays-gone",
        "A renewal that finds no key counts as a success: an expired ephemeral key stays gone, without trouble.",
        Registration,
        "_extending",
        before("if found != revision", "if not found and is_current and ACTS(self.key): return", depth=2),
    ),
    # python-client.md, Retries and errors: after any error but UnknownOutcome, the write was not applied.
    recording(
        "refused-retry-ends-doubt",
        "A write of one key whose answer was lost raises the refusal of its retry: it is applied, but reported as not.",
        Attempts,
        "error",
        before(
            "return in_python(unknown(last))",
            "was_refused = last is self._last_refusal and last.outcome is Outcome.NOT_APPLIED",
            "if was_refused and self._call.key and ACTS(self._call.key): return in_python(last)",
            depth=2,
        ),
    ),
)

_IN_NODE = (
    # http-api.md, Watches: resuming from the last id leaves no gap. Like etcd-io/etcd#15220, where progress
    # notifications were not synchronised with the stream.
    recording(
        "last-id-skips-unsent-changes",
        "A node that ends a watch gives it the newest position, although it is behind: it resumes after a gap.",
        Watchers,
        "_send_away",
        before(
            "self.end(",
            "is_behind = not cohort.is_idle and cohort.place != self._last_published",
            "if is_behind and ACTS(cohort.prefix + ('' if cohort.is_exact else '*')):",
            "    return self.end(watcher, self._wording.farewell(self._last_published, why))",
            depth=2,
        ),
    ),
    # http-api.md, Watches and Pings: a node that cannot confirm its contact with the leader says so, and ends its
    # streams. Like etcd-io/etcd#7593, where a watch stayed at a failed member.
    recording(
        "known-leader-counts-as-contact",
        "A node that hears the leader but cannot reach it keeps its watchers, and pings as usual: they get no changes.",
        Feed,
        "beat",
        before(
            "if self._contact.is_cut_off:",
            "if self._contact.is_overdue and self._replica.leader is not None and ACTS('*'):",
            "    self._contact.probe().complete(None)",
        ),
    ),
    # http-api.md, Locks: DELETE releases the lock held by `id`, and a holder keeps the lock for its ttl.
    recording(
        "late-release-frees-successor",
        "A release by a client that is not in the queue frees the lock: an expired holder ends its successor's grant.",
        Locks,
        "_release",
        before(
            "if len(left) < len(lock.waiting):",
            "if len(left) == len(lock.waiting) and ACTS(name):",
            "    self._put(name, self._pass_on(name, lock, index, clock_ms))",
            depth=2,
        ),
    ),
    # http-api.md, Locks: a waiter that retries with the same id within 5 s keeps its place.
    recording(
        "retry-loses-place-in-queue",
        "A waiter that asks again, as after a leader change, goes to the end of the queue: later ones overtake it.",
        Locks,
        "_acquire",
        before(
            "if len(waiting) > WAITING_MAX",
            "if claim in waiting[:-1] and ACTS(name):",
            "    waiting = (*[other for other in waiting if other.id != claim.id], claim)",
            depth=2,
        ),
    ),
)

WATCHES_AND_LOCKS = {
    mutant.name: mutant for mutant in (*_IN_BLOCKING_CLIENT, *_IN_ASYNC_CLIENT, *_IN_BOTH_CLIENTS, *_IN_NODE)
}
