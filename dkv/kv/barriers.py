"""Barriers: the points at which the histories (recent changes, see ``history``) of several groups meet.

A barrier is recorded when slots (hash classes of keys) move from one group to another, and when a prefix is deleted.
``dkv.watch.merge`` uses barriers to put the changes of different groups in order.

A barrier is the last thing that its log entry adds to a history. An entry has at most one, since moves and deletions
exclude each other.
"""

from __future__ import annotations

from typing import Final

import msgspec


class _Stored(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    pass


class Left(_Stored, frozen=True, tag=1):
    """Slots have left this group in the move numbered ``epoch``. Their later changes are in the history of group
    ``target``.
    """

    epoch: int
    target: int


class Arrived(_Stored, frozen=True, tag=2):
    """Slots have arrived in the move numbered ``epoch``. Their earlier changes are in the history of group ``source``,
    up to that group's ``revision``.
    """

    epoch: int
    source: int
    revision: int


class Cleared(_Stored, frozen=True, tag=3):
    """This group's part of the deletion of a prefix.

    The deletion has the same ``number`` in all of its ``groups``, and later deletions have greater numbers.
    """

    number: int
    groups: list[int]
    prefix: str
    had_keys: bool


Barrier = Left | Arrived | Cleared

encode: Final = msgspec.msgpack.Encoder().encode
_decoder: Final[msgspec.msgpack.Decoder[Barrier]] = msgspec.msgpack.Decoder(Barrier)
decode: Final = _decoder.decode
