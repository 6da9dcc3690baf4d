"""Answers Serf's internal queries, which are about name conflicts and encryption keys. Users never see them.

Every member must answer these queries. When two members use the same name, the answers are the votes on which one keeps
it, so a missing answer can make a peer lose its name. A missing answer about keys makes ``serf keys`` fail for the
whole cluster.
"""

from collections.abc import Callable, Mapping
from typing import Final

import msgspec

from dkv.gossip.wire.encryption import Keyring, KeyringError, key_as_text
from dkv.gossip.wire.internal_queries import (
    InternalQuery,
    KeyResponse,
    Member,
    decode_key_request,
    encode_key_response,
    encode_member,
)
from dkv.gossip.wire.limits import BadPacket

PREFIX: Final = "_serf_"
"""The prefix of internal queries' names. Users neither see nor send such queries."""

KEY_LIST_BYTES_MAX: Final = 600
"""The maximum total size of the base64 keys in an answer to the list-keys query.

The answer is limited to 1,024 bytes, and must also hold the primary key, a message and this member's name.
"""

_NO_KEYRING: Final = "No keyring to modify (encryption not enabled)"
_EMPTY_KEYRING: Final = "Keyring is empty (encryption not enabled)"

_CHANGES: Final[Mapping[str, Callable[[Keyring, bytes], Keyring]]] = {
    InternalQuery.INSTALL_KEY: Keyring.install,
    InternalQuery.USE_KEY: Keyring.use,
    InternalQuery.REMOVE_KEY: Keyring.remove,
}


class InternalAnswer(msgspec.Struct, frozen=True):
    """The result of an internal query: the ``payload`` to send, if any, and the new ``keyring``, if it changed."""

    payload: bytes | None = None
    keyring: Keyring | None = None


_SILENCE: Final = InternalAnswer()


def reply(
    name: str, payload: bytes, *, us: str, member_of: Callable[[str], Member | None], ring: Keyring | None
) -> InternalAnswer:
    """Answer the internal query ``name``. ``us`` is our own name, and ``member_of`` looks a member up by name."""
    match name:
        case InternalQuery.CONFLICT:
            return _reply_about_conflict(payload, us, member_of)
        case InternalQuery.LIST_KEYS:
            return InternalAnswer(encode_key_response(_list_keys(ring)))
        case _ if name in _CHANGES:
            response, changed = _change_keys(_CHANGES[name], payload, ring)
            return InternalAnswer(encode_key_response(response), changed)
    return _SILENCE


def _reply_about_conflict(payload: bytes, us: str, member_of: Callable[[str], Member | None]) -> InternalAnswer:
    """Answer a query about a name that two members both use, with our member list's entry for that name.

    No answer is sent if the disputed name is our own (``us``).
    """
    name = payload.decode(errors="replace")
    return _SILENCE if name == us else InternalAnswer(encode_member(member_of(name)))


def _change_keys(
    change: Callable[[Keyring, bytes], Keyring], payload: bytes, ring: Keyring | None
) -> tuple[KeyResponse, Keyring | None]:
    if ring is None:
        return KeyResponse(result=False, message=_NO_KEYRING), None
    try:
        changed = change(ring, decode_key_request(payload).key)
    except BadPacket:
        return KeyResponse(result=False, message="Malformed key request"), None
    except KeyringError as error:
        return KeyResponse(result=False, message=str(error)), None
    return KeyResponse(result=True), changed if changed != ring else None


def _list_keys(ring: Keyring | None) -> KeyResponse:
    if ring is None:
        return KeyResponse(result=False, message=_EMPTY_KEYRING)
    listed: list[str] = []
    for key in map(key_as_text, ring.keys):
        if sum(map(len, listed)) + len(key) > KEY_LIST_BYTES_MAX:
            break
        listed.append(key)
    cut = f"Truncated key list response, showing first {len(listed)} of {len(ring.keys)} keys"
    return KeyResponse(
        result=True,
        message=cut if len(listed) < len(ring.keys) else "",
        keys=tuple(listed),
        primary_key=key_as_text(ring.primary),
    )
