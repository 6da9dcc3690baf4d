"""Finds another node whose history of changes goes back further than this node's.

The HTTP routes use this before they refuse a watch as compacted. A node's history may be shorter than others' because
it was sent a snapshot, or because it ran a version that kept no history. Thousands of watchers may then need the search
at once. So the other nodes are asked once on behalf of all, and their answers are cached briefly.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from dkv.directory import Directory
from dkv.errors import DkvError, LeaderHint
from dkv.runtime.clock import Clock

KNOWN_S = 1.0
"""How long other nodes' answers about the extent of their histories are cached.

A history that went back far enough a moment ago usually still does.
"""

ASK_S = 1.0
"""The timeout for the other nodes' answers. A slower node would not help a watcher."""


class HistorySearch:
    """Asks the other members how far back their histories go. ``call`` sends a request
    (``dkv.api.forwarding.peer_calls``)."""

    def __init__(self, directory: Directory, call: Callable[..., Awaitable[Any]], clock: Clock) -> None:
        self._directory = directory
        self._call = call
        self._clock = clock
        self._known: list[tuple[int, LeaderHint]] = []
        self._known_until = float("-inf")
        self._lock = asyncio.Lock()

    async def find(self, index: int, deadline: float) -> LeaderHint | None:
        """Return the node whose history goes back furthest, if it has the changes after the entry at ``index``."""
        async with self._lock:
            if self._clock.now() >= self._known_until:
                await self._ask(deadline)
        found = min(self._known, key=lambda each: each[0], default=None)
        return found[1] if found is not None and found[0] <= index else None

    async def _ask(self, deadline: float) -> None:
        me = self._directory.me
        others = [member for member in self._directory.members() if member.identity != me.identity]
        until = min(deadline, self._clock.now() + ASK_S)
        answers = await asyncio.gather(*(self._oldest(member.rest, until) for member in others))
        self._known = [
            (oldest, LeaderHint(member.name, member.rest))
            for oldest, member in zip(answers, others, strict=True)
            if oldest is not None
        ]
        self._known_until = self._clock.now() + KNOWN_S

    async def _oldest(self, rest: str, deadline: float) -> int | None:
        """Return the index at which a node's history begins, or None if it does not answer or keeps no history."""
        try:
            status = await self._call(rest, "GET", "/status", None, deadline)
        except DkvError:
            return None
        history = status.get("history") if isinstance(status, dict) else None
        oldest = history.get("oldest") if isinstance(history, dict) else None
        return oldest if isinstance(oldest, int) else None
