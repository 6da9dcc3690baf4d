"""The table of programs. Together they make each promise of the clients' manual that a reply can affect."""

from collections.abc import Mapping
from functools import partial

from dkv.client.locking.locks import RELEASE_TIMEOUT_S
from dkv_harness.workloads.owners.replies import calls, followers, holders
from dkv_harness.workloads.owners.replies.bench import ATTEMPT_S
from dkv_harness.workloads.owners.replies.trials import Program
from dkv_harness.workloads.owners.scripts.either_client import CLIENT_TIMEOUT_S

_OF_CALLS = (ATTEMPT_S, CLIENT_TIMEOUT_S)
_OF_LOCKS = (RELEASE_TIMEOUT_S / 2, RELEASE_TIMEOUT_S, holders.LOCK_TTL_S)
"""A renewal times out with the TTL, and a wait for a lock outlasts every fault. That leaves the release's timeouts."""

PROGRAMS: Mapping[str, Program] = {
    program.name: program
    for program in (
        Program("set", "a set", partial(calls.overwritten, calls.plain_set), _OF_CALLS),
        Program("cas", "a conditional set", partial(calls.overwritten, calls.conditional_set), _OF_CALLS),
        Program("delete", "a delete", partial(calls.overwritten, calls.delete), _OF_CALLS),
        Program("delete-prefix", "a prefix deletion", partial(calls.overwritten, calls.delete_prefix), _OF_CALLS),
        Program("batch", "a batch", partial(calls.overwritten, calls.batch, has_partner=True), _OF_CALLS),
        Program("txn", "a transaction", partial(calls.overwritten, calls.transaction, has_partner=True), _OF_CALLS),
        Program("counter", "a counter", calls.counter, _OF_CALLS),
        Program("scan", "a scan", calls.scan, _OF_CALLS),
        Program("wait", "waits for a key", calls.waits, _OF_CALLS),
        Program("shared", "callers that share a client", calls.shared_client, _OF_CALLS),
        Program("lock-holder", "a lock's first holder", partial(holders.first_holder, is_election=False), _OF_LOCKS),
        Program("lock-waiter", "a lock's waiter", partial(holders.waiter, is_election=False), _OF_LOCKS),
        Program("leader", "an election's first leader", partial(holders.first_holder, is_election=True), _OF_LOCKS),
        Program("candidate", "an election's waiter", partial(holders.waiter, is_election=True), _OF_LOCKS),
        Program("watch", "a watch", followers.watch, _OF_CALLS),
        Program("mirror", "a mirror", followers.mirror, _OF_CALLS),
        Program("ephemeral", "an ephemeral key", holders.ephemeral_key, (*_OF_CALLS, holders.KEY_TTL_S)),
    )
}
