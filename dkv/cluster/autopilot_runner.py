"""Runs the autopilot, by which the leader promotes and removes members.

The module ``autopilot`` makes the decisions, and ``Membership`` carries out the changes of members.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

from dkv.cluster.autopilot import Autopilot, Decision, Kind
from dkv.cluster.membership import Membership
from dkv.directory import name_in
from dkv.errors import DkvError
from dkv.kv.state_machine import KeyValue
from dkv.raft.contracts import NodeId
from dkv.runtime.clock import Clock

if TYPE_CHECKING:
    from dkv.raft.replica import Replica

log = logging.getLogger(__name__)

POLL_INTERVAL_S: Final = 0.1
"""How often the autopilot runs while a member is waiting for its vote, or a change keeps failing.

A member must be stable for at least three of these intervals before it gets a vote.
"""

IDLE_INTERVAL_S: Final = 0.5
"""The autopilot's interval while nothing is pending. A change of the members or of gossip wakes it earlier."""

PROMOTE_S: Final = 600.0
"""The timeout for a new member to catch up with the log before it gets its vote.

It is long because a large snapshot takes minutes. If the member makes no progress, ``dkv.raft.membership_change`` gives
up earlier.
"""

REMOVE_S: Final = 10.0
"""The timeout for a removal (two log entries), and for raising the cluster's feature level (one log entry)."""

DECISIONS_MAX: Final = 32
"""How many decisions are kept for ``GET /nodes``. The log has all of them."""


class AutopilotRunner:
    """Runs the autopilot periodically while this node leads, and carries out and records its decisions.

    Every node must call ``run`` once, and ``follow`` after each iteration of the Raft loop.

    Invariant: the autopilot does not run while a join or a removal is in progress, no matter who has started it. A
    promotion does not block the autopilot. It runs in its own task, because the member may take minutes to catch up, or
    die meanwhile.
    """

    def __init__(
        self,
        membership: Membership,
        replica: Replica[KeyValue],
        new_autopilot: Callable[[], Autopilot],
        *,
        clock: Clock,
        wall_ms: Callable[[], int],
    ) -> None:
        """``new_autopilot`` is called each time that this node becomes the leader."""
        self._membership = membership
        self._replica = replica
        self._new_autopilot = new_autopilot
        self._clock = clock
        self._wall_ms = wall_ms
        self._autopilot: Autopilot | None = None
        self._decisions: deque[dict[str, str]] = deque(maxlen=DECISIONS_MAX)
        self._leads = asyncio.Event()
        self._promotions: dict[NodeId, asyncio.Task[None]] = {}

    def follow(self) -> None:
        if self._replica.is_leader:
            self._leads.set()

    async def until_leader(self) -> None:
        """Sleep until this node leads.

        A follower does not poll, because on an idle node each wake-up costs more than the check itself.
        """
        self._leads.clear()
        await self._leads.wait()

    def decisions(self) -> list[dict[str, str]]:
        """Return this node's latest decisions, each with ``at``, ``member``, ``decision`` and ``reason``."""
        return list(self._decisions)

    async def run(self) -> None:
        try:
            await self._poll_members()
        finally:
            for promotion in self._promotions.values():
                promotion.cancel()

    async def _poll_members(self) -> None:
        while True:
            if not self._replica.is_leader:
                self._autopilot = None
                await self.until_leader()
                continue
            self._membership.has_news.clear()
            pause_s = POLL_INTERVAL_S
            if not self._membership.is_changing:
                self._autopilot = self._autopilot or self._new_autopilot()
                pause_s = await self._evaluate(self._autopilot)
                await self._advance()
            with suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await self._membership.has_news.wait()

    async def _evaluate(self, autopilot: Autopilot) -> float:
        """Carry out the change that is due, if any, and return the pause until the next evaluation."""
        for member, promotion in list(self._promotions.items()):
            if promotion.done():
                self._promotions.pop(member).result()  # Raises a broken invariant, which ends the node.
        picture = self._membership.picture()
        evaluation = autopilot.evaluate(picture, self._clock.now(), self._promotions)
        for decision in evaluation.news:
            self.record(decision)
        change = evaluation.change
        if change is None:
            return IDLE_INTERVAL_S if {*picture.members} <= {*picture.voters} else POLL_INTERVAL_S
        if change.kind is Kind.PROMOTE:
            self._promotions[change.member] = asyncio.create_task(self._carry_out(autopilot, change))
        else:
            await self._carry_out(autopilot, change)
        return 0.0

    async def _advance(self) -> None:
        try:
            await self._membership.advance(self._clock.now() + REMOVE_S)
        except DkvError as error:
            log.info("the feature level was not raised: %s", error)

    async def _carry_out(self, autopilot: Autopilot, change: Decision) -> None:
        try:
            if change.kind is Kind.PROMOTE:
                await self._membership.promote(change.member, self._clock.now() + PROMOTE_S)
                log.info("%s is a voter", change.member)
            elif change.kind is Kind.DEMOTE:
                await self._membership.demote(change.member, self._clock.now() + REMOVE_S)
                log.info("%s is no longer a voter", change.member)
            else:
                await self._membership.expel(change.member, self._clock.now() + REMOVE_S)
        except DkvError as error:
            autopilot.failed(change)
            log.info("%s of %s failed: %s", change.kind, change.member, error)
            await asyncio.sleep(POLL_INTERVAL_S)

    def record(self, decision: Decision) -> None:
        """Log a decision, and keep it for ``decisions``."""
        at = datetime.fromtimestamp(self._wall_ms() / 1000, UTC).isoformat(timespec="milliseconds")
        name = name_in(decision.member)
        self._decisions.append({"at": at, "member": name, "decision": decision.kind, "reason": decision.reason})
        log.log(
            logging.WARNING if decision.kind is Kind.KEEP else logging.INFO,
            "autopilot: %s %s, because %s",
            decision.kind,
            decision.member,
            decision.reason,
        )
