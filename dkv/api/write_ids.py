"""Prepares a write's commands for the Raft log: their idempotency ids, and the notes that travel with those.

See ``dkv.kv.idempotency`` and ``dkv.kv.versions``.
"""

import os
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import msgspec

from dkv.api.exchange import MARK, STAMP, Exchange
from dkv.api.guard import Guard
from dkv.api.stamps import ID_BYTES, Stamp, parse_stamp
from dkv.errors import BadRequest, MarkExpired, NoLeader, TooLarge
from dkv.kv import features
from dkv.kv.batches import BATCH_BYTES_MAX, validate_request
from dkv.kv.commands import NO_MARK, Command, MarkedId, Row, text_of
from dkv.protocol import marks
from dkv.protocol.auth import ANYBODY, UNCONFIRMED_ROOT
from dkv.store.store import Store

MARK_AHEAD_MS_MAX: Final = 365 * 86_400_000
"""How far the timestamp in a request's ``X-DKV-Mark`` may be ahead of this node's own such timestamp.

The limit is generous because the cluster's clock stops while no node runs. So a legitimate value can be ahead by the
length of a long outage. A limit is still needed, because the cluster advances its own timestamps past any value that it
accepts. One huge value could otherwise exhaust their range.
"""

IDS_PER_DRAW: Final = 128
"""How many random ids for forwarded writes are generated with one system call."""

_replace: Final = msgspec.structs.replace
_fields: Final = msgspec.structs.astuple


def _marked(command: Command, name: str, mark: int) -> Command:
    """Return the command with its idempotency id extended by the timestamp ``mark`` and the access token's ``name``.

    An empty ``name`` is left out. A command without an id is returned unchanged.
    """
    op, key, value, cas, ttl_ms, id = _fields(command)
    return Command(op, key, value, cas, ttl_ms, MarkedId((name, id) if name else id, mark)) if id else command


class WriteIds:
    """Adds idempotency ids to one node's writes. ``is_forwardable`` returns whether a request may be forwarded."""

    def __init__(
        self, store: Store, guard: Guard, is_forwardable: Callable[[Exchange], bool], wall_us: Callable[[], int]
    ) -> None:
        self._wall_us = wall_us
        self._store = store
        self._guard = guard
        self._is_forwardable = is_forwardable
        self._system: Mapping[str, Row] | None = None
        self._scopes_ids = self._takes_marks = self._takes_stamps = False
        self._unused_ids: list[str] = []
        self._last_mark = ("0", marks.EARLIEST)
        """The last accepted ``X-DKV-Mark`` header and its parsed value. Most requests within 0.1 s have the same
        mark.
        """

    def attach(self, exchange: Exchange, commands: Sequence[Command]) -> Sequence[Command]:
        """Return the commands ready for the Raft log, with two things added to each idempotency id.

        The first is the name of the request's access token, which keeps the ids of different tokens apart. All root
        tokens share one name. The second is the *mark*, a cluster timestamp. It comes from the request's
        ``X-DKV-Mark``, or from the ``Stamp`` that a forwarding node has added. A command that may change a kept key
        also gets a ``Note``.

        Every write passes through this method, so it also records that the request has been submitted, and stops
        the write of an unconfirmed root token. That comes last, because the write needs its stamp if it is forwarded.
        Raises ``BadRequest``, ``MarkExpired``, ``NotLeader``, ``NoLeader`` or ``Unconfirmed``.
        """
        exchange.attempt.is_submitted = True
        prepared = self._with_ids(exchange, commands)
        retentions = self._store.keys.retentions()
        if retentions.prefixes and retentions.may_concern(commands):
            exchange.attempt.may_be_recorded = True
            prepared = retentions.noted(prepared, exchange.author(), self._wall_us())
        if exchange.grant is UNCONFIRMED_ROOT:
            self._guard.check_unconfirmed_write(commands)
        return prepared

    def _with_ids(self, exchange: Exchange, commands: Sequence[Command]) -> Sequence[Command]:
        self._follow_feature_level()
        name = exchange.grant.name if self._scopes_ids and exchange.grant is not ANYBODY else ""
        header = exchange.headers.get(MARK)
        if header is None and (stamp := exchange.attempt.stamp or self._stamp(exchange, commands, name)):
            exchange.attempt.stamp = stamp
            return stamp.on(commands, name)
        if header is not None and any([each.id for each in commands]):  # noqa: C419 - faster for a single command
            mark = self._mark_in(header)
            if self._takes_marks:
                exchange.attempt.is_marked = len(commands) == 1
                return [_marked(each, name, mark) for each in commands]
        elif len(commands) > 1 and self._takes_marks and (commands[0].id or commands[-1].id):
            return [_marked(each, name, NO_MARK) for each in commands]  # A ``MarkedId`` may be stored packed.
        if not name:
            return commands
        return [_replace(each, id=(name, text_of(each.id))) if each.id else each for each in commands]

    def _stamp(self, exchange: Exchange, commands: Sequence[Command], name: str) -> Stamp | None:
        """Return the idempotency id and timestamp (``Stamp``) that make it safe to resend a forwarded write, or None.

        If another node has forwarded the request, its stamp is used. Otherwise a new stamp is created if this node
        might forward the write. The leader of an unsharded cluster never forwards, so it creates none.
        """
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
        stamp = Stamp(self._new_id(), keys.mark() or marks.EARLIEST)
        if len(exchange.content or b"") > BATCH_BYTES_MAX // 2:
            try:
                validate_request(stamp.on(commands, name))
            except TooLarge:  # A batch that just fits into an entry is sent once, without ids.
                return None
        return stamp

    def _new_id(self) -> str:
        if not self._unused_ids:
            self._unused_ids = os.urandom(ID_BYTES * IDS_PER_DRAW).hex(" ", ID_BYTES).split()
        return self._unused_ids.pop()

    def _refuse_early(self, level: int) -> None:
        self._store.keys.check_leader()
        raise NoLeader(
            f"The request's X-DKV-Mark header needs cluster feature level {level}, which this node has not reached "
            "yet. Nothing was done; retry in a moment, or try another node.",
            retry_after_s=0.05,
        )

    def _mark_in(self, header: str) -> int:
        if header == self._last_mark[0]:
            return self._last_mark[1]
        mark = marks.parse(header)
        if mark is None:
            raise BadRequest(
                f"{marks.HEADER} is {header[:40]!r}; it must be a number. Copy it from this header of an earlier "
                "reply, and keep it unchanged in retries. Nothing was done."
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

    def _follow_feature_level(self) -> None:
        system = self._store.keys.system()
        if system is not self._system:
            level = features.level_in(system)
            self._system = system
            self._scopes_ids = level >= features.SCOPED_IDS
            self._takes_marks = level >= features.MARKED_CALLS
            self._takes_stamps = level >= features.TRANSIENT_IDS
