"""Access control: admits or refuses a request by its use of TLS, the cluster that it names, and its access token.

A node requires tokens if it has root tokens, or if the cluster's state holds any token. So a node that was started
without ``--token-file`` by mistake does not bypass them.

Tokens are stored in the replicated state, and a node's copy of that may be stale. Therefore:

- An unknown token is refused only after a linearizable read has brought the node up to date.
- An admin's token is accepted for an admin route only after such a read.
- A read's token is checked again when the answer is ready. So nothing that was written after a token's revocation is
  shown to that token.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import msgspec
from mypy_extensions import mypyc_attr

from dkv.api.exchange import AUTHORIZATION, CLUSTER, CLUSTER_STRICT, MARK, STAMP, Exchange
from dkv.api.parameters import parse_flag
from dkv.api.routing import Need
from dkv.api.stamps import ID_BYTES, Stamp, parse_stamp
from dkv.errors import BadRequest, Forbidden, MarkExpired, NoLeader, TlsRequired, TooLarge, Unauthorized
from dkv.kv import features
from dkv.kv.batches import BATCH_BYTES_MAX, validate_request
from dkv.kv.commands import NO_MARK, Command, MarkedId, Op, Row, text_of
from dkv.protocol import cluster_header, marks
from dkv.protocol.auth import ANYBODY, ROOT, ROW_PREFIX, Grant, TokenRow, bearer, hash_of
from dkv.protocol.levels import Level
from dkv.runtime.metrics import Metrics
from dkv.store.store import Store

HEADERS_KEPT_MAX: Final = 16_384
"""The size limit of the cache of valid ``Authorization`` headers, which saves hashing each request's token. It is above
the maximum number of tokens.
"""

MARK_AHEAD_MS_MAX: Final = 365 * 86_400_000
"""How far a request's mark (``X-DKV-Mark``, a time on the log's clock) may be ahead of this node's current mark.

The log's clock stops while no node runs, so a legitimate mark can be ahead by the length of a long outage. The cluster
advances its own marks past such a mark, so without a limit one request could exhaust the range of marks.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Policy:
    """A node's own settings for access. ``root_tokens`` returns a new object whenever the tokens have changed."""

    root_tokens: Callable[[], Sequence[str]] = tuple
    allows_anonymous: bool = False
    allows_plain_http: bool = True
    guards_probes: bool = False


@mypyc_attr(native_class=False)
class UnknownToken(Unauthorized):
    """The token is not in this node's state, but a newer state may have it."""


_decode: Final = msgspec.json.Decoder(TokenRow).decode
_replace: Final = msgspec.structs.replace
_fields: Final = msgspec.structs.astuple
_GET: Final = Op.GET


def token_rows(system: Mapping[str, Row]) -> dict[str, TokenRow]:
    """Return the tokens among the system rows (dkv's own keys in the replicated state), by name."""
    return {key[len(ROW_PREFIX) :]: _decode(row.value) for key, row in system.items() if key.startswith(ROW_PREFIX)}


def check_commands(grant: Grant, commands: Iterable[Command]) -> None:
    """Raise ``Forbidden`` unless the grant allows all of the commands."""
    for command in commands:
        if not command.key.startswith(grant.writable):
            if command.op is _GET:
                grant.check_read((command.key,))
            else:
                grant.check_write(command.key)


def _marked(command: Command, name: str, mark: int) -> Command:
    """Return the command with ``mark`` added to its idempotency id, and the token's ``name`` too unless it is empty."""
    op, key, value, cas, ttl_ms, id = _fields(command)
    return Command(op, key, value, cas, ttl_ms, MarkedId((name, id) if name else id, mark)) if id else command


class Guard:
    """Checks a node's requests against the access tokens, and keeps the idempotency ids of different tokens apart."""

    def __init__(
        self,
        store: Store,
        policy: Policy,
        metrics: Metrics,
        *,
        has_tls: bool,
        is_forwardable: Callable[[Exchange], bool],
    ) -> None:
        self._is_forwardable = is_forwardable
        self._store, self._policy, self._metrics, self._has_tls = store, policy, metrics, has_tls
        self._system: Mapping[str, Row] | None = None
        self._roots: Sequence[str] = ()
        self._by_hash: dict[str, Grant] = {}
        self._by_header: dict[str, Grant] = {}
        self._scopes_ids = self._takes_marks = self._takes_stamps = False
        self._last_mark = ("0", marks.EARLIEST)
        """The last accepted ``X-DKV-Mark`` header and its parsed value. Most requests within 0.1 s have the same
        mark.
        """

    def grants(self) -> Mapping[str, Grant]:
        """The grants by the hashes of their tokens. A new object is returned whenever they may have changed."""
        system, roots = self._store.keys.system(), self._policy.root_tokens()
        if system is not self._system or roots is not self._roots:
            self._by_hash = {row.sha256: Grant(name, row.rights) for name, row in token_rows(system).items()}
            self._by_hash |= {hash_of(token): ROOT for token in roots}
            self._system, self._roots, self._by_header = system, roots, {}
            self._scopes_ids = features.level_in(system) >= features.SCOPED_IDS
            self._takes_marks = features.level_in(system) >= features.MARKED_CALLS
            self._takes_stamps = features.level_in(system) >= features.TRANSIENT_IDS
        return self._by_hash

    def grant_of(self, header: str) -> Grant:
        """The grant of an ``Authorization`` header, by this node's current state. Raises ``Unauthorized``."""
        if not self.grants():
            return ANYBODY
        return self._by_header.get(header) or self._look_up(header)

    def _look_up(self, header: str) -> Grant:
        token = bearer(header)
        if not token:
            if self._policy.allows_anonymous:
                return ANYBODY
            raise Unauthorized(
                "This cluster asks for a token, and the request has none. Nothing was done; send the header "
                "Authorization: Bearer TOKEN, or give dkv --token-file."
            )
        digest = hash_of(token)
        grant = self._by_hash.get(digest)
        if grant is None:
            raise UnknownToken(
                f"The token whose SHA-256 begins with {digest[:8]} was revoked, or is not this cluster's. Nothing was "
                "done; an admin makes a new one with dkv token create."
            )
        if len(self._by_header) >= HEADERS_KEPT_MAX:
            self._by_header.clear()
        self._by_header[header] = grant
        return grant

    def identify(self, exchange: Exchange) -> None:
        """Set the exchange's grant. Raises ``TlsRequired``, ``WrongCluster`` or ``Unauthorized``."""
        if self._has_tls and exchange.scheme != "https":
            if not self._policy.allows_plain_http:
                raise TlsRequired(
                    "This node serves HTTPS only. Nothing was done; write https://, or give dkv --tls-ca."
                )
            self._metrics.plain_requests += 1
        headers = exchange.headers
        if CLUSTER in headers and headers[CLUSTER] != self._store.keys.cluster:
            is_strict = parse_flag(cluster_header.STRICT_HEADER, headers.get(CLUSTER_STRICT, "0"))
            cluster_header.check(headers[CLUSTER], self._store.keys.cluster, is_strict=is_strict)
        exchange.grant = grant = self.grant_of(headers.get(AUTHORIZATION, ""))
        if grant is ANYBODY and self._by_hash:
            self._metrics.anonymous_requests += 1

    def renew_grant(self, exchange: Exchange) -> None:
        """Check the token again after a wait for a body or a turn, since it may have been revoked meanwhile."""
        exchange.grant = self.grant_of(exchange.headers.get(AUTHORIZATION, ""))

    async def admit(self, exchange: Exchange, need: Need, timeout_s: float) -> None:
        """Check that the request has the authorization that its route needs.

        Where a stale copy of the tokens could give the wrong answer, do a linearizable read first. Raises
        ``Forbidden``, and the errors of ``identify`` and of that read.
        """
        if need is Need.ADMIN_TO_CHANGE:
            need = Need.TOKEN if exchange.method in ("GET", "HEAD") else Need.ADMIN
        if need is Need.NOTHING or (need is Need.PROBE and not self._policy.guards_probes):
            return
        try:
            self.identify(exchange)
            is_sure = need is not Need.ADMIN or exchange.grant in (ROOT, ANYBODY)
        except UnknownToken:
            is_sure = False
        if not is_sure:
            await self._store.keys.read((), Level.LINEARIZABLE, deadline=exchange.deadline(timeout_s))
            self.identify(exchange)
        if need is Need.ADMIN and not exchange.grant.is_admin:
            route = f"{exchange.method} {exchange.meter.template}"
            raise Forbidden(f"{route} is for admins, and token {exchange.grant.name} is not one. Nothing was done.")
        if not is_sure and need is Need.ADMIN and exchange.content is None and not exchange.is_read:
            await exchange.body()  # A caller must not keep its rights past a revocation by holding its body back.
            await self.admit(exchange, need, timeout_s)

    def scoped(self, exchange: Exchange, commands: Sequence[Command]) -> Sequence[Command]:
        """Return the commands as they go into the log, with the token's name and the mark added to each idempotency id.

        The name keeps the ids of different tokens apart. All root tokens share one name. The mark is the request's
        ``X-DKV-Mark``, or that of its stamp. Raises ``BadRequest``, ``MarkExpired``, ``NotLeader`` or ``NoLeader``.

        Every write passes through here, so from here on the request counts as submitted.
        """
        is_first = not exchange.progress.is_submitted  # The claim of a lock is a second write of one request.
        exchange.progress.is_submitted = True
        name = exchange.grant.name if self._scopes_ids and exchange.grant is not ANYBODY else ""
        header = exchange.headers.get(MARK)
        if header is None and is_first and (stamp := exchange.stamp or self._stamp(exchange, commands, name)):
            exchange.stamp = stamp
            return stamp.on(commands, name)
        if header is not None and any([each.id for each in commands]):  # noqa: C419 - faster for a single command
            mark = self._mark_in(header)
            if self._takes_marks:
                return [_marked(each, name, mark) for each in commands]
        elif len(commands) > 1 and self._takes_marks and (commands[0].id or commands[-1].id):
            return [_marked(each, name, NO_MARK) for each in commands]  # A ``MarkedId`` may be stored packed.
        if not name:
            return commands
        return [_replace(each, id=(name, text_of(each.id))) if each.id else each for each in commands]

    def _stamp(self, exchange: Exchange, commands: Sequence[Command], name: str) -> Stamp | None:
        """Return the stamp that came with the request, or a new one if the write may go to another node."""
        if STAMP in exchange.headers:
            stamp = parse_stamp(exchange.headers[STAMP])
            if not self._takes_stamps:
                self._refuse_early(features.TRANSIENT_IDS)
            self._mark_in(str(stamp.mark))
            return stamp
        keys = self._store.keys
        view = keys.view()
        leads_all = not view.shards and view.leader is not None and view.leader.id == view.node
        if leads_all or not self._takes_stamps or not self._is_forwardable(exchange):
            return None
        stamp = Stamp(os.urandom(ID_BYTES).hex(), keys.mark() or marks.EARLIEST)
        if len(exchange.content or b"") > BATCH_BYTES_MAX // 2:
            try:
                validate_request(stamp.on(commands, name))
            except TooLarge:  # A batch that just fits into an entry is sent once, without ids.
                return None
        return stamp

    def _refuse_early(self, level: int) -> None:
        self._store.keys.check_leader()
        raise NoLeader(
            f"This node's log has not come to feature level {level}, from which the request's mark is. Nothing was "
            "done; ask again in a moment, or another node.",
            retry_after_s=0.05,
        )

    def _mark_in(self, header: str) -> int:
        if header == self._last_mark[0]:
            return self._last_mark[1]
        mark = marks.parse(header)
        if mark is None:
            raise BadRequest(
                f"{marks.HEADER} is {header[:40]!r}; it must be the number that a reply had in this header before the "
                "call began. Nothing was done."
            )
        if mark != marks.EARLIEST and not self._takes_marks:
            # The request has a real mark, but this node has not applied the feature level for marks yet. Ignoring the
            # mark would be unsafe: the cluster could later forget the id, and not notice that a retry is too old.
            self._refuse_early(features.MARKED_CALLS)
        if mark > (self._store.keys.mark() or 0) + MARK_AHEAD_MS_MAX:
            refusal = MarkExpired(
                f"The mark {mark} is more than a year ahead of this cluster's log, so the node cannot judge it. This "
                "attempt was not applied, and an earlier one may have been. Take marks from this cluster's replies."
            )
            refusal.floor = 0
            raise refusal
        self._last_mark = (header, mark)
        return mark

    def check_read(self, exchange: Exchange, keys: Iterable[str]) -> None:
        """Check a read against the token's current rights. Raises ``Unauthorized`` or ``Forbidden``."""
        grant = self.grant_of(exchange.headers.get(AUTHORIZATION, ""))
        if not grant.is_admin:
            grant.check_read(keys)
