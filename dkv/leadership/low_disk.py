"""Moves the leadership of Raft group 1 (the *home* group) away from a node whose disk is nearly full.

As long as such a node leads, it refuses to set keys, which affects the whole cluster. In a sharded cluster, the
balancer moves the leadership of the other groups for the same reason.
"""

import asyncio
import logging
from typing import Any, Final

from dkv.cluster.autopilot import Decision, Kind
from dkv.cluster.autopilot_runner import AutopilotRunner
from dkv.directory import name_in
from dkv.errors import DkvError
from dkv.leadership.transfers import Transfers
from dkv.raft.host import Host
from dkv.raft.replica import Replica
from dkv.raft.storage.space import REFUSALS, Room
from dkv.runtime.clock import Clock

POLL_INTERVAL_S: Final = 0.5
"""The interval at which the leader checks its disk."""

LOW_DISK_S: Final = 1.0
"""How long a leader's disk must be nearly full before a transfer: a checkpoint may be just about to free space."""

TENURE_S: Final = 5.0
"""The minimum time that a node leads before a transfer because of its disk. Without it, the leadership would pass
round and round when all disks are filling up.
"""

ASK_AGAIN_S: Final = 5.0
"""The pause before the next attempt, after no other voter had free space or the transfer failed."""

log = logging.getLogger(__name__)


class Tenure:
    """Decides when a leader whose disk is nearly full should look for a successor. One instance per term as leader."""

    def __init__(self, now: float) -> None:
        self._may_end_at = now + TENURE_S
        self.was_told = False
        """Whether the lack of a successor has been logged. It is logged only once."""
        self._low_disk_since: float | None = None

    def is_over(self, now: float, *, has_room: bool) -> bool:
        """Return whether this leader should look for a successor now, because its disk is nearly full.

        ``has_room`` says whether the disk has enough free space. After a result of True, the result is False for at
        least ``ASK_AGAIN_S``.
        """
        if has_room:
            self._low_disk_since = None
            return False
        self._low_disk_since = now if self._low_disk_since is None else self._low_disk_since
        if now < max(self._may_end_at, self._low_disk_since + LOW_DISK_S):
            return False
        self._may_end_at = now + ASK_AGAIN_S
        return True


class LowDisk:
    """Watches the disk while this node is the leader, and hands over the leadership if the disk is nearly full.

    ``GET /nodes`` lists these decisions together with those of the autopilot.
    """

    def __init__(
        self, host: Host, home: Replica[Any], transfers: Transfers, pilot: AutopilotRunner, clock: Clock
    ) -> None:
        self._host = host
        self._home = home
        self._transfers = transfers
        self._pilot = pilot
        self._clock = clock

    async def run(self) -> None:
        tenure: Tenure | None = None
        while True:
            if not self._home.is_leader:
                tenure = None
                await self._pilot.until_leader()
            else:
                tenure = tenure or Tenure(self._clock.now())
                room = self._host.space.room()
                if tenure.is_over(self._clock.now(), has_room=room is Room.ALL):
                    await self._transfer_leadership(tenure, f"its {REFUSALS[room]}")
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _transfer_leadership(self, tenure: Tenure, why: str) -> None:
        me = self._home.me
        try:
            successor = await self._transfers.for_low_disk()
        except DkvError as error:
            log.info("leadership transfer failed: %s", error)
            return
        if successor is not None:
            self._pilot.record(Decision(Kind.TRANSFER, successor, f"{name_in(me)} can hardly write: {why}"))
        elif not tenure.was_told:
            tenure.was_told = True
            self._pilot.record(Decision(Kind.KEEP, me, f"{why}; but no other voter is ready to lead"))
