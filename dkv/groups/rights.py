"""Makes a revoked token stop working in all groups, though only home knows of tokens.

A change of a token is answered when every member has applied it, or else after the time in which a node that is cut off
from home notices that. Such a node serves no keys as long as it knows any token.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from dkv.access import ROW_PREFIX
from dkv.errors import NoLeader
from dkv.groups.atlas import Atlas
from dkv.groups.calls import Request
from dkv.groups.tasks import outcomes, successes
from dkv.kv.commands import Row


class CatchUp(Request, frozen=True):
    """Answer once all is applied that home has committed."""


class Rights:
    """``notice_s``: how long a node takes at most to notice that it hears no leader."""

    def __init__(self, atlas: Atlas, notice_s: float) -> None:
        self._atlas, self._notice_s = atlas, notice_s
        self._system: Mapping[str, Row] = {}
        self._has_tokens = False
        atlas.calls.serve(CatchUp, lambda _, deadline: atlas.confirm(deadline))

    def follow(self) -> None:
        """After each turn."""
        system = self._atlas.home.replica.machine.system
        if system is not self._system:
            self._system, self._has_tokens = system, any(key.startswith(ROW_PREFIX) for key in system)

    def check(self) -> None:
        """Raises ``NoLeader``."""
        if self._has_tokens and self._atlas.home.router.view().leader is None:
            raise NoLeader(
                "This node hears no leader of group 1, so it cannot know which tokens hold. Nothing was done; ask "
                "another node, or again shortly.",
                retry_after_s=0.1,
            )

    async def spread(self) -> None:
        atlas = self._atlas
        until, members = atlas.clock.now() + self._notice_s, [each.identity for each in atlas.directory.members()]
        ends = await outcomes({node: atlas.calls.ask(node, CatchUp(), type(None), until) for node in members})
        if len(successes(ends)) < len(members):
            await asyncio.sleep(atlas.clock.until(until))
