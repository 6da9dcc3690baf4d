"""Forwards a small write for the lane, with callbacks in place of a task.

Behind a balancer most writes take this way, and a task with its coroutines would cost a sixth of the follower's time.

Invariant: this is one attempt like any of ``failover``, which goes on from every end but a success.
"""

from __future__ import annotations

from collections.abc import Callable

from dkv.api.exchange import Exchange
from dkv.api.forwarding.forwarder import Forwarder, Relayed
from dkv.client.requests.protocol import Reply
from dkv.client.requests.steps import Failed, Failure
from dkv.cluster.leader_changes import LeaderChanges, LeaderWait, replaced
from dkv.errors import DkvError, LeaderHint, NotLeader

OnEnd = Callable[[Relayed | DkvError], None]


class FirstAttempt:
    """Sends a write to the ``leader`` that ``refusal`` names. Unless cancelled, it later calls ``on_end`` once."""

    def __init__(
        self, forwarder: Forwarder, exchange: Exchange, refusal: NotLeader, leader: LeaderHint, on_end: OnEnd
    ) -> None:
        self._forwarder = forwarder
        self._exchange = exchange
        self._refusal = refusal
        self._leader = leader
        self._on_end = on_end
        self._abandon: Callable[[], None] | None = None
        self._wait: LeaderWait | None = None

    def begin(self, leader_changes: LeaderChanges, node: str, deadline: float) -> bool:
        """Return False, with nothing sent, if the write needs a task. ``node`` is this node."""
        group = self._refusal.group
        self._abandon = self._forwarder.submit(self._exchange, self._leader, node, deadline, group, self._on_outcome)
        if self._abandon is None:
            return False
        self._wait = leader_changes.watch(group, self._leader.id, self._on_replaced)
        return True

    def cancel(self) -> None:
        if self._abandon is not None:
            self._abandon()
        self._stop_waiting()

    def _stop_waiting(self) -> None:
        if self._wait is not None:
            self._wait.end()
        self._wait = None
        self._abandon = None

    def _on_replaced(self) -> None:
        self.cancel()
        self._on_end(replaced(self._leader.id))

    def _on_outcome(self, outcome: Reply | Failed) -> None:
        self._stop_waiting()
        if isinstance(outcome, Failed) and outcome.failure is Failure.NOT_SENT:
            self._on_end(self._refusal)  # So the write is forwarded as if for the first time.
        else:
            self._on_end(self._forwarder.end_of(self._exchange, self._leader, outcome))
