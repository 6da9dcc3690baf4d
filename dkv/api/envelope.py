"""Makes HTTP responses: adds the headers that every reply carries, and turns errors into statuses and bodies.

Invariants:

- Every status except 2xx and 304 has a JSON body with ``error``, ``code``, ``outcome``, ``retryable``, ``request_id``,
  and ``leader`` if it is known. No 2xx contains an error, except in the last event of a watch.
- The ``outcome`` follows from how far the request got (``dkv.protocol.progress``).
- No reply may be cached, since a cache would answer linearizable reads with stale values.
"""

import math
import time
from email.utils import formatdate
from typing import Any, Final

import msgspec

from dkv import slots
from dkv.api.events import is_event_source, put_off
from dkv.api.exchange import Exchange
from dkv.api.response import EVENTS, JSON, Response
from dkv.errors import Busy, DkvError, LeaderHint, NoLeader, NotLeader, Unauthorized, WrongCluster
from dkv.kv.log_clock import MARK_STEP_MS
from dkv.protocol import marks
from dkv.protocol.error_body import document_of
from dkv.protocol.levels import Level
from dkv.store.contract import View
from dkv.store.store import Store

RETRY_AFTER_S: Final = 1.0
"""The ``Retry-After`` of a 429 or 503 whose error names no time. An election takes about this long."""

_MARK_KEPT_S: Final = MARK_STEP_MS / 2000
_LATER: Final = frozenset({429, 503})
_CLOSING: Final = frozenset({"REQUEST_TIMEOUT", "SHUTTING_DOWN"})
_EFFECTIVE: Final[dict[Level | None, str]] = {
    None: "",
    **{level: f"X-DKV-Effective-Level: {level.value}\r\n" for level in Level},
}
_encode: Final = msgspec.json.Encoder().encode


class Envelope:
    """Makes every response of one node, and caches the header lines that they share."""

    def __init__(self, store: Store) -> None:
        self._store = store

        self._shared = ""
        """The cached text of the header lines that all replies share.

        It is built from ``_date``, ``_node_headers`` and ``_mark``. It ends with "X-DKV-Index: ", so that each reply
        only has to append its index.
        """
        self._seen: View | None = None
        """The snapshot of the node's status (``View``) from which the cached headers ``_shared`` were built.

        None forces a rebuild for the next reply.
        """
        self._composed = 0.0
        """When the cached headers ``_shared`` were built. This is wall-clock time, which can jump backwards.

        The other times in this class are wall-clock times too.
        """
        self._kept_s = 0.0
        """How long ``_shared`` stays valid after it was built."""
        self._index = 0
        self._index_text = ""
        """The node's applied log index when the cached headers were built, as a number and as text.

        Most replies carry this index, so it is formatted only once.
        """

        self._date = ""
        self._second = 0.0
        """The cached value of the ``Date`` header, and the same time in whole seconds since the epoch."""

        self._node_headers = ""
        """The cached header lines that name the node, cluster, leader and term. They seldom change."""
        self._cluster = ""
        self._leader: LeaderHint | None = None
        self._term = -1
        self._shards = 0
        """The cluster, leader, term and shard count from which the cached ``_node_headers`` were built.

        The term starts as -1, which differs from any real term, so the first reply builds the headers.
        """

        self._mark = ""
        """The cached ``X-DKV-Mark`` header line, or "" while the store has no value for it."""
        self._marked = 0.0
        """When the value of the ``X-DKV-Mark`` header was last read from the store.

        0 means that it is read again the next time the cached headers are rebuilt.
        """

    def reply(
        self,
        exchange: Exchange,
        body: bytes,
        *,
        status: int = 200,
        index: int | None = None,
        level: Level | None = None,
        content_type: str = JSON,
        extra: str = "",
        close: bool = False,
    ) -> Response:
        """Make a response with this body and the ``extra`` header lines.

        ``index`` is sent as ``X-DKV-Index``, the index of the state that the reply describes. It defaults to this
        node's applied index.
        """
        content = f"Content-Type: {content_type}\r\nContent-Length: {len(body)}\r\n"
        return Response(status, self.head(exchange, content, index, level, extra), body, closes=close)

    def head(
        self, exchange: Exchange, content: str, index: int | None = None, level: Level | None = None, extra: str = ""
    ) -> str:
        """Return the header lines of a reply. ``content`` has the lines that describe the body, which may be
        a stream.
        """
        view = self._store.keys.view()
        now = time.time()
        if view is not self._seen or not 0.0 <= now - self._composed < self._kept_s:
            self._compose(view, now)
        shown = self._index_text if index is None or index == self._index else str(index)
        return f"{content}{self._shared}{shown}\r\nX-Request-Id: {exchange.request_id}\r\n{_EFFECTIVE[level]}{extra}"

    def not_modified(self, exchange: Exchange, *, index: int, level: Level, extra: str) -> Response:
        """Make a 304, which has no content, and so no content type or length (RFC 9110 §8.6)."""
        return Response(304, self.head(exchange, "", index, level, extra), b"")

    def json(self, exchange: Exchange, document: Any, status: int = 200) -> Response:
        """Make a response with any JSON document, for the routes that need not be fast."""
        return self.reply(exchange, _encode(document), status=status)

    def error(self, exchange: Exchange, error: DkvError, extra: str = "") -> Response:
        """Make the response for an error, with the ``extra`` header lines."""
        error = exchange.attempt.judge(error)
        if isinstance(error, NotLeader) and not self._leads_elsewhere(error.leader):
            error = NoLeader("This node is not the leader, and does not know yet which one is. Nothing was done.")
        if error.retryable and is_event_source(exchange) and not isinstance(error, WrongCluster):
            return self.reply(exchange, put_off(error), content_type=EVENTS, close=True)
        if isinstance(error, NotLeader):
            assert error.leader is not None
            extra += f"Location: {exchange.scheme}://{error.leader.rest}{exchange.onward_target}\r\n"
        if isinstance(error, Unauthorized):
            extra += 'WWW-Authenticate: Bearer realm="dkv"\r\n'
        wait_s = RETRY_AFTER_S if error.retry_after_s is None and error.status in _LATER else error.retry_after_s
        if wait_s is not None:  # The header has only whole seconds (RFC 9110 §10.2.3), so the body has the exact time.
            extra += f"Retry-After: {max(1, math.ceil(wait_s))}\r\n"
        document = document_of(error, exchange.attempt.outcome_of(error), exchange.request_id, wait_s)
        if error.floor is not None:
            document["mark"] = self._store.keys.mark(error.floor)
            self._seen = None
            self._marked = 0.0
        # The unread rest of a refused body must not be taken for the next request.
        # A busy node drops it and keeps the connection, since the caller's return would cost it a handshake.
        stays_in_step = exchange.is_read or (isinstance(error, Busy) and exchange.is_arriving)
        close = error.code in _CLOSING or not stays_in_step
        return self.reply(exchange, _encode(document), status=error.status, extra=extra, close=close)

    def _leads_elsewhere(self, leader: LeaderHint | None) -> bool:
        """Whether the leader is known and is another node. A redirect to this node itself would loop forever."""
        return leader is not None and leader.id != self._store.keys.view().node

    def _compose(self, view: View, now: float) -> None:
        """Rebuild the cached header lines that all replies share.

        The lines stay valid until one of three things happens: the store's ``View`` changes, as it does with each
        applied entry; the ``X-DKV-Mark`` header is due for a refresh; or the next second begins, which changes
        ``Date``.
        """
        is_same_term = view.term == self._term and self._store.keys.cluster == self._cluster
        if not is_same_term or view.leader is not self._leader or view.shards != self._shards:
            self._compose_node_headers(view)
        if not 0.0 <= now - self._second < 1.0:
            self._second, self._date = float(int(now)), formatdate(int(now), usegmt=True)
        self._seen, self._index, self._index_text = view, view.applied_index, str(view.applied_index)
        if not 0.0 <= now - self._marked < _MARK_KEPT_S:
            mark = self._store.keys.mark()
            self._mark = "" if mark is None else f"{marks.HEADER}: {mark}\r\n"
            self._marked = now if mark else 0.0  # Do not cache mark 0, so the first real mark is sent at once.
        self._composed = now
        self._kept_s = min(_MARK_KEPT_S, self._second + 1.0 - now)
        self._shared = f"Date: {self._date}\r\n{self._node_headers}{self._mark}X-DKV-Index: "

    def _compose_node_headers(self, view: View) -> None:
        self._leader = view.leader
        self._term = view.term
        self._shards = view.shards
        leader = f"X-DKV-Leader: {view.leader.id}\r\n" if view.leader is not None else ""
        label = self._cluster = self._store.keys.cluster
        cluster = f"X-DKV-Cluster: {label}\r\n" if label else ""
        if view.shards:
            cluster += f"{slots.HEADER}: {view.shards}\r\n"
        self._node_headers = (
            f"X-DKV-Node: {view.node}\r\n{cluster}{leader}X-DKV-Term: {view.term}\r\nCache-Control: no-store\r\n"
        )
