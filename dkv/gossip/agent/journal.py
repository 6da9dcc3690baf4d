"""Gossip's log. Each line goes to the node's log and to the clients of ``serf monitor``.

Those clients get the line in the wording of HashiCorp's Serf agent.

Network traffic can cause any number of lines, so lines are rate-limited. If lines were dropped, the next line that is
written reports how many.
"""

import logging
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, Final

from dkv.gossip.rpc.subscriptions import LogLine, LogTail
from dkv.gossip.serf.events import Level, MemberChange, MemberEvent
from dkv.gossip.wire.particulars import Address

BURST_LINES: Final = 200
LINES_PER_S: Final = 20.0
"""The average number of gossip log lines allowed per second. Bursts of up to ``BURST_LINES`` lines are allowed.

One burst is enough to log 200 members that join at once. For heavy activity that lasts longer, the metrics are more
useful than the log.
"""

REFUSALS_S: Final = 5.0
"""The shortest interval between two lines about rejected packets and streams."""

_LEVELS: Final = {
    Level.DEBUG: logging.DEBUG,
    Level.INFO: logging.INFO,
    Level.WARN: logging.WARNING,
    Level.ERR: logging.ERROR,
}

_CHANGES: Final = {
    MemberChange.JOIN: ("joined", "EventMemberJoin"),
    MemberChange.LEAVE: ("left", "EventMemberLeave"),
    MemberChange.FAILED: ("failed", "EventMemberFailed"),
    MemberChange.UPDATE: ("changed its tags", "EventMemberUpdate"),
    MemberChange.REAP: ("is forgotten", "EventMemberReap"),
}

log = logging.getLogger("dkv.gossip")


class Journal:
    """Writes gossip's log lines, with a rate limit.

    ``now`` is the clock for the rate limit. ``wall_s`` returns the seconds since the epoch, for the lines' timestamps.
    The callback ``watch`` receives each line.
    """

    def __init__(self, now: Callable[[], float], wall_s: Callable[[], float], watch: Callable[[LogLine], None]) -> None:
        self.tail = LogTail()
        self._now = now
        self._wall_s = wall_s
        self._watch = watch
        self._room = float(BURST_LINES)
        self._counted_at = now()
        self._missing = 0
        self._refused = 0
        self._refusal_due = float("-inf")

    def write(self, level: Level, text: str, **fields: Any) -> None:
        """Write a line. ``fields`` appear only in the node's log."""
        self._put(level, text, f"agent: {text}", fields)

    def member(self, event: MemberEvent) -> None:
        """Log a change of a member's status or tags."""
        verb, serfs_name = _CHANGES[event.change]
        name = event.member.node
        address = event.member.address
        level = Level.WARN if event.change is MemberChange.FAILED else Level.INFO
        self._put(
            level,
            f"member {name} {verb}",
            f"serf: {serfs_name}: {name} {address.host}",
            {"member": name, "address": f"{address.host}:{address.port}", "status": event.member.status.name.lower()},
        )

    def refused(self, kind: str, source: Address | None, why: str) -> None:
        """Count a rejected packet or stream, and log it unless another was logged within ``REFUSALS_S``."""
        self._refused += 1
        if self._now() < self._refusal_due:
            return
        self._refusal_due = self._now() + REFUSALS_S
        whence = f" from {source.host}:{source.port}" if source else ""
        self.write(Level.WARN, f"not understood{whence}: {why}", kind=kind, count=self._refused)
        self._refused = 0

    def _put(self, level: Level, text: str, serfs_text: str, fields: dict[str, Any]) -> None:
        now = self._now()
        self._room = min(BURST_LINES, self._room + max(0.0, now - self._counted_at) * LINES_PER_S)
        self._counted_at = now
        if self._room < 1:
            self._missing += 1
            return
        self._room -= 1
        if self._missing:
            fields = {**fields, "missing_lines": self._missing}
            self._missing = 0
        log.log(_LEVELS[level], "gossip: %s", text, extra=fields)
        dated = datetime.fromtimestamp(self._wall_s(), UTC).strftime("%Y/%m/%d %H:%M:%S")
        line = LogLine(str(level), f"{dated} [{level}] {serfs_text}")
        self.tail.append(line)
        self._watch(line)
