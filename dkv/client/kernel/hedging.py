"""Hedged requests: decides whether a call whose request is late sends a second one, and to which node. Does no I/O.

The first request stays open, and the first answer ends the call (Dean and Barroso, *The Tail at Scale*).

- A late read that any node can serve is also sent to a node that is answering fast. This is charged to the client's
  budget for extra requests (``latencies``), unless the first node has stopped answering altogether. In an overloaded
  cluster every node answers and none is fast, so hedging adds no load there.
- A call that only the leader serves is sent again only if there is a new leader. That is a retry, and is not charged.
  The call is also sent to a follower for forwarding, once other calls have found the leader unreachable.
- A long poll that has no time for a retry, as at the end of a wait, stays open until its deadline. If it waits for a
  key and its answer is overdue, a second node is asked too.
- A request usually times out after half of its call's time. If there is only one address, or the call is a renewal, the
  request *stays open* instead, and the retry is sent in parallel. A renewal must succeed even in a cluster that is slow
  as a whole, where each retry with half the time of the previous one would fail too. Other calls keep the limit of
  half, so that an overloaded node refuses them in time, and does not get each of them twice.
- A renewal that a load balancer may have passed to a frozen node is resent repeatedly, since each *copy* may reach
  another node. One request stays open, in case the cluster is only slow. The copies have short timeouts.
- Behind a load balancer, a call with ``hedge_s`` is sent again after that time, for the same reason. Each further
  request is sent after a longer wait, so that the requests do not fill a link that is only slow.
"""

from typing import Any, Final

from dkv.client.kernel.attempts import Attempt
from dkv.client.kernel.nodes import Nodes
from dkv.client.requests.calls import Call, Kind

OPEN_MAX: Final = 4
"""How many requests of one call may be open at once.

Four are enough for a call that outlasts two elections: one request to a forwarding node, one to the old leader, and one
to each of the two new leaders.
"""

STALLED_S_MIN: Final = 0.2
STALLED_FACTOR: Final = 4.0
"""A node counts as *stalled* if it has answered no get for an unusually long time.

That time is ``STALLED_FACTOR`` times the threshold at which a request counts as late, and at least ``STALLED_S_MIN``. A
checkpoint or a garbage collection stops a healthy node for less than that.
"""

POLL_RETRY_S: Final = 0.5
"""The time that is allowed for retrying a long poll at a second node, when the first node's answer is overdue."""

COPY_INTERVAL_S: Final = 0.2
COPIES_MIN: Final = 8
"""Behind a load balancer, an unanswered renewal is resent every ``COPY_INTERVAL_S``, to reach another node.

The interval is longer if renewals usually take longer. It is shortened so that at least ``COPIES_MIN`` such copies fit
into the renewal's timeout.

A copy on a new connection is preceded by a ping, and both must reach a working node. With one of three nodes frozen,
that succeeds in four of nine cases. By default a renewal has 20 attempts, which take 4 s. The chance that all of
them fail is 1 in 100,000.
"""

COPY_TIMEOUT_INTERVALS: Final = 2.0
"""The timeout of a resent renewal, as a multiple of the interval at which it is resent.

So at most two resent copies are open at a time.
"""

COPIES_ON_OLD_CONNECTIONS: Final = 4
"""How many attempts of a renewal may reuse an idle connection.

That is enough behind an HTTP load balancer, which chooses a node for each request. Later attempts open a new
connection, because a TCP load balancer chooses a node only once per connection.
"""

_SNAPSHOT: Final = Kind.SNAPSHOT


def copy_interval_s(late_s: float, timeout_s: float) -> float:
    """Return the interval at which an unanswered renewal is resent behind a load balancer.

    ``late_s`` is the time after which its answer counts as unusually late, and ``timeout_s`` is the renewal's timeout.
    """
    return min(max(late_s, min(COPY_INTERVAL_S, timeout_s / COPIES_MIN)), timeout_s / 2)


def is_last_poll(call: Call[Any], left_s: float) -> bool:
    """Whether ``call`` is a long poll that cannot be retried, because its wait takes up nearly all of ``left_s``."""
    return call.wait_s > 0 and left_s < call.wait_s + 2 * POLL_RETRY_S


def may_overlap(call: Call[Any]) -> bool:
    """Return whether two requests of ``call`` may be open at once.

    That is allowed only if it is harmless for the slower request to reach its node long after the call has ended.
    """
    return call.resendable and call.kind is not _SNAPSHOT


def second_node(nodes: Nodes, unanswered: list[Attempt], slot: int | None, now: float) -> str | None:
    """Return the node to which to send a hedged request, or None to keep waiting.

    Called when the call's newest request, the last in ``unanswered``, has become late.
    """
    last = unanswered[-1]
    asked = [attempt.node for attempt in unanswered]
    if last.call.at_leader:
        return _new_leader(nodes, last, asked, slot, now)
    other = nodes.choose(now, at_leader=False, slot=slot, avoid=asked, kind=last.call.kind)
    if other in asked or nodes.is_excluded(other, now, slot, last.call.kind):
        return None
    if last.call.wait_s:
        return other
    age_s = now - last.sent_at
    latency = nodes.latencies.of_node(other)
    is_silent = nodes.latencies.of_node(last.node).measured_at <= last.sent_at
    if is_silent and nodes.elections != last.elections:
        return other
    if latency.expected_s(now) > age_s / 2:
        return None
    if is_silent and age_s >= stalled_s(last):
        return other
    return other if not latency.is_suspect and nodes.latencies.spend() else None


def stalled_s(attempt: Attempt) -> float:
    return max(STALLED_S_MIN, STALLED_FACTOR * attempt.late_s)


def _new_leader(nodes: Nodes, last: Attempt, asked: list[str], slot: int | None, now: float) -> str | None:
    leader = nodes.leader if slot is None else nodes.routes.leaders.get(slot)
    has_new_term = slot is None and nodes.elections != last.elections
    if leader is not None and nodes.is_unreachable(leader):
        has_stalled = last.node == leader and last.waited_s(now) >= stalled_s(last)
        if not has_stalled and not has_new_term:
            return None
        follower = nodes.choose(now, at_leader=True, slot=slot, avoid=asked, kind=last.call.kind)
        return None if follower in asked else follower
    if has_new_term:
        # Ask the new leader even if it was asked before: it may still be forwarding that request to the old leader.
        return leader or nodes.choose(now, at_leader=False, avoid=asked)
    if leader is None or leader in asked or nodes.is_excluded(leader, now, slot, last.call.kind):
        return None
    return nodes.admit(leader)
