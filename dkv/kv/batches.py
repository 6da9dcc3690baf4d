"""Packs pending write requests, in order, into the payloads of Raft entries.

A request (a list of commands) is atomic, so it is never split. A new payload is started when the current one is full.

Two requests that write the same key also go into different payloads. A key's revision is the index of the entry that
wrote it, so in one entry both writes would get the same revision, and compare-and-swap could not tell them apart. A
single request may still write a key several times.

A prefix deletion gets a payload of its own. Then a row's revision alone shows whether the row was written before or
after the deletion.
"""

from collections.abc import Iterable, Sequence
from typing import Final

import msgspec

from dkv.errors import TooLarge
from dkv.kv.commands import COMMAND_OVERHEAD_BYTES, BeyondCeiling, Command, MarkedId, Op, utf8_bytes, value_too_large
from dkv.kv.properties import REVISING
from dkv.kv.transactions import commands_in, keys_written

BATCH_BYTES_MAX: Final = 2 * 1024 * 1024
"""The maximum size of a Raft entry's payload, which is twice the default size limit of a value.

It must stay below 4 MiB. pysyncobj splits entries of 4 MiB or more into fragments, and that must never happen.
"""

BATCH_COMMANDS_MAX: Final = 2048
"""The maximum number of commands in one Raft entry, which is twice the limit for one client request.

It keeps one ``apply`` call to about 12 ms in a store with a million keys.
"""

BATCH_OVERHEAD_BYTES: Final = 16
"""The bytes that a payload needs besides its commands: array headers and the time."""

_SCOPE_PADDING: Final = "..."
"""Padding for the size estimate of an idempotency id that is paired with an access token's name.

Only its length matters: encoding the pair takes this many more MessagePack header bytes than encoding a plain id.
"""

_MARK_BYTES: Final = 14
"""The extra encoded bytes of a ``MarkedId`` (an id with a timestamp): a map with two keys, and a 9-byte integer."""

_encode: Final = msgspec.msgpack.Encoder().encode

_OWN_PAYLOAD: Final = ("",)
"""A placeholder "list of written keys" for a prefix deletion, which forces the deletion into a new Raft entry.

A new payload is started whenever a request writes a key that the current payload already writes. Every payload counts
as writing the invalid key "", so a request that reports this key always starts a new payload.
"""


class Payload(msgspec.Struct):
    """The commands of one entry. ``lengths`` has the number of commands of each request, in order."""

    commands: list[Command]
    lengths: list[int]


def size_bytes(command: Command) -> int:
    """An upper bound of the command's bytes within a payload."""
    key = command.key
    value = command.value
    id = command.id
    overhead_bytes: int = COMMAND_OVERHEAD_BYTES
    if not isinstance(id, str):
        if isinstance(id, MarkedId):
            if (note := id.note or id.sparse_note) is not None:
                overhead_bytes = overhead_bytes + len(_encode({"n": note}))
            id = id.id
            overhead_bytes = overhead_bytes + _MARK_BYTES
        if not isinstance(id, str):
            id = f"{id[0]}{id[1]}{_SCOPE_PADDING}"
    if key.isascii() and value.isascii() and (not id or id.isascii()):  # Bytes have ``isascii`` too.
        return overhead_bytes + len(key) + len(value) + len(id)
    return overhead_bytes + utf8_bytes(key) + utf8_bytes(value) + utf8_bytes(id)


def validate_request(request: Sequence[Command]) -> int:
    """Return an upper bound of the request's size in bytes, or raise ``TooLarge`` if one entry cannot hold it.

    An internal sharding command (``Op.SHARD``) may exceed the entry size limit by up to 1 MiB. Its size is then
    reported as exactly one full entry. The individual commands are not validated here.
    """
    if len(request) > BATCH_COMMANDS_MAX:
        raise TooLarge(f"The batch has {len(request)} commands; the limit is {BATCH_COMMANDS_MAX}.")
    request_bytes = size_bytes(request[0]) if len(request) == 1 else sum(size_bytes(each) for each in request)
    if BATCH_OVERHEAD_BYTES + request_bytes > BATCH_BYTES_MAX:
        # A sharding step wraps commands that fit into an entry on their own. The log accepts a megabyte more than
        # BATCH_BYTES_MAX, which leaves room for the wrapping.
        if request[0].op is Op.SHARD and BATCH_OVERHEAD_BYTES + request_bytes <= BATCH_BYTES_MAX + 1024 * 1024:
            return BATCH_BYTES_MAX - BATCH_OVERHEAD_BYTES
        raise BeyondCeiling(f"The batch has about {request_bytes} bytes; the limit is {BATCH_BYTES_MAX} bytes.")
    return request_bytes


def check_values(request: Sequence[Command], limit: int) -> None:
    """Raise ``TooLarge`` if a value of the request exceeds ``limit``, the cluster's setting in bytes."""
    for command in request:
        parts = commands_in(command) if command.op is Op.TXN else (command,)
        for part in parts:
            if part.op is not Op.SHARD and (value_bytes := utf8_bytes(part.value)) > limit:
                raise value_too_large(value_bytes, limit)


def form_payloads(requests: Iterable[tuple[Sequence[Command], int]]) -> list[Payload]:
    """Pack requests into the payloads of Raft entries, keeping their order. This takes constant time per command.

    ``requests`` holds pairs of a request's commands and the size that ``validate_request`` returned for them.
    """
    payloads: list[Payload] = []
    payload = Payload([], [])
    mutated = set(_OWN_PAYLOAD)
    payload_bytes = 0
    for request, request_bytes in requests:
        if len(request) == 1:
            command = request[0]
            keys = (command.key,) if command.op in REVISING else _keys_written(command)
        else:
            keys = [command.key for command in request if command.op in REVISING]
        if (
            not payloads
            or payload_bytes + request_bytes > BATCH_BYTES_MAX
            or len(payload.commands) + len(request) > BATCH_COMMANDS_MAX
            or not mutated.isdisjoint(keys)
        ):
            payload = Payload([], [])
            payloads.append(payload)
            mutated = set(_OWN_PAYLOAD)
            payload_bytes = BATCH_OVERHEAD_BYTES
        assert payload_bytes + request_bytes <= BATCH_BYTES_MAX, "a request above the size limit was not refused"
        payload.commands.extend(request)
        payload.lengths.append(len(request))
        mutated.update(keys)
        payload_bytes = BATCH_BYTES_MAX if keys == _OWN_PAYLOAD else payload_bytes + request_bytes
    return payloads


def _keys_written(command: Command) -> Sequence[str]:
    """Return the keys that a command writes, for commands other than a plain set or delete.

    A transaction is always the only command of its request.
    """
    if command.op is Op.TXN:
        return keys_written(command)
    if command.op is Op.DELETE_PREFIX:
        return _OWN_PAYLOAD
    return ()
