"""Six mutants that act only if a fault comes at one particular moment, which random faults seldom hit.

A model wrote them from the manual, the source and public reports of similar bugs. The comment above each names its
promise, the report, and the check that finds it. ``test_unlucky_moments.py`` has the trials of ``replies``.
"""

from dkv.api.routes.locks import LockRoutes
from dkv.api.write_ids import WriteIds
from dkv.client.transport.connection_aio import Connection
from dkv.client.watches.reading import Reading
from dkv.client.watches.watching import BatchReader
from dkv.sharding.two_phase_commit import Coordinator
from tests.zoo.effects import before, recording
from tests.zoo.mutant import IS_BLOCKING

_IN_NODE = (
    # http-api.md, Redirects and forwarding: a forwarded write is applied once. Like databendlabs/openraft#2095.
    # Found by tests/dkv/api/test_next_leader.py.
    recording(
        "elected-forwarder-drops-id",
        "A node that is elected while it forwards a write retries it without its id: the write is applied twice.",
        WriteIds,
        "_with_ids",
        before(
            "if header is None and (stamp :=",
            "is_elected = exchange.attempt.stamp and not self._stamp(exchange, commands, name)",
            "if is_elected and ACTS(*[each.key for each in commands]): exchange.attempt.stamp = None",
        ),
    ),
    # http-api.md, Locks: each grant has its own, greater fencing token. Like etcd-io/etcd#11456.
    # Found by the workload replies.
    recording(
        "retry-gets-successors-grant",
        "A retried request for a lock that has expired since is answered with the next holder's grant: two hold it.",
        LockRoutes,
        "_ask_or_renew",
        (
            "await self._write(exchange, command, written_by)",
            "first = await self._write(exchange, command, written_by)",
        ),
        before(
            "until = min(",
            "now_held = self._store.keys.locks().get(name) if first.code is Code.OK else None",
            "if now_held and now_held.holder.id != id and ACTS(name):",
            "    return self._held(exchange, name, now_held, submitted_at)",
        ),
    ),
    # sharding.md, What clients see: a transaction across groups is atomic. Like pingcap/tidb#69832.
    # Found by tests/sim/shards/test_outage_stories.py.
    recording(
        "settles-without-all-votes",
        "An abandoned transaction is committed by the groups that answer, although one never voted: half is applied.",
        Coordinator,
        "settle",
        ("in votes.values()):", "in votes.values()) or (votes and ACTS('*')):"),
    ),
)

_IN_CLIENTS = (
    # python-client.md, Use asyncio: tasks may share a client. Like redis/redis-py#2624.
    # Found by the workload replies.
    recording(
        "late-reply-goes-to-next-call",
        "A shared connection forgets a call that has timed out: its late reply is returned by the next call.",
        Connection,
        "_ring",
        ("for exchange in exchanges:", "for exchange in [*exchanges]:"),
        before("is_late = True", "if ACTS('*'): exchanges.remove(exchange)", depth=4),
    ),
    # python-client.md, Watches: a watch raises Compacted only if changes were missed. Like etcd-io/jetcd#437.
    # Found by tests/dkv/client/test_standbys.py.
    recording(
        "quiet-watch-keeps-old-cursor",
        "An async watch ignores the cursors of heartbeats: after other keys' changes it cannot resume.",
        Reading,
        "_keep",
        before(
            "if received:",
            f"is_async_watch = not {IS_BLOCKING} and not self._watching.is_for_mirror",
            "is_quiet = is_async_watch and received and received[-1][1] is None",
            "if is_quiet and position.batch.end_token and ACTS('*'): received = events",
        ),
    ),
    # python-client.md, Mirrors: a snapshot holds whole batches. Like kragniz/python-etcd3#729.
    # Found by the workload replies.
    recording(
        "mirror-resumes-inside-batch",
        "A mirror whose stream breaks inside a batch resumes there: it never gets the first part of the batch.",
        BatchReader,
        "feed",
        ("super().feed(data)", "StreamReader.feed(self, data)"),  # An edited method is outside its class.
        ("if not self._unfinished:", "if not self._unfinished or (event and ACTS(event.key)):"),
    ),
)

UNLUCKY_MOMENTS = {mutant.name: mutant for mutant in (*_IN_NODE, *_IN_CLIENTS)}
