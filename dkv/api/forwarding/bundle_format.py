"""The message types for *bundles*, the batches of forwarded writes in ``dkv.api.forwarding.bundles``.

Decoding relies on their type annotations, so this module is not compiled.
"""

from __future__ import annotations

from dkv.sharding.rpc import Request

Write = tuple[str, str, dict[str, str], bytes]
"""The method, target, headers and body that the forwarding node would send by HTTP."""

Answer = tuple[int, str, bytes]
"""The status, header lines and body that the leader would reply by HTTP."""

Answers = list[Answer | None]
"""One item for each write of a bundle. None means that the write had no effect, and must be sent by HTTP."""


class Bundle(Request, frozen=True):
    """A batch of forwarded writes for one Raft group.

    ``host`` and ``scheme`` are the values that the sender's HTTP connection would have.

    A bundle without writes is a probe of the link. A probe with an ``id`` fails unless the leader is serving the bundle
    with that id.
    """

    group: int
    host: str
    scheme: str
    writes: list[Write]
    id: str
