"""The idempotency table remembers which ids were answered, and how, so that a write takes effect once. It is replicated
state, which the state machine asks before each command that has an id.

The ids of one entry are kept in *groups* of up to 64, each as the bytes that the digest hashes and a snapshot
carries: one hash and one small object for many ids. Groups stand in the order of first use and are forgotten
oldest first, whole, by number and by age on the state's clock. A repetition, being rare, pays for decoding
its group. Groups stand in segments, lists that only grow and are dropped whole, so a snapshot shares them
without copying.

Each token has ids of its own. An id without a token's name was sent anonymously, before feature level 5, or by way of a
node that had not heard of that level yet. So two attempts of one write may have both forms, in either order: an id with
a name and one without are the same id if they come with the same command.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Iterator
from hashlib import blake2b
from itertools import islice
from typing import Final

import msgspec

from dkv.kv.commands import FINGERPRINT_BYTES, Command, Id
from dkv.kv.digest import hash_part
from dkv.kv.structs import Answer, Group, GroupIds

IDS_MAX = 200_000
"""Ten seconds at the highest rate of writes; some 60 MB."""

ID_AGE_MS_MAX = 10 * 60_000
"""Longer than any client tries again."""

GROUP_IDS_MAX = 64
"""Bounds what finding one repeated id costs: about 15 µs."""

AGED_GROUPS_MAX = 256
"""How many are forgotten for their age in one entry: after a quiet night the table does not go at once."""

SEGMENT_GROUPS = 512


_encode: Final = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Group).decode
_decode_ids: Final = msgspec.msgpack.Decoder(GroupIds).decode
_new_hash: Final = blake2b(digest_size=FINGERPRINT_BYTES).copy
"""A copy costs less than a new one."""


def fingerprint(command: Command) -> bytes:
    """Eight bytes of what the command does, whatever its id: a repetition has the same ones."""
    return fingerprint_of(command.op, command.key, command.value, command.cas, command.ttl_ms)


def fingerprint_of(op: object, key: object, value: object, cas: object, ttl_ms: object) -> bytes:
    """The same, for who has the command's fields at hand."""
    hashed = _new_hash()
    hashed.update(_encode((op, key, value, cas, ttl_ms)))
    return hashed.digest()


class IdempotencyTable:
    """``recall`` and ``record`` while an entry is applied, ``close`` at its end; ``digest`` sums all groups."""

    __slots__ = ("_cached", "_first", "_fresh", "_groups", "_oldest", "_scopes", "_segments", "digest")

    def __init__(self) -> None:
        self._groups: dict[Id, bytes] = {}
        """id → the group that holds it."""
        self._segments: deque[list[bytes]] = deque()
        self._first = 0
        """Where the oldest group stands in the first segment."""
        self._oldest: GroupIds | None = None
        """The oldest group, decoded once; None where it is not decoded yet or there is none."""
        self._fresh: dict[Id, Answer] = {}
        """Of the entry that is being applied."""
        self._cached: tuple[bytes, dict[Id, Answer]] = (b"", {})
        """The last group that was looked into: a repeated batch asks for one group again and again."""
        self._scopes: dict[str, int] = {}
        """Name of a token → how many of the ids, fresh ones included, are that token's. Never 0."""
        self.digest = 0

    def __len__(self) -> int:
        return len(self._groups)

    def recall(self, id: Id, fingerprint: bytes) -> Answer | None:
        """The answer to an earlier attempt of this command, or to another command under this very id."""
        answer = self.find(id)
        if answer is not None or (isinstance(id, str) and not self._scopes):
            return answer
        others: list[Id] = [(name, id) for name in sorted(self._scopes)] if isinstance(id, str) else [id[1]]
        for other in others:
            answer = self.find(other)
            if answer is not None and answer.fingerprint[:FINGERPRINT_BYTES] == fingerprint[:FINGERPRINT_BYTES]:
                return answer
        return None

    def find(self, id: Id) -> Answer | None:
        """The answer under exactly this id."""
        answer = self._fresh.get(id)
        if answer is not None:
            return answer
        data = self._groups.get(id)
        if data is None:
            return None
        if self._cached[0] is not data:
            self._cached = (data, {answer.id: answer for answer in _decode(data).answers})
        return self._cached[1][id]

    def record(self, answer: Answer) -> None:
        id = answer.id
        assert id not in self._groups, f"id {id!r} is recorded twice"
        self._fresh[id] = answer
        self._count(id, 1)

    def _count(self, id: Id, change: int) -> None:
        if not isinstance(id, str) and (count := self._scopes.pop(id[0], 0) + change):
            self._scopes[id[0]] = count

    def close(self, index: int, clock_ms: int) -> None:
        """The entry at ``index`` has been applied: keep its ids, forget the oldest ones."""
        if self._fresh:
            ids, answers = list(self._fresh), list(self._fresh.values())
            for start in range(0, len(ids), GROUP_IDS_MAX):
                end = start + GROUP_IDS_MAX
                self._append(_encode(Group(index, clock_ms, answers[start:end])), ids[start:end])
            self._fresh = {}
        self._forget(clock_ms)

    def _append(self, data: bytes, ids: list[Id]) -> None:
        if not self._segments or len(self._segments[-1]) == SEGMENT_GROUPS:
            self._segments.append([])
        self._segments[-1].append(data)
        groups = self._groups
        for id in ids:
            groups[id] = data
        self.digest += hash_part(data)

    def _forget(self, clock_ms: int) -> None:
        aged = 0
        while self._segments:
            if self._oldest is None:
                self._oldest = _decode_ids(self._segments[0][self._first])
            if len(self._groups) <= IDS_MAX:
                aged += 1
                if aged > AGED_GROUPS_MAX or self._oldest.time_ms + ID_AGE_MS_MAX > clock_ms:
                    return
            self._forget_oldest(self._oldest)

    def _forget_oldest(self, oldest: GroupIds) -> None:
        segment = self._segments[0]
        self.digest -= hash_part(segment[self._first])
        groups = self._groups
        for answer in oldest.answers:
            id = answer.id
            del groups[id]
            self._count(id, -1)
        self._oldest = None
        self._first += 1
        if self._first == len(segment):
            self._segments.popleft()
            self._first = 0

    def groups(self) -> Iterator[bytes]:
        """All groups as of this call, oldest first; the table may go on meanwhile."""
        segments, first = list(self._segments), self._first
        last_length = len(segments[-1]) if segments else 0
        return _walk(segments, first, last_length)

    def behind(self, index: int) -> Iterator[tuple[Group, int]]:
        """The groups of the entries behind ``index``, each with its bytes. Only while nobody writes."""
        segments = list(self._segments)
        for number in range(bisect_right(segments, index, key=lambda each: _index_of(each[-1])), len(segments)):
            segment = segments[number]
            for data in segment[bisect_right(segment, index, 0 if number else self._first, key=_index_of) :]:
                yield _decode(data), len(data)

    def restore(self, groups: list[bytes]) -> None:
        """Add groups behind those already there. Raises ``commands.UNREADABLE`` for bytes that are none."""
        for data in groups:
            ids = [answer.id for answer in _decode(data).answers]
            self._append(data, ids)
            for id in ids:
                self._count(id, 1)

    def retire(self, step: int) -> Iterator[None]:
        """Drop everything, ``step`` ids at a time."""
        while self._segments:
            self._segments.popleft()
            yield
        while self._groups:
            for _ in range(min(step, len(self._groups))):
                self._groups.popitem()
            yield


def _index_of(data: bytes) -> int:
    return _decode_ids(data).index


def _walk(segments: list[list[bytes]], first: int, last_length: int) -> Iterator[bytes]:
    for number, segment in enumerate(segments):
        last = number == len(segments) - 1
        yield from islice(segment, first if number == 0 else 0, last_length if last else None)
