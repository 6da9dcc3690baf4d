"""Hedged requests: decides whether a call whose request is late sends a second one, and to which node. Does no I/O.

The first request stays open, and the first answer ends the call (Dean and Barroso, *The Tail at Scale*).

- A read that any node serves is also sent to a node that is answering quickly. This is charged to the client's budget
  for extra requests (``latencies``), unless the first node has stopped answering altogether. In an overloaded cluster
  every node answers and none is quick, so hedging adds no load there.
- A call that only the leader serves is sent again only if there is a new leader. That is a retry, and is not charged.
  The same goes for a follower that is to forward it, once other calls have found the leader unreachable.
- A poll that has no time for a retry, as at the end of a wait, stays open to the end. If it is for a key and its answer
  is overdue, a second node is asked too.
- A request usually times out after half of its call's time. It *stays open* instead, and the retry is sent beside it,
  if there is only one address or if it is a renewal. A renewal must get through a cluster that is slow as a whole,
  where each retry with half the time of the last would fail too. Other calls keep to half, so that an overloaded node
  refuses them in time, and does not get each of them twice.
- A renewal that a load balancer may have passed to a frozen node is sent again and again, since each *copy* may reach
  another node. One request stays open for a cluster that is only slow. A copy is soon given up.
- Behind a load balancer, a call with ``hedge_s`` is sent again after that time, for the same reason. Each further
  request waits longer, so that they do not fill a link that is only slow.
"""

from __future__ import annotations

from typing import Any, Final

from dkv.client.kernel.attempts import Attempt
from dkv.client.kernel.nodes import Nodes
from dkv.client.requests.calls import Call, Kind

OPEN_MAX: Final = 4
"""How many requests of one call may be open at once: enough for a forwarding node, the old leader, and two
elections.
"""

STALLED_S_MIN: Final = 0.2
STALLED_FACTOR: Final = 4.0
"""A node has *stalled* if it has answered no get for ``STALLED_FACTOR`` times the age at which a request counts as
late, and for at least ``STALLED_S_MIN``. A checkpoint or a garbage collection stops a healthy node for less than that.
"""

POLL_RETRY_S: Final = 0.5
"""The time that a second node gets to answer in place of an overdue poll."""

COPY_INTERVAL_S: Final = 0.2
COPIES_MIN: Final = 8
"""The interval between the copies of a renewal, unless renewals usually take longer, or fewer than ``COPIES_MIN`` would
fit into its timeout. With one of three nodes frozen, a copy on a new connection gets through in four of nine cases,
since its ping must too. The default ``Retry`` allows 20 attempts, which take 4 s. All fail once in 100,000.
"""

COPY_TIMEOUT_INTERVALS: Final = 2.0
"""A copy's timeout. So a renewal has two copies open at most."""

COPIES_ON_OLD_CONNECTIONS: Final = 4
"""A balancer of HTTP chooses a node for each request, so these first attempts take any idle connection. Later ones take
a new connection, for a balancer of TCP.
"""

_SNAPSHOT: Final = Kind.SNAPSHOT


def copy_interval_s(late_s: float, timeout_s: float) -> float:
    """Return when a renewal with this timeout is sent again, if calls like it count as late after ``late_s``."""
    return min(max(late_s, min(COPY_INTERVAL_S, timeout_s / COPIES_MIN)), timeout_s / 2)


def is_last_poll(call: Call[Any], left_s: float) -> bool:
    """Return whether ``call`` is a poll whose time beyond its wait is too short to be split between two attempts."""
    return call.wait_s > 0 and left_s < call.wait_s + 2 * POLL_RETRY_S


def may_overlap(call: Call[Any]) -> bool:
    """Return whether two requests of ``call`` may be open at once.

    That must be harmless even if the slower one reaches its node long after the call has ended.
    """
    return call.resendable and call.kind is not _SNAPSHOT


def second_node(nodes: Nodes, unanswered: list[Attempt], slot: int | None, now: float) -> str | None:
    """Return the node for another request, now that the last ``unanswered`` one is late; None to keep waiting."""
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
        has_stalled = last.node == leader and now - last.sent_at >= stalled_s(last)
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
