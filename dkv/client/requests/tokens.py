"""The calls that manage access tokens. Does no I/O."""

from collections.abc import Iterable
from typing import Any

import msgspec

from dkv.client.requests import arguments
from dkv.client.requests.calls import Call, json_body
from dkv.client.requests.protocol import Garbage, Reply, Request, parse_document
from dkv.protocol.auth import hash_of, validate_name

PATH = "/v1/tokens"

Prefixes = str | Iterable[str]


class TokenInfo(msgspec.Struct, frozen=True):
    """An access token's name and rights.

    ``fingerprint`` is the beginning of the token's SHA-256 hash. Nodes use it to refer to the token in their logs.
    """

    name: str
    read: tuple[str, ...]
    write: tuple[str, ...]
    admin: bool
    fingerprint: str


class _Listing(msgspec.Struct):
    tokens: list[TokenInfo]


def listing() -> Call[list[TokenInfo]]:
    return Call(Request("GET", PATH), _parse_listing)


def create(name: str, token: str, read: Prefixes, write: Prefixes, admin: bool, id: str) -> Call[Any]:
    """Create a token. Only its hash is sent."""
    return _change("PUT", name, {**_rights(read, write, admin), "sha256": hash_of(token)}, id)


def update(name: str, read: Prefixes, write: Prefixes, admin: bool, id: str) -> Call[Any]:
    return _change("PATCH", name, _rights(read, write, admin), id)


def revoke(name: str, id: str) -> Call[Any]:
    return _change("DELETE", name, None, id)


def _rights(read: Prefixes, write: Prefixes, admin: bool) -> dict[str, Any]:
    return {"read": _prefixes(read), "write": _prefixes(write), "admin": admin}


def _prefixes(given: Prefixes) -> list[str]:
    """Validate one key prefix or several, and return them as a list.

    A single string counts as one prefix. Iterating over it would make each letter a prefix, and grant far too many
    rights.
    """
    return [arguments.text("prefix", each) for each in ([given] if isinstance(given, str) else given)]


def _change(method: str, name: str, document: Any, id: str) -> Call[Any]:
    validate_name(arguments.text("name", name))
    body = b"" if document is None else json_body(document)
    request = Request(method, f"{PATH}/{name}", body, {"Idempotency-Key": id} if id else {})
    return Call(request, parse_document, mutation=True, resendable=bool(id), at_leader=True)


def _parse_listing(reply: Reply) -> list[TokenInfo]:
    try:
        return msgspec.json.decode(reply.body, type=_Listing).tokens
    except ValueError as error:
        raise Garbage(str(error)) from error
