"""Decides whether a node forwards a request, and whether it retries it after a change of leader. Does no I/O.

The module ``failover`` and dkv's fast HTTP handler (``dkv.api.lane``) carry out the decisions.

Invariant: if an attempt of a write may have taken effect, the write is resent only if it has a *stamp*. A stamp is an
idempotency id with a timestamp, which keeps the write from being applied twice (``dkv.api.stamps``).
"""

import math
from collections.abc import Callable
from typing import Final

from dkv.api.exchange import CLUSTER, FORWARDED_BY, KEEPS_TOKEN, MARK, Attempt, Exchange
from dkv.api.stamps import Stamp
from dkv.errors import DkvError, LeadershipLost, MarkExpired, NoLeader, NotLeader, Outcome, Timeout
from dkv.protocol import auth
from dkv.protocol.error_body import kinds_in

HANDOVER_S: Final = 0.25
"""A write that fails because the leader changed is retried if it arrived less than this long ago.

That covers a leadership transfer, which takes a few commits. The store's own wait for a leader is longer than this. So
on a node without a majority, a write that has already waited in the store is not made to wait again.
"""

ELECTION_S: Final = 3.0
"""For how long a read or a forwarded write is retried while the node expects a new leader.

The time covers two elections with the longest election timeout. It counts from the request's first failure, because the
request may have spent a long time in the old leader's queues before that.

A write with an unknown outcome is instead retried until its deadline, since only an answer can settle the outcome.
"""

PAUSE_S: Final = 0.02
"""The pause between two attempts of a request. A leadership handover takes about this long."""


class Forwarding:
    """Decides which requests a node forwards to the leader, instead of redirecting their clients.

    ``by_default`` is true if the node's setting ``on_follower`` is "forward". The callback ``is_of_page`` returns
    whether a request comes from a web page with an allowed origin.
    """

    def __init__(self, *, by_default: bool, is_of_page: Callable[[Exchange], bool]) -> None:
        self._by_default = by_default
        self._is_of_page = is_of_page

    def is_forwardable(self, exchange: Exchange) -> bool:
        """Whether the request would be forwarded, rather than redirected, if this node is not the leader.

        A request is forwarded only once, so a request that comes from another node gets a redirect. A web page's
        request is forwarded by default, because a browser follows a redirect with ``Origin: null``, which the leader
        would refuse.
        """
        if FORWARDED_BY in exchange.headers:
            return False
        if exchange.forward is not None:
            return exchange.forward
        return loses_token(exchange) or self._by_default or self._is_of_page(exchange)

    def forwards(self, exchange: Exchange, error: DkvError, node: str) -> bool:
        """Whether to forward the request to the leader that ``error`` names. ``node`` is this node."""
        if not isinstance(error, NotLeader) or error.leader is None or error.leader.id == node:
            return False
        return exchange.attempt.outcome_of(error) is Outcome.NOT_APPLIED and self.is_forwardable(exchange)


def may_ask_holder(exchange: Exchange) -> bool:
    """Whether to forward the request for a scan's page to the node that holds the scan's snapshot."""
    return FORWARDED_BY not in exchange.headers and exchange.forward is not False


def loses_token(exchange: Exchange) -> bool:
    """Whether following a redirect would get this client a 401.

    curl, requests and most other clients drop their access token when they are redirected to another host.
    """
    return exchange.grant is not auth.ANYBODY and KEEPS_TOKEN not in exchange.headers


def repeats_itself(exchange: Exchange) -> bool:
    """Whether the caller does its own retries after a change of leader, so that this node should refuse at once.

    That is true of a forwarding node, and of clients like dkv's own. Such a client is recognised by its headers: it
    sends ``X-DKV-Mark`` with writes, and ``X-DKV-Cluster`` with reads.
    """
    return FORWARDED_BY in exchange.headers or (MARK if exchange.attempt.is_submitted else CLUSTER) in exchange.headers


def may_repeat(exchange: Exchange, error: DkvError, *, is_relayed: bool = False) -> bool:
    """Whether a retry is worth considering after ``error``. ``is_relayed`` says that another node sent the error."""
    if repeats_itself(exchange):
        return False
    if is_relayed or isinstance(error, NoLeader | LeadershipLost):
        return True
    is_safe_with_stamp = isinstance(error, NotLeader | MarkExpired) or "replies" in error.details
    return is_safe_with_stamp and exchange.attempt.stamp is not None


class Repeats:
    """The retry state of one request. ``is_in_doubt`` says that an earlier attempt may have taken effect.

    The callback ``mark`` provides a new *mark*, the cluster timestamp that accompanies an idempotency id. It takes a
    lower bound for the mark, and returns None if this node has no mark yet.
    """

    def __init__(self, forwarding: Forwarding, mark: Callable[[int], int | None]) -> None:
        self._forwarding = forwarding
        self._mark = mark
        self.is_in_doubt = False
        self._age_at_failure_s = math.inf

    def next_attempt(
        self, exchange: Exchange, error: DkvError, *, age_s: float, left_s: float, expects_leader: bool
    ) -> Attempt | None:
        """Return the request's next attempt, or None if it is not to be retried. Raises ``Timeout``.

        Call it only if ``may_repeat`` is true for ``error``. ``age_s`` is the request's age, not counting its upload
        and its waits in this node's queues.
        """
        stamp = exchange.attempt.stamp
        is_write = exchange.attempt.is_submitted
        if stamp is not None and self._may_renew_mark(error, is_waiter=exchange.may_wait_s > 0):
            if left_s <= PAUSE_S:
                raise Timeout("The request timed out before the write could be retried.", outcome=Outcome.NOT_APPLIED)
            return Attempt(Stamp(stamp.id, error.details.get("mark") or self._mark(error.floor or 0) or 0))
        if not is_of_change(error) or not (is_write or expects_leader):
            return None
        may_have_run = exchange.attempt.outcome_of(error) is Outcome.UNKNOWN or "replies" in error.details
        if (may_have_run and stamp is None) or left_s < 2 * PAUSE_S:
            return None
        is_in_doubt = self.is_in_doubt or may_have_run
        awaits_leader = expects_leader and (not is_write or self._forwarding.is_forwardable(exchange))
        self._age_at_failure_s = min(self._age_at_failure_s, age_s)
        failing_s = age_s - self._age_at_failure_s
        if age_s >= HANDOVER_S and not (awaits_leader and (is_in_doubt or failing_s < ELECTION_S)):
            return None
        self.is_in_doubt = is_in_doubt
        return Attempt(stamp)

    def _may_renew_mark(self, error: DkvError, *, is_waiter: bool) -> bool:
        """Whether a write that was refused with ``MarkExpired`` may be resent with a new *mark* (cluster timestamp).

        That is safe if no earlier attempt can have taken effect. The mark was then merely old, as happens on a lagging
        follower.

        It is also safe for a request that waits for a lock (``is_waiter``): when resent, it just keeps its position in
        the lock's queue, or the lock that it was granted. Delayed copies of that request still carry the old mark.
        """
        return (is_waiter or not self.is_in_doubt) and set(kinds_in(error)) == {MarkExpired}


def is_of_change(error: DkvError) -> bool:
    """Whether the error is caused by a change of leader, so that a retry at the new leader may succeed.

    For a batch, it is enough that one of its commands has failed in this way.
    """
    return any(kind is not None and kind.is_of_change for kind in kinds_in(error))
