"""The routes ``/v1/history``, which list and purge the changes of kept keys, and say which prefixes are kept."""

import logging
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Final, Literal

import msgspec

from dkv.api.admission import costs
from dkv.api.admission.bulk import Bulk
from dkv.api.admission.limits import Limits
from dkv.api.confirming import leave_to_leader
from dkv.api.envelope import Envelope
from dkv.api.exchange import Exchange
from dkv.api.guard import Guard
from dkv.api.parameters import parse_duration
from dkv.api.response import Response
from dkv.api.routes.operations import Operations
from dkv.api.routes.scans import page_limit
from dkv.api.routing import Need, Resource
from dkv.errors import BadRequest
from dkv.kv.commands import TTL_MS_MAX, UNREADABLE, validate_key
from dkv.kv.pages import PAGE_KEYS_MAX
from dkv.kv.versions import names, stored
from dkv.kv.versions.rules import Purge, Rule, Rules, Subject, rules_in
from dkv.kv.versions.stored import Version
from dkv.notation import MOMENTS, moment_in, quoted
from dkv.protocol.changes import (
    PATH,
    PURGE_PATH,
    RULES_PATH,
    Change,
    ChangePage,
    EarlierChanges,
    HistoryRule,
    KeptReply,
    PurgedKeys,
    PurgedReply,
    RulesReply,
    StoppedReply,
    changed_value,
)
from dkv.protocol.levels import Level
from dkv.sharding.history_rules import HistoryRules, names_of
from dkv.store.contract import Scan
from dkv.store.store import Store

SUBJECT_PARAMETERS: Final = frozenset({"key", "prefix"})
LIST_PARAMETERS: Final = SUBJECT_PARAMETERS | {"since", "keys", "limit", "token"}
KEEP_PARAMETERS: Final = frozenset({"prefix", "keep"})
STOP_PARAMETERS: Final = frozenset({"prefix"})

_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_logger = logging.getLogger("dkv.api")


class HistoryRoutes:
    """The handlers of the routes under ``/v1/history``. ``wall_us`` reads the node's wall clock."""

    def __init__(
        self,
        store: Store,
        guard: Guard,
        operations: Operations,
        envelope: Envelope,
        limits: Limits,
        bulk: Bulk,
        wall_us: Callable[[], int],
    ) -> None:
        self._store = store
        self._guard = guard
        self._operations = operations
        self._envelope = envelope
        self._limits = limits
        self._bulk = bulk
        self._wall_us = wall_us

    def resources(self) -> list[Resource]:
        return [
            Resource(PATH, {"GET": self._list}, need=Need.TOKEN),
            Resource(
                RULES_PATH, {"GET": self._list_rules, "PUT": self._keep, "DELETE": self._stop}, is_for_leader=True
            ),
            Resource(PURGE_PATH, {"POST": self._purge}, is_for_leader=True),
        ]

    async def _list(self, exchange: Exchange) -> Response:
        exchange.parse_parameters(LIST_PARAMETERS)
        subject = _subject(exchange, may_be_all=True)
        since = self._since(exchange)
        has_values = not exchange.flag("keys")
        after = _name_in(exchange.parameters.get("token"), subject)
        scan = Scan(
            names_of(subject), after, page_limit(exchange), False, False, None, Level.LINEARIZABLE, of_versions=True
        )
        timeout_s = self._limits.request_timeout_s
        await exchange.wait_for_share(self._bulk, costs.of_reply(PAGE_KEYS_MAX, 0), timeout_s)
        page = (await self._store.keys.scan(scan, deadline=exchange.deadline(timeout_s))).page
        rules = await self._rules(exchange)  # After the scan, so that a purge during the scan is noticed.
        self._guard.check_read(exchange, (subject.key,))
        versions = [(names.key_in(name), stored.decode(row.value)) for name, row in page.rows]
        wanted = [(key, version) for key, version in versions if since is None or _time(version.time_us) >= since]
        now_us = self._wall_us()
        body = ChangePage(
            [_change(key, version, has_values=has_values) for key, version in wanted],
            None if page.last is None else _token_after(page.last, versions, subject, since),
            _time(now_us),
            [_rule(prefix, rule, now_us) for prefix, rule in rules.meeting(subject).items()],
            [_purged(each) for each in rules.purges if each.subject.meets(subject)],
        )
        return self._envelope.json(exchange, body)

    def _since(self, exchange: Exchange) -> datetime | None:
        text = exchange.parameters.get("since")
        if text is None:
            return None
        since = moment_in(text, _time(self._wall_us()))
        if since is None or since.tzinfo is None:
            raise BadRequest(f"since is {quoted(text)}; it must be {MOMENTS}, with its zone. Write a + as %2B.")
        return since

    async def _rules(self, exchange: Exchange) -> Rules:
        await self._store.keys.read((), Level.LINEARIZABLE, deadline=exchange.deadline(self._limits.request_timeout_s))
        return rules_in(self._store.keys.system())

    async def _list_rules(self, exchange: Exchange) -> Response:
        exchange.parse_parameters(frozenset())
        rules = await self._rules(exchange)
        now_us = self._wall_us()
        shown = [_rule(prefix, rule, now_us) for prefix, rule in sorted(rules.by_prefix.items())]
        return self._envelope.json(exchange, RulesReply(shown))

    async def _keep(self, exchange: Exchange) -> Response:
        exchange.parse_parameters(KEEP_PARAMETERS)
        prefix = _prefix(exchange)
        keep_ms = _keep_ms(exchange)
        deadline = exchange.deadline(self._limits.admin_timeout_s)
        kept = await self._at_leader(exchange).keep(prefix, keep_ms, deadline)
        _logger.info("the history of %r is kept for %g s, by request of %s", prefix, keep_ms / 1000, exchange.caller())
        rule = _rule(prefix, kept.rule, self._wall_us())
        reply = KeptReply(prefix, rule.keep, rule.complete_from, kept.has_raised_level, kept.feature_level)
        return self._envelope.json(exchange, reply)

    async def _stop(self, exchange: Exchange) -> Response:
        exchange.parse_parameters(STOP_PARAMETERS)
        prefix = _prefix(exchange)
        deadline = exchange.deadline(self._limits.admin_timeout_s)
        was_kept = await self._at_leader(exchange).stop(prefix, deadline)
        if was_kept:
            _logger.info("the history of %r is off, by request of %s", prefix, exchange.caller())
        return self._envelope.json(exchange, StoppedReply(was_kept))

    async def _purge(self, exchange: Exchange) -> Response:
        exchange.parse_parameters(SUBJECT_PARAMETERS)
        subject = _subject(exchange, may_be_all=False)
        deadline = exchange.deadline(self._limits.admin_timeout_s)
        count = await self._at_leader(exchange).purge(subject, deadline)
        if count:
            _logger.info("%d versions of %r were purged, by request of %s", count, subject.key, exchange.caller())
        return self._envelope.json(exchange, PurgedReply(count))

    def _at_leader(self, exchange: Exchange) -> HistoryRules:
        """Return what changes the rules, or raise ``NotLeader``."""
        leave_to_leader(exchange, self._store)
        exchange.attempt.is_submitted = True
        return self._operations.history_rules()


def _subject(exchange: Exchange, *, may_be_all: bool) -> Subject:
    parameters = exchange.parameters
    if ("key" in parameters) == ("prefix" in parameters):
        raise BadRequest("The request needs exactly one of the parameters key and prefix. Nothing was done.")
    if "key" in parameters:
        validate_key(parameters["key"])
        return Subject(parameters["key"], False)
    return Subject("" if may_be_all and not parameters["prefix"] else _prefix(exchange), True)


def _prefix(exchange: Exchange) -> str:
    prefix = exchange.parameters.get("prefix")
    if not prefix:
        raise BadRequest(
            f"The prefix is {'missing' if prefix is None else 'empty'}, and so would mean every key. Nothing was "
            "changed; name what the keys begin with, such as config/."
        )
    validate_key(prefix)
    return prefix


def _keep_ms(exchange: Exchange) -> int:
    wanted = "from 1 second to 100 years"
    text = exchange.parameters.get("keep", "")
    keep_ms = 1000 * parse_duration("keep", text, wanted)
    if not 1000 <= keep_ms <= TTL_MS_MAX:
        raise BadRequest(f"keep is {quoted(text)}; it must be {wanted}. Nothing was changed.")
    return round(keep_ms)


def _token_after(last: str, versions: list[tuple[str, Version]], subject: Subject, since: datetime | None) -> str:
    """Return the token of the page that follows the row named ``last``.

    A write may rename a key's newest version before the next page is read. The token therefore has the version's number
    instead of its name, so that it is not listed twice. It omits the subject, which would make a URL too long. It
    skips the key's other versions if all of them are from before ``since``.
    """
    key = names.key_in(last)
    number = names.number_in(last)
    listed = versions[-1][1] if versions and versions[-1][0] == key else None
    if listed is not None and since is not None and _time(listed.earlier_us) < since:
        number = 0
    elif number is None:
        number = names.NUMBER_MAX if listed is None else listed.number
    return urlsafe_b64encode(msgspec.msgpack.encode((key.removeprefix(subject.key), number))).decode().rstrip("=")


def _name_in(token: str | None, subject: Subject) -> str:
    """Return the name of the row after which a page begins."""
    if token is None:
        return ""
    try:
        rest, number = msgspec.msgpack.decode(urlsafe_b64decode(f"{token}=="), type=tuple[str, int])
    except (ValueError, *UNREADABLE):
        raise BadRequest(f'{quoted(token)} is not a page token; send the previous reply\'s field "next".') from None
    return names.numbered(names.stem_of(subject.key + rest), number)


def _time(time_us: int) -> datetime:
    return _EPOCH + timedelta(microseconds=time_us)


def _optional_time(time_us: int | None) -> datetime | None:
    return None if time_us is None else _time(time_us)


def _rule(prefix: str, rule: Rule, now_us: int) -> HistoryRule:
    return HistoryRule(prefix, rule.keep_ms / 1000, _optional_time(rule.complete_from_us(now_us)))


def _purged(purge: Purge) -> PurgedKeys:
    return PurgedKeys(purge.subject.key, purge.subject.is_prefix, _optional_time(purge.time_us), purge.revision)


def _change(key: str, version: Version, *, has_values: bool) -> Change:
    kind: Literal["set", "delete", "renew"] = "renew" if version.is_renewal else "set"
    row = version.old
    old = new = None
    if row is not None and has_values:
        old = changed_value(row.value, row.revision, row.expires_ms)
    if version.new is None:
        kind = "delete"
    elif has_values:
        revision = row.revision if row is not None and version.is_renewal else version.revision
        new = changed_value(version.new, revision, version.new_ttl_ms, truncated=version.is_truncated)
    earlier = EarlierChanges(_time(version.earlier_us), version.earlier_revision) if version.number else None
    time = _time(version.time_us)
    return Change(
        key, time, version.author, kind, old, new, version.revision, version.number, version.sequence, earlier
    )
