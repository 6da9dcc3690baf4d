"""A real store for an edge, which serves every kind of request."""

from dkv.kv import features
from tests.dkv.api.watching import Watched
from tests.dkv.conftest import Inside


async def at_latest_level(inside: Inside) -> Watched:
    node = Watched(inside)
    await node.set(features.KEY, value=str(features.LATEST))
    return node
