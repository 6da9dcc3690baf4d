"""The routes ``/v1/tokens``, by which admins create, list, change and revoke the tokens that ``guard`` checks."""

import logging
from collections.abc import Mapping
from typing import Annotated, Final

import msgspec

from dkv.api.admission.limits import Limits
from dkv.api.confirming import leave_to_leader
from dkv.api.envelope import Envelope
from dkv.api.exchange import IDEMPOTENCY_KEY, Exchange
from dkv.api.guard import Guard, token_rows
from dkv.api.parameters import parse_key
from dkv.api.plans import refuse_repeated_fields, why_no_json
from dkv.api.replies import check_id
from dkv.api.response import Response
from dkv.api.routing import Resource
from dkv.api.write_ids import WriteIds
from dkv.errors import BadRequest, CasMismatch, Forbidden, KeyNotFound, TooLarge
from dkv.kv.commands import Code, Command, Op, Result, Row, validate, validate_key
from dkv.protocol.auth import (
    ANYBODY,
    PREFIXES_MAX,
    ROW_PREFIX,
    Rights,
    TokenRow,
    hash_of,
    new_access_token,
    validate_name,
)
from dkv.protocol.levels import Level
from dkv.store.store import Store

PATH: Final = "/v1/tokens"

TOKENS_MAX: Final = 10_000
BODY_BYTES_MAX: Final = 16 * 1024
"""The limits for the number of access tokens, and for the size of a request that defines one.

Both are low because every node decodes all tokens again when one changes, and serves nothing meanwhile.
"""

_logger = logging.getLogger("dkv.api")


class NewToken(Rights, frozen=True):
    """The rights of a new token. A client that generates the token itself sends its hash as ``sha256``, and can then
    safely retry the request if no reply comes.
    """

    sha256: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{64}$", max_length=64)] | None = None


class TokenReply(msgspec.Struct, omit_defaults=True):
    """A token and its rights. ``fingerprint`` is the beginning of its SHA-256. ``token`` is returned only once, when
    the node has generated it.
    """

    name: str
    read: tuple[str, ...]
    write: tuple[str, ...]
    admin: bool
    fingerprint: str
    token: str | None = None


class TokensReply(msgspec.Struct):
    """All tokens, in the order of their names."""

    tokens: list[TokenReply]


class TokenRoutes:
    """The handlers of the routes for tokens."""

    def __init__(self, store: Store, guard: Guard, ids: WriteIds, envelope: Envelope, limits: Limits) -> None:
        self._ids = ids
        self._store = store
        self._guard = guard
        self._envelope = envelope
        self._timeout_s = limits.request_timeout_s

    def resources(self) -> list[Resource]:
        by_name = {"PUT": self._create, "PATCH": self._update, "DELETE": self._revoke}
        return [
            Resource(PATH, {"GET": self._list}),
            Resource(f"{PATH}/{{token}}", by_name, is_for_leader=True),
        ]

    async def _list(self, exchange: Exchange) -> Response:
        rows = token_rows(await self._system(exchange))
        return self._envelope.json(exchange, TokensReply([_shown(name, rows[name]) for name in sorted(rows)]))

    async def _create(self, exchange: Exchange) -> Response:
        name = _name(exchange)
        asked = _parse(await exchange.body(), NewToken)
        others = token_rows(await self._system_to_change(exchange))
        others.pop(name, None)
        if len(others) >= TOKENS_MAX:
            raise TooLarge(f"The cluster has {TOKENS_MAX} tokens, which is the limit. Nothing was done; revoke some.")
        token = new_access_token()
        row = TokenRow(asked.sha256 or hash_of(token), Rights(asked.read, asked.write, asked.admin))
        if any(other.sha256 == row.sha256 for other in others.values()):
            raise BadRequest(
                "This token is already registered under another name. Nothing was done; generate a new one."
            )
        if (await self._write(exchange, _put(name, row, cas=0))).code is Code.CAS_MISMATCH:
            raise CasMismatch(f"There is a token named {name} already. Nothing was changed; update or revoke that one.")
        return self._envelope.json(exchange, _shown(name, row, None if asked.sha256 else token))

    async def _update(self, exchange: Exchange) -> Response:
        name = _name(exchange)
        rights = _parse(await exchange.body(), Rights)
        system = await self._system_to_change(exchange)
        before = token_rows(system).get(name)
        if before is None:
            raise _no_such(name)
        row = TokenRow(before.sha256, rights)
        # Without ``cas``, this write could bring back a token that was revoked a moment ago.
        command = _put(name, row, cas=system[ROW_PREFIX + name].revision)
        if row != before and (await self._write(exchange, command)).code is Code.CAS_MISMATCH:
            raise CasMismatch(
                f"Token {name} was changed or revoked just now. Nothing was changed; read the token again, then retry."
            )
        return self._envelope.json(exchange, _shown(name, row))

    async def _revoke(self, exchange: Exchange) -> Response:
        name = _name(exchange)
        _refuse_anonymous(exchange)
        if not (await self._write(exchange, Command(Op.DELETE, ROW_PREFIX + name))).found:
            raise _no_such(name)
        return self._envelope.json(exchange, {"name": name, "revoked": True})

    async def _system_to_change(self, exchange: Exchange) -> Mapping[str, Row]:
        """Like ``_system``, but only at the leader. A follower that lags could not finish the read."""
        _refuse_anonymous(exchange)
        leave_to_leader(exchange, self._store)
        return await self._system(exchange)

    async def _system(self, exchange: Exchange) -> Mapping[str, Row]:
        _refuse_anonymous(exchange)
        await self._store.keys.read((), Level.LINEARIZABLE, deadline=exchange.deadline(self._timeout_s))
        self._guard.renew_grant(exchange)
        return self._store.keys.system()

    async def _write(self, exchange: Exchange, command: Command) -> Result:
        command = msgspec.structs.replace(command, id=exchange.header(IDEMPOTENCY_KEY) or "")
        as_users = msgspec.structs.replace(command, key=command.key.removeprefix(ROW_PREFIX))
        validate(as_users)
        deadline = exchange.deadline(self._timeout_s)
        (result,) = await self._store.keys.write(self._ids.attach(exchange, (command,)), deadline=deadline)
        check_id(as_users, result)
        if result.code is Code.OK:
            action = "revoked" if command.op is Op.DELETE else "changed" if command.cas else "made"
            _logger.info("token %s was %s by %s", as_users.key, action, exchange.grant.name)
        return result


def _refuse_anonymous(exchange: Exchange) -> None:
    """Refuse anonymous clients. They must not create tokens, because the first token turns authentication on."""
    exchange.parse_parameters(frozenset())
    if exchange.grant is ANYBODY:
        raise Forbidden(
            "Tokens are managed with an admin's token. Nothing was done; start all nodes with --token-file, and send "
            "the root token from that file with the request."
        )


def _name(exchange: Exchange) -> str:
    name = parse_key(exchange.argument)
    validate_name(name)
    return name


def _parse[R: Rights](body: bytes, kind: type[R]) -> R:
    try:
        rights = msgspec.json.decode(body, type=kind)
    except ValueError as error:
        example = '{"read": ["config/"], "write": ["app/"], "admin": false}'
        raise BadRequest(
            f"The body is not a valid set of rights: {why_no_json(error, body)}. Example: {example}"
        ) from None
    prefixes = (*rights.read, *rights.write)
    if len(prefixes) > PREFIXES_MAX or len(body) > BODY_BYTES_MAX:
        raise TooLarge(
            f"A token's rights are limited to {PREFIXES_MAX} prefixes and {BODY_BYTES_MAX} bytes of JSON. Nothing was "
            "done."
        )
    refuse_repeated_fields(body)
    for prefix in filter(None, prefixes):
        validate_key(prefix)
    return rights


def _put(name: str, row: TokenRow, *, cas: int) -> Command:
    return Command(Op.SET, ROW_PREFIX + name, msgspec.json.encode(row).decode(), cas=cas)


def _shown(name: str, row: TokenRow, token: str | None = None) -> TokenReply:
    return TokenReply(name, row.rights.read, row.rights.write, row.rights.admin, row.sha256[:8], token)


def _no_such(name: str) -> KeyNotFound:
    return KeyNotFound(f"No token is named {name}. Nothing was changed; dkv token list shows them.")
