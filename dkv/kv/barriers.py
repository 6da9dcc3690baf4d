"""A barrier is a point at which the histories of several groups meet: slots leave or arrive, or a prefix is deleted.
The state machine records barriers, and watches keep their order by them.

A barrier is the last thing that its entry adds to a history, and an entry has at most one, since moves and deletions
exclude each other. ``dkv.watch.merge`` orders the changes of different groups by them.
"""

from __future__ import annotations

from typing import Final

import msgspec


class _Stored(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    pass


class Left(_Stored, frozen=True, tag=1):
    """Later changes of the slots of this move are in the history of ``target``."""

    epoch: int
    target: int


class Arrived(_Stored, frozen=True, tag=2):
    """Earlier changes of the slots of this move are in the history of ``source``, up to its ``revision``."""

    epoch: int
    source: int
    revision: int


class Cleared(_Stored, frozen=True, tag=3):
    """This group's part of a deletion, which has the same ``number`` in all of its ``groups``. Numbers only grow."""

    number: int
    groups: list[int]
    prefix: str
    had_keys: bool


Barrier = Left | Arrived | Cleared

encode: Final = msgspec.msgpack.Encoder().encode
_decoder: Final[msgspec.msgpack.Decoder[Barrier]] = msgspec.msgpack.Decoder(Barrier)
decode: Final = _decoder.decode
