"""Mutants that only a caller shows which hangs up, gives up early or asks again."""

from dkv.api.forwarding.failover import Failover
from dkv.api.forwarding.repeats import Repeats
from dkv.api.routes.kv import KeyValueRoutes
from dkv.api.routes.locks import LockRoutes
from tests.zoo.mutant import Mutant, edit

CALLERS = (
    Mutant(
        "pause-counts-as-waited",
        "A grant's `waited` includes a pause of the leader that its `ttl` does not: it promises a lock that has "
        "expired and passed on.",
        (edit(LockRoutes, "_held", ("token, ttl_s, waited_s", "token, self._left_s(lock), now - exchange.started")),),
        faults="rough,pause",
        workload="lock",
    ),
    Mutant(
        "abandoned-wait-releases",
        "A wait whose client has hung up releases the lock, though that client has asked again and is told that it "
        "holds it.",
        (
            edit(
                LockRoutes,
                "_pass_on",
                ("overlap.begun == 1", "(overlap.name, overlap.id) not in self._store.keys.locks()._waiting"),
            ),
        ),
        faults="rough",
        workload="lock",
    ),
    Mutant(
        "former-attempt-counts-as-wait",
        "A follower that comes to lead takes a request's time at the former leader for a wait in the lock's queue: a "
        "holder that asks again and gives up loses its lock.",
        (
            edit(
                LockRoutes,
                "_ask_or_renew",
                ("overlap, until)", "overlap, until) or bool(wait_s and submitted_at - exchange.started > 0.02)"),
            ),
        ),
        faults="rough,pause",
        workload="lock",
    ),
    Mutant(
        "resent-batch-reads-anew",
        "The gets of a batch that is sent again are carried out again, and find the batch's own writes.",
        (edit(KeyValueRoutes, "_allowed", ("batch_reads.identified(plan.commands)", "plan.commands")),),
        faults="rough",
        workload="store",
    ),
    Mutant(
        "forwarded-write-told-as-refusal",
        "A follower that has forwarded a write with `Expect` and gets no answer says `not_applied`: the write takes "
        "effect all the same.",
        (edit(Failover, "_serve_here", ("exchange.content is None and", "False and")),),
        faults="rough,pause-blink",
    ),
    Mutant(
        "forwarded-again-under-new-id",
        "A follower gives a write a new id when it sends it to the next leader: the write takes effect twice.",
        (edit(Repeats, "next_attempt", ("return Attempt(stamp)", "return Attempt(None)")),),
        faults="rough,reset-peers",
        pace=("--every", "1s", "--lasting", "0.3s"),
    ),
)
