"""The message types for *bundles*, the batches of forwarded writes in ``dkv.api.forwarding.bundles``.

Decoding relies on their type annotations, so this module is not compiled.
"""

from dkv.sharding.rpc import Request

Write = tuple[str, str, dict[str, str], bytes]
"""One forwarded write: the method, target, headers and body of the equivalent HTTP request."""

Answer = tuple[int, str, bytes]
"""The leader's reply to one forwarded write: the status, header lines and body of the equivalent HTTP response."""

Answers = list[Answer | None]
"""One item for each write of a bundle. None means that the write had no effect, and must be sent by HTTP."""


class Bundle(Request, frozen=True):
    """A batch of forwarded writes for one Raft group.

    ``host`` and ``scheme`` are the values that the sender's HTTP connection would have.

    A bundle without writes is a *probe*, which tests the link. A probe may carry the ``id`` of an earlier bundle. It
    then succeeds only if the leader is still working on that bundle.
    """

    group: int
    host: str
    scheme: str
    writes: list[Write]
    id: str
