"""Reconnects gossip to the members that Raft can reach but gossip does not know.

Gossip remembers its members in a file that is not flushed. After a power loss of all nodes, every node's gossip may
have forgotten all the others, while the directory (the member list replicated by Raft) still names them all.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

import msgspec

from dkv.cluster.gossip_agent import GossipAgent
from dkv.cluster.member_queries import Call
from dkv.directory import Directory
from dkv.errors import DkvError
from dkv.protocol.addresses import parse_address
from dkv.raft.contracts import NodeId
from dkv.runtime.clock import Clock

POLL_INTERVAL_S: Final = 5.0
"""The interval at which a node looks for members that Raft reaches but gossip does not know.

It is long enough for gossip to find the members that it remembers before the first check.
"""
CALL_S: Final = 3.0

log = logging.getLogger(__name__)


class _Gossip(msgspec.Struct):
    address: str


class _Status(msgspec.Struct):
    gossip: _Gossip


async def repair_gossip(
    directory: Directory, is_up: Callable[[NodeId], bool], gossip: GossipAgent, call: Call, clock: Clock
) -> None:
    """Check periodically for members that have a Raft link but are unknown to gossip, and contact them by gossip.

    The replicated member list has no gossip addresses, so each such member is first asked for its gossip address over
    HTTP. Runs until cancelled.
    """
    while True:
        await asyncio.sleep(POLL_INTERVAL_S)
        known = {view.name for view in gossip.members()}
        for member in [each for each in directory.members() if each.name not in known and is_up(each.identity)]:
            try:
                status = await call(member.rest, "GET", "/status", None, clock.now() + CALL_S)
                gossip.call_at(parse_address(msgspec.convert(status, _Status).gossip.address))
            except (DkvError, ValueError) as error:
                log.debug("%s did not report its gossip address: %s", member.name, error)
