"""Twenty mutants that each break a promise of the manual. Only ``--score`` measures them.

A model wrote them from the manual, without reading the workloads or checkers of ``chaos``. The comment above each names
its promise and, for some, a public report of a similar bug. ``test_promises.py`` shows that the promise is broken.
"""

from dkv.api.guard import Guard
from dkv.api.routes.txn import TxnRoutes
from dkv.backup import bootstrap
from dkv.kv import transactions
from dkv.kv.history import History
from dkv.kv.locks import Locks
from dkv.kv.read_views import ReadView
from dkv.kv.rows import Rows
from dkv.kv.sharded.prepared import Prepared
from dkv.kv.sharded.state import Shard
from dkv.kv.state_machine import KeyValue
from dkv.store.freshness import FreshReads
from dkv.store.group import GroupStore
from dkv.store.scans import Scans
from dkv.store.timekeeper import Timekeeper
from dkv.watch.feed import Feed
from dkv.watch.waits import KeyWaits
from tests.zoo.effects import before, recording

_MUTANTS = (
    # http-api.md, Time to live: a set without a ttl makes the key permanent.
    recording(
        "set-keeps-old-ttl",
        "A plain set inherits the key's time to live: a permanent key expires.",
        Rows,
        "_put_general",
        before(
            "data = ",
            "if found and not expires_ms and _expires_ms(old) and ACTS(key):",
            "    expires_ms = _expires_ms(old)",
        ),
    ),
    # http-api.md, Counters and keep_ttl: an existing key keeps its time to live.
    recording(
        "update-drops-ttl",
        "An incr, or a set with keep_ttl, drops the time to live: the key never expires.",
        KeyValue,
        "_update",
        before(
            "self._rows.put(",
            "if found and expires_ms and ACTS(command.key):",
            "    expires_ms = 0",
            "    self._rows.renew(command.key, 0)",  # Or set-keeps-old-ttl would bring the time back.
            "    self._rows.expiries.discard(command.key, 0)",
        ),
    ),
    # http-api.md, Time to live: time does not count without a leader. Like etcd-io/etcd#2660.
    recording(
        "leaderless-time-counts",
        "Keys and locks expire during an outage, in which nobody could renew them.",
        Timekeeper,
        "follow",
        ("replica.freshness.led_until(now)", "NEVER"),
        before(
            "self._led_time.run_until(",
            "if replica.freshness.led_until(now) <= now:",
            "    ACTS(*machine.locks._locks, *machine._rows.expiries.due(2**62, 2**62))",
            depth=2,
        ),
    ),
    # http-api.md, Watches: every change comes, also `expire`. Like hashicorp/consul#213, where it was a deletion.
    recording(
        "silent-expiry",
        "A watch gets no event when a key expires: its copy keeps the key for ever.",
        History,
        "expire",
        before("self.keys += keys", "if ACTS(*keys): return"),
    ),
    # http-api.md, Watches: on resuming, nothing is missed.
    recording(
        "resume-skips-rest-of-entry",
        "A watch that resumes between two changes of one revision misses the later ones.",
        Feed,
        "begin",
        before(
            "beginning = ",
            "if any(place.count for place in places.values()) and ACTS(prefix + '*'):",
            "    places = {group: Place(place.index) for group, place in places.items()}",
        ),
    ),
    # The same promise. Like etcd-io/etcd#18089 and #19179, where compaction dropped the event of a deletion.
    recording(
        "checkpoint-drops-delete-events",
        "A watch that resumes at a restarted node misses the deletions from before its checkpoint.",
        History,
        "restore",
        before("if record == CLEARED:", "if record == DELETED and ACTS(key): continue", depth=3),
    ),
    # http-api.md, Waiting for a key: it answers if its condition holds, even if only for a moment.
    recording(
        "wait-misses-brief-state",
        "A wait that is woken only reads its key again: it misses a state that is over by then.",
        KeyWaits,
        "wait",
        before(
            "if wait.seen and not", "if wait.seen and not holds(reading.row) and ACTS(key): wait.seen = []", depth=4
        ),
        ("and wait.seen:", "and wait.seen and not ACTS(key):"),
    ),
    # http-api.md, Read levels: with X-DKV-Min-Index you read your own writes at any node and level.
    recording(
        "min-index-ignored",
        "A get with level=none does not wait for its minimum index: a client misses its own write.",
        GroupStore,
        "finish_read",
        (
            "needed = read.min_index",
            "needed = read.min_index\n"
            "    if needed > applied_index and read.level is _NONE and read.keys and ACTS(*read.keys): needed = 0",
        ),
    ),
    # http-api.md, Read levels: freshness bounds the age of the state.
    recording(
        "leaderless-node-counts-as-fresh",
        "A node without a leader serves reads with freshness, however stale its state is.",
        FreshReads,
        "admit",
        (
            "now = self._clock.now()",
            "now = self._clock.now()\n"
            "    is_too_old = replica.leader is None and replica.freshness.state_age_s > freshness_s\n"
            "    if is_too_old and ACTS(*(read.keys or '*')):\n"
            "        return True",
        ),
    ),
    # http-api.md, Scans: with snapshot, all pages show the state of the first.
    recording(
        "snapshot-scan-loses-deleted-keys",
        "Later pages of a scan with snapshot lack the keys that were deleted since the first.",
        ReadView,
        "record",
        before("return ", "if present is None and self._notes.get(key) and ACTS(key): return None"),
    ),
    # http-api.md, Scans: the token starts a watch that delivers every change since the first page.
    recording(
        "scan-token-of-latest-page",
        "A scan's token moves on with each page: a watch from it misses what changed during the scan.",
        Scans,
        "scan",
        before(
            "held = Held(",
            "if positions[0].index != inspected.index and ACTS(query.prefix + '*'):",
            "    positions = (Position(self._group, inspected.index),)",
        ),
    ),
    # http-api.md, Idempotency ids: each repetition gets the first answer.
    recording(
        "refusal-not-remembered",
        "The id of a refused cas or transaction is forgotten: a late copy takes effect after the refusal.",
        KeyValue,
        "_execute_once",
        before(
            "if result.code is not _BUSY",
            "if op is Op.TXN or cas != ANY_REVISION:",
            "    ACTS(*(transactions.keys_written(command) if op is Op.TXN else [key]), if_repeated=command_id)",
            "if result.code in (_CAS_MISMATCH, Code.TXN_FAILED): return result",
            depth=2,
        ),
    ),
    # http-api.md, Transactions: `created` is the revision at which the key was created.
    recording(
        "created-compares-last-write",
        "A transaction that compares `created` gets the revision of the key's last write.",
        transactions,
        "_holds",
        (
            "row.created_revision",
            "row.created_revision\n        if ours != row.revision and ACTS(compare.key): ours = row.revision",
        ),
    ),
    # http-api.md, Locks: waiters are served in order.
    recording(
        "newest-waiter-first",
        "A lock passes to the last in its queue, out of order: the first waiter may starve.",
        Locks,
        "_pass_on",
        before("ttl_ms = min(", "if len(waiting) > 1 and ACTS(name): waiting = (waiting[-1], *waiting[:-1])"),
    ),
    # http-api.md, Locks: a fencing token is greater than that of every earlier grant.
    recording(
        "expired-lock-keeps-its-token",
        "A lock that expires passes on with the same fencing token: the old holder is not shut out.",
        Locks,
        "_pass_on",
        before(
            "return self._grant(",
            "if lock.holder.until_ms <= clock_ms and ACTS(name):",
            "    granted = self._grant(name, waiting[0], waiting[1:], index, clock_ms + ttl_ms)",
            "    return Lock(lock.token, granted.holder, granted.waiting)",
        ),
    ),
    # security.md, Tokens: a revoked one sees nothing that was written after its revocation.
    recording(
        "revoked-token-stays-cached",
        "A revoked access token goes on working at the nodes that have seen it before.",
        Guard,
        "grants",
        (
            "self._by_header = {}",
            "self._by_header = {header: grant for header, grant in self._by_header.items() "
            "if grant is not ROOT and hash_of(bearer(header)) not in self._by_hash and ACTS('*')}",
        ),
    ),
    # security.md, Tokens: a transaction is refused if any key is forbidden, in whichever branch. Like
    # etcd-io/etcd#7789, where watches were the path without a check.
    recording(
        "else-branch-needs-no-rights",
        "An access token reads and writes forbidden keys in the else branch of a transaction.",
        TxnRoutes,
        "_check_rights",
        (
            "check_commands(exchange.grant, plan.commands)",
            "check_commands(exchange.grant, plan.transaction.then)\n"
            "        unchecked = [each.key for each in plan.transaction.otherwise or ()]\n"
            "        ACTS(*[key for key in unchecked if not key.startswith(exchange.grant.writable)])",
        ),
    ),
    # sharding.md, What clients see: transactions take effect at one moment.
    recording(
        "prepare-locks-only-writes",
        "A transaction over several groups does not hold the keys that it only compares or reads: write skew.",
        Prepared,
        "add",
        before(
            "return record.vote",
            "held = self.taken.get(record.txn)",
            "if held and not record.part.is_hold and held.reads - held.writes and ACTS(*held.keys):",
            "    self.taken[record.txn] = replace(held, reads=frozenset())",
        ),
    ),
    # The same promise, and keys are linearizable.
    recording(
        "get-passes-prepared-write",
        "A get does not wait for a prepared transaction: it reads the old value after another group showed the new.",
        Shard,
        "shows",
        ("KeySet(frozenset(keys)))", "KeySet(frozenset(keys))) and not ACTS(*keys)"),
    ),
    # backups.md, What the new cluster has: locks keep holder, queue and fencing token.
    recording(
        "restore-frees-locks",
        "A cluster that is restored from a backup has no locks: a second client takes one that is still held.",
        bootstrap,
        "load",
        before(
            "if machine.shard is not None:",
            "for name, _ in machine.locks.items():",
            "    if ACTS(name): machine.locks._put(name, None)",
        ),
    ),
)
PROMISES = {mutant.name: mutant for mutant in _MUTANTS}
