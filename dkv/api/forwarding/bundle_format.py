"""The messages of ``dkv.api.forwarding.bundles``. They are decoded by their types, so this module is not compiled."""

from __future__ import annotations

from dkv.sharding.rpc import Request

Write = tuple[str, str, dict[str, str], bytes]
"""The method, target, headers and body that the forwarding node would send by HTTP."""

Answer = tuple[int, str, bytes]
"""The status, header lines and body that the leader would reply by HTTP."""

Answers = list[Answer | None]
"""One item for each write. None says that the write had no effect, and has to be sent by HTTP."""


class Bundle(Request, frozen=True):
    """Writes for one Raft group. ``host`` and ``scheme`` are those that the sender's HTTP connection would have.

    A bundle without writes is a probe. If it has an ``id``, it fails unless the bundle with that id is being served.
    """

    group: int
    host: str
    scheme: str
    writes: list[Write]
    id: str
