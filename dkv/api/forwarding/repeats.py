"""Decides whether a node forwards a request, and whether it retries it after a change of leader. Does no I/O.

``failover`` and dkv's fast HTTP handler (``dkv.api.lane``) carry out the decisions.

Invariant: after an attempt that may have taken effect, a write is sent again only with its *stamp*, the idempotency id
and log position that keep it from being applied twice (``dkv.api.stamps``).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from dkv.api.exchange import CLUSTER, FORWARDED_BY, KEEPS_TOKEN, MARK, Attempt, Exchange
from dkv.api.stamps import Stamp
from dkv.errors import DkvError, LeadershipLost, MarkExpired, NoLeader, NotLeader, Outcome, Timeout
from dkv.protocol import auth
from dkv.protocol.error_body import kinds_in

HANDOVER_S: Final = 0.25
"""Any write that is younger than this is retried after a change of leader.

A leadership handover takes a few commits. The store itself waits longer than this for a leader, so a node without a
majority does not wait twice.
"""

ELECTION_S: Final = 3.0
"""How long after its first failure a read or a forwarded write is retried, as long as the node expects a leader.

The time covers two elections with the longest timeout. The time before the first failure does not count, since it may
have been spent in the old leader's queues. A write with an unknown outcome is retried until its deadline, since only an
answer can settle the outcome.
"""

PAUSE_S: Final = 0.02
"""The pause between two attempts of a request. A leadership handover takes about this long."""


class Forwarding:
    """Decides which requests a node forwards to the leader, instead of redirecting their clients.

    ``by_default`` is the setting ``on_follower``. ``is_of_page`` returns whether a request comes from a web page with
    an allowed origin.
    """

    def __init__(self, *, by_default: bool, is_of_page: Callable[[Exchange], bool]) -> None:
        self._by_default = by_default
        self._is_of_page = is_of_page

    def is_forwardable(self, exchange: Exchange) -> bool:
        """Whether the request is forwarded if another node leads.

        A request goes over one hop at most, so one that another node has forwarded gets a redirect. A web page's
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
    """Whether the caller retries at the new leader by itself, so that a fast refusal serves it better.

    Such a caller is a forwarding node, or a client like dkv's own, whose writes have ``X-DKV-Mark`` and whose reads
    name the cluster.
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

    The callback ``mark`` returns a current log position (*mark*) that is not below the given one, if this node knows
    such a position.
    """

    def __init__(self, forwarding: Forwarding, mark: Callable[[int], int | None]) -> None:
        self._forwarding = forwarding
        self._mark = mark
        self.is_in_doubt = False
        self._age_at_failure_s = math.inf

    def next_attempt(
        self, exchange: Exchange, error: DkvError, *, age_s: float, left_s: float, expects_leader: bool
    ) -> Attempt | None:
        """Return the next attempt, or None, after an error for which ``may_repeat`` is true. Raises ``Timeout``.

        ``age_s`` is the request's age, not counting its upload and its waits in this node's queues.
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
        """Whether a write that was refused with ``MarkExpired`` may be sent again with a new log position (*mark*).

        That is safe if no earlier attempt can have taken effect: the mark was merely old, as on a lagging follower. A
        request that waits for a lock may always be sent again, since it keeps its place in the queue or its granted
        lock. Delayed copies of the request still carry the old mark.
        """
        return (is_waiter or not self.is_in_doubt) and set(kinds_in(error)) == {MarkExpired}


def is_of_change(error: DkvError) -> bool:
    """Whether the error, for any command of the request, is of a kind that a retry at another leader may avoid."""
    return any(kind is not None and kind.is_of_change for kind in kinds_in(error))
