"""Barriers: markers that let a watch merge the change histories of several Raft groups in the right order.

Each group keeps a history of its recent changes (see ``history``). It adds a barrier to that history in two cases: when
slots (hash classes of keys) move from one group to another, and when a key prefix is deleted. ``dkv.watch.merge``
aligns the histories at these barriers.

A barrier comes after all other changes of its log entry. An entry has at most one barrier, because a slot move and a
prefix deletion never run at the same time.
"""

from typing import Final

import msgspec


class _Stored(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    pass


class Left(_Stored, frozen=True, tag=1):
    """A marker in a Raft group's change history: slots (hash classes of keys) have moved to the group ``target``.

    ``epoch`` is the number of the move. Later changes of those keys are in the history of ``target``.
    """

    epoch: int
    target: int


class Arrived(_Stored, frozen=True, tag=2):
    """A marker in a Raft group's change history: slots (hash classes of keys) have arrived from the group ``source``.

    ``epoch`` is the number of the move. Earlier changes of those keys are in the history of ``source``, up to that
    group's ``revision``.
    """

    epoch: int
    source: int
    revision: int


class Cleared(_Stored, frozen=True, tag=3):
    """A marker in a Raft group's change history: this group has applied its share of a prefix deletion.

    ``groups`` lists all groups that take part. The deletion has the same ``number`` in each of them, and later
    deletions have greater numbers.
    """

    number: int
    groups: list[int]
    prefix: str
    had_keys: bool


Barrier = Left | Arrived | Cleared

encode: Final = msgspec.msgpack.Encoder().encode
_decoder: Final[msgspec.msgpack.Decoder[Barrier]] = msgspec.msgpack.Decoder(Barrier)
decode: Final = _decoder.decode
