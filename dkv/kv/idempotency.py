"""The idempotency table, which stores the result for each id so that a retried write takes effect only once.

The table is replicated state. The state machine consults it before each command that has an id. A failure such as
``CAS_MISMATCH`` is stored like any other result.

Storage. The ids of one log entry are kept in *groups* of up to 64 (unrelated to Raft groups). A group is stored in
encoded form, and the state's digest and snapshots use those bytes directly. So many ids cost only one hash and one
small object. A retried command has to decode its group, but retries are rare. Whole groups are forgotten, oldest first,
when there are too many or when they are too old by the state's clock. Groups are kept in segments. A segment is a list
that only grows and is dropped as a whole, so a snapshot can share it without copying.

Scopes. Each access token has its own ids, so an id is paired with its token's name. An id has no token name if it was
sent anonymously, before feature level 5, or through a node that did not know of that level yet. So one attempt of a
write may have the name while an earlier or later attempt does not. An id with a name and the same id without one count
as equal if they come with the same command.

Marks. If an id is not found, it may be new or it may have been forgotten. To decide, all attempts of a call carry the
same *mark* (``MarkedId``), which is roughly the time at which the call began. Each group keeps the greatest mark of its
ids. The table's *floor* is the greatest mark of any forgotten group. Invariant: an attempt whose id is not found runs
only if its mark is above the floor. If an earlier attempt had run and been forgotten, the floor would have reached that
mark. This argument does not rely on accurate clocks. Marks only have to grow, so that new calls are above the floor
(``log_clock.MarkClock``).

Transient ids. A node that forwards a write gives it an id with the name ``TRANSIENT``, and needs that id only until the
request's deadline. These ids have their own queue, capacity and floor, so they never displace a client's id.

The constants below affect the outcome of applying an entry, so all nodes must agree on them. Changing one needs a new
feature level.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Iterator
from hashlib import blake2b
from heapq import merge
from itertools import chain, islice
from typing import Final

import msgspec

from dkv.kv import id_runs
from dkv.kv.commands import FINGERPRINT_BYTES, NO_MARK, Code, Command, Id, MarkedId, Result
from dkv.kv.digest import hash_part
from dkv.kv.structs import Answer, Group, GroupIds, HorizonBlock, Run, TransientHorizonBlock

IDS_MAX = 200_000
"""The capacity of the idempotency table, counted in unpacked ids. Packed ids count for less (see ``weight_of``).

A full table takes about 60 MB, and covers six seconds at the maximum throughput of single writes.
"""

BYTES_PER_WEIGHT: Final = 300
"""The estimated memory of one unpacked idempotency id, derived from the 60 MB that a full table takes.

Packed ids that use the same share of the table's capacity take less memory.
"""

RUN_BYTES_PER_ID: Final = 120
"""How many bytes of packed idempotency ids (see ``id_runs``) count as one id against the capacity ``IDS_MAX``.

With this value the table can hold two million ids of large batches, in less memory than ``IDS_MAX`` unpacked ids take.
"""

ID_AGE_MS_MAX = 10 * 60_000
"""Ids are forgotten at this age, which is longer than any client keeps retrying."""

TRANSIENT: Final = ""
"""The access token name that marks an idempotency id as *transient*: made by a node for a write that it forwards.

A real token's name is never empty. Transient ids are used from feature level 7 on.
"""

TRANSIENT_SHARE: Final = 4
TRANSIENT_AGE_MS_MAX: Final = 70_000
"""The age at which transient idempotency ids (those that nodes give to forwarded writes) are forgotten.

It is longer than the longest deadline of a request. Transient ids have their own capacity of ``IDS_MAX //
TRANSIENT_SHARE``, a quarter of ``IDS_MAX``, which covers over ten seconds of forwarded writes.
"""

GROUP_IDS_MAX = 64
"""The maximum number of unpacked idempotency ids that are encoded together as one ``Group``.

This keeps the look-up of a retried id, which decodes its group, to about 15 µs. A group of packed ids never counts for
more than this against the table's capacity either.
"""

AGED_GROUPS_MAX = 256
"""The maximum number of groups of idempotency ids that one log entry removes because of their age.

Without this limit, the first write after a long idle period would drop the whole table at once.
"""

SEGMENT_GROUPS = 512


_encode: Final = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Group).decode
_decode_ids: Final = msgspec.msgpack.Decoder(GroupIds).decode
_new_hash: Final = blake2b(digest_size=FINGERPRINT_BYTES).copy
"""Copying a hash object is cheaper than making a new one."""


def fingerprint(command: Command) -> bytes:
    """An eight-byte hash of the command without its id. A repetition of the command has the same fingerprint."""
    return fingerprint_of(command.op, command.key, command.value, command.cas, command.ttl_ms)


def fingerprint_of(op: object, key: object, value: object, cas: object, ttl_ms: object) -> bytes:
    """Like ``fingerprint``, for a caller that has the command's fields at hand."""
    hashed = _new_hash()
    hashed.update(_encode((op, key, value, cas, ttl_ms)))
    return hashed.digest()


def encode_group(group: Group) -> bytes:
    """Encode a group of idempotency ids.

    If the group has neither a ``mark`` nor a ``run``, only its first three fields are encoded. That matches the bytes
    that dkv versions before 0.8 write and hash.
    """
    return _encode(group if group.mark or group.run is not None else (group.index, group.time_ms, group.answers))


def weight_of(singles: int, data: bytes) -> int:
    """Return how much of the table's capacity ``IDS_MAX`` the encoded group of ids ``data`` uses.

    ``singles`` is the number of unpacked ids in the group. It is 0 for a group of packed ids, which is counted by its
    size in bytes.
    """
    return singles or 1 + len(data) // RUN_BYTES_PER_ID


def hash_horizon(horizon: HorizonBlock) -> int:
    """Return the contribution of ``horizon``, the table's record of which ids it has forgotten, to the state's hash."""
    return hash_part(_encode(horizon)) if horizon.is_saved else 0


def is_transient(id: Id) -> bool:
    """Return whether this idempotency id, or block of ids, was made by a node for a forwarded write, not by a
    client.
    """
    return not isinstance(id, str) and id[0] == TRANSIENT


def has_transient_ids(group: Group) -> bool:
    """Return whether the group's ids were made by nodes for forwarded writes. A group never mixes these with clients'
    ids.
    """
    return is_transient(group.answers[0].id if group.run is None else group.run.block)


class _Queue:
    """A queue of encoded groups of idempotency ids, oldest first.

    ``floor`` is the greatest call timestamp (*mark*) in any group that was dropped from the queue.
    """

    __slots__ = ("_first", "_oldest", "floor", "segments", "weight")

    def __init__(self) -> None:
        self.segments: deque[list[bytes]] = deque()
        self.weight = self.floor = 0
        self._first = 0
        """The position of the oldest group in the first segment."""
        self._oldest: GroupIds | None = None

    def append(self, data: bytes, singles: int) -> None:
        if not self.segments or len(self.segments[-1]) == SEGMENT_GROUPS:
            self.segments.append([])
        self.segments[-1].append(data)
        self.weight += weight_of(singles, data)

    def oldest(self) -> GroupIds:
        """The oldest group of ids in the queue. The decoded group is cached."""
        if self._oldest is None:
            self._oldest = _decode_ids(self.segments[0][self._first])
        return self._oldest

    def drop_oldest(self) -> bytes:
        oldest = self.oldest()
        segment = self.segments[0]
        data = segment[self._first]
        self.weight -= weight_of(len(oldest.answers), data)
        self.floor = max(self.floor, oldest.mark)
        self._oldest = None
        self._first += 1
        if self._first == len(segment):
            self.segments.popleft()
            self._first = 0
        return data

    def groups(self) -> Iterator[bytes]:
        segments = list(self.segments)
        return _walk(segments, self._first, len(segments[-1]) if segments else 0)

    def groups_after(self, index: int) -> Iterator[tuple[Group, int]]:
        segments = list(self.segments)
        for number in range(bisect_right(segments, index, key=lambda each: _index_of(each[-1])), len(segments)):
            segment = segments[number]
            for data in segment[bisect_right(segment, index, 0 if number else self._first, key=_index_of) :]:
                yield _decode(data), len(data)


class IdempotencyTable:
    """The stored results for the idempotency ids of the last few minutes.

    Call ``recall`` and ``record`` while a log entry is applied, and ``close`` at the end of the entry. The ids are
    stored in encoded groups, and ``digest`` is the sum of the hashes of all groups.
    """

    __slots__ = (
        "_cached",
        "_callers",
        "_fresh",
        "_fresh_mark",
        "_fresh_runs",
        "_groups",
        "_has_fresh_transient",
        "_ids_in_runs",
        "_inherited_ms",
        "_may_pack",
        "_runs",
        "_scopes",
        "_transient",
        "digest",
        "newest_mark",
        "size_bytes",
    )

    def __init__(self) -> None:
        self._groups: dict[Id, bytes] = {}
        """Maps each idempotency id that is not packed into a ``Run`` to the encoded group of ids that contains it."""
        self._runs: dict[Id, list[tuple[bytes, bytes]]] = {}
        """The index of the packed idempotency ids (see ``id_runs``).

        It maps the name of a block of numbered ids to a list of pairs, oldest first. Each pair describes one packed
        run: the positions of its ids in the block, and the encoded group that holds it.
        """
        self._ids_in_runs = 0
        self.size_bytes = 0
        """The encoded size of all groups, as in a checkpoint."""
        self.newest_mark = 0
        """The greatest call timestamp (*mark*) of any idempotency id that the table has ever held."""
        self._inherited_ms = 0
        self._callers = _Queue()
        self._transient = _Queue()
        self._fresh: dict[Id, Answer] = {}
        """The answers of the entry that is being applied."""
        self._fresh_runs: list[Run] = []
        self._fresh_mark = 0
        self._has_fresh_transient = False
        self._may_pack = False
        """Whether the current log entry's ids may be packed (see ``id_runs``).

        It is true if the entry has a ``MarkedId``, because that proves that all nodes can read packed ids.
        """
        self._cached: tuple[bytes, dict[Id, Answer]] = (b"", {})
        """A cache of the last decoded group of ids. A retried batch looks up many ids of the same group in a row."""
        self._scopes: dict[str, int] = {}
        """Maps an access token's name to the number of its stored ids, including those of the current log entry.

        A packed run of ids counts as one. Tokens that have no ids are left out.
        """
        self.digest = 0

    def __len__(self) -> int:
        return len(self._groups) + self._ids_in_runs

    @property
    def memory_bytes(self) -> int:
        """An estimate of the table's memory."""
        return BYTES_PER_WEIGHT * (self._callers.weight + self._transient.weight)

    @property
    def floor(self) -> int:
        """The greatest call timestamp (*mark*) among the clients' idempotency ids that the table has forgotten."""
        return self._callers.floor

    @property
    def transient_floor(self) -> int:
        return self._transient.floor

    @property
    def highest_floor(self) -> int:
        """The greatest call timestamp (*mark*) of any forgotten id, whether a client or a forwarding node made that id.

        The mark of a new call must be above this value.
        """
        return max(self._callers.floor, self._transient.floor)

    @property
    def horizon(self) -> HorizonBlock:
        if self._transient.floor:
            return TransientHorizonBlock(self.floor, self._inherited_ms, self._transient.floor)
        return HorizonBlock(self.floor, self._inherited_ms)

    def _queue_of(self, id: Id) -> _Queue:
        return self._transient if is_transient(id) else self._callers

    def has_expired(self, id: Id, mark: int) -> bool:
        """Return whether the call timestamp ``mark`` is so old that the table may already have forgotten ``id``."""
        return NO_MARK < mark <= self._queue_of(id).floor

    def refusal(self, id: Id, clock_ms: int) -> Result:
        """Return the ``MARK_EXPIRED`` result, for a command whose id is not found and is old enough to have been
        forgotten.
        """
        return Result(Code.MARK_EXPIRED, self._queue_of(id).floor, False, self.reach_ms(clock_ms))

    def reach_ms(self, clock_ms: int) -> int:
        """Return how far back, in milliseconds, the table is complete: no younger id has been forgotten.

        While the table is not full, ids are forgotten only because of their age, so the result is ``ID_AGE_MS_MAX``. It
        is less if the table is full, or if keys have moved here from a Raft group that had forgotten younger ids.
        """
        reach_ms = ID_AGE_MS_MAX
        if self._callers.weight + GROUP_IDS_MAX > IDS_MAX:
            reach_ms = clock_ms - self._callers.oldest().time_ms if self._callers.segments else 0
        return min(reach_ms, clock_ms - self._inherited_ms) if self._inherited_ms else reach_ms

    def note(self, id: Id | MarkedId) -> Id:
        """Record the id's call timestamp (*mark*) for the current log entry, and return the id without it.

        Pass the returned id to ``record`` to store the command's result.
        """
        if not isinstance(id, MarkedId):
            return id
        self.note_mark(id.mark)
        return id.id

    def note_mark(self, mark: int) -> None:
        self._may_pack = True
        if mark > self._fresh_mark:
            self._fresh_mark = mark

    def recall(self, id: Id, fingerprint: bytes) -> Answer | None:
        """Return the stored answer for the idempotency id ``id``, or None.

        An answer stored under exactly this id is returned even if it was for a different command. The same id may also
        be stored with or without an access token's name. An answer stored under that other form is returned only if its
        command has the same ``fingerprint``.
        """
        answer = self.find(id)
        if answer is not None or (isinstance(id, str) and not self._scopes) or is_transient(id):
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
            return self._find_in_runs(id) if self._runs else None
        if self._cached[0] is not data:
            self._cached = (data, {answer.id: answer for answer in _decode(data).answers})
        return self._cached[1][id]

    def _find_in_runs(self, id: Id) -> Answer | None:
        found = id_runs.block_of(id)
        runs = None if found is None else self._runs.get(found[0])
        if found is not None and runs is not None:
            for places, data in runs:
                if found[1] in places:
                    return id_runs.answer_in(_run_in(data), id, found[1])
        return None

    def record(self, answer: Answer) -> None:
        id = answer.id
        assert id not in self._groups, f"id {id!r} is recorded twice"
        self._fresh[id] = answer
        if not isinstance(id, str):
            self._has_fresh_transient |= id[0] == TRANSIENT
            self._count(id, 1)

    def inherit(self, runs: list[Run], floor: int, newest_mark: int, forgotten_ms: int) -> None:
        """Take over idempotency ids from another Raft group, when slots (hash classes of keys) move here from that
        group.

        ``runs`` holds the packed ids. The caller adds the unpacked ids with ``record`` in the same log entry. The other
        arguments describe which ids the source group has already forgotten. This group needs to know that, because it
        will receive the retries of calls whose ids the source has forgotten.
        """
        self.note_mark(newest_mark)
        for run in runs:
            kept = id_runs.without(run, b"".join([places for places, _ in self._runs.get(run.block, [])]))
            if kept is not None:
                self._fresh_runs.append(kept)
        if floor:
            self.restore_horizon(HorizonBlock(max(self.floor, floor), max(self._inherited_ms, forgotten_ms)))

    def inherit_transient_floor(self, floor: int) -> None:
        self._transient.floor = max(self._transient.floor, floor)
        self.newest_mark = max(self.newest_mark, floor)

    def _count(self, id: Id, change: int) -> None:
        """Add ``change`` to the id count of the access token named in ``id``. Ids without a token name are
        not counted.
        """
        if not isinstance(id, str) and id[0] != TRANSIENT and (count := self._scopes.pop(id[0], 0) + change):
            self._scopes[id[0]] = count

    def close(self, index: int, clock_ms: int) -> None:
        """End the entry at ``index``: store its ids as groups, and forget the oldest groups."""
        if self._may_pack and len(self._fresh) >= id_runs.RUN_IDS_MIN:
            self._pack()
        mark = self._fresh_mark
        if self._has_fresh_transient:
            self._has_fresh_transient = False
            self._store({id: self._fresh.pop(id) for id in list(self._fresh) if is_transient(id)}, index, clock_ms)
        if self._fresh:
            self._store(self._fresh, index, clock_ms)
            self._fresh = {}
        if self._fresh_runs:
            for run in self._fresh_runs:
                self._append(encode_group(Group(index, clock_ms, [], mark, run)), [], run, mark)
            self._fresh_runs = []
        self._fresh_mark = 0
        self._may_pack = False
        self._forget(self._callers, IDS_MAX, clock_ms - ID_AGE_MS_MAX)
        if self._transient.weight:
            self._forget(self._transient, IDS_MAX // TRANSIENT_SHARE, clock_ms - TRANSIENT_AGE_MS_MAX)

    def _store(self, singles: dict[Id, Answer], index: int, clock_ms: int) -> None:
        ids = list(singles)
        answers = list(singles.values())
        mark = self._fresh_mark
        for start in range(0, len(ids), GROUP_IDS_MAX):
            end = start + GROUP_IDS_MAX
            self._append(encode_group(Group(index, clock_ms, answers[start:end], mark)), ids[start:end], None, mark)

    def _pack(self) -> None:
        singles, runs = id_runs.pack(self._fresh)
        if runs:
            for run in runs:
                self._count(run.block, -len(run.places))
            self._fresh = singles
            self._fresh_runs += runs

    def _append(self, data: bytes, ids: list[Id], run: Run | None, mark: int) -> None:
        self._queue_of(ids[0] if run is None else run.block).append(data, len(ids))
        groups = self._groups
        for id in ids:
            groups[id] = data
        if run is not None:
            self._runs.setdefault(run.block, []).append((run.places, data))
            self._ids_in_runs += len(run.places)
            self._count(run.block, 1)
        self.size_bytes += len(data)
        self.newest_mark = max(self.newest_mark, mark)
        self.digest += hash_part(data)

    def _forget(self, queue: _Queue, weight_max: int, aged_ms: int) -> None:
        aged = 0
        while queue.segments:
            if queue.weight <= weight_max:
                aged += 1
                if aged > AGED_GROUPS_MAX or queue.oldest().time_ms > aged_ms:
                    return
            self._forget_oldest(queue)

    def _forget_oldest(self, queue: _Queue) -> None:
        oldest = queue.oldest()
        data = queue.drop_oldest()
        self.digest -= hash_part(data)
        self.size_bytes -= len(data)
        groups = self._groups
        for answer in oldest.answers:
            id = answer.id
            del groups[id]
            self._count(id, -1)
        if oldest.run is not None:
            self._forget_run(oldest.run)

    def _forget_run(self, run: Run) -> None:
        later = self._runs.pop(run.block)[1:]
        if later:
            self._runs[run.block] = later
        self._ids_in_runs -= len(run.places)
        self._count(run.block, -1)

    @property
    def has_marks_or_runs(self) -> bool:
        """Whether the table has held ids with call timestamps, or holds packed ids. Both need feature level 6."""
        return self.newest_mark > 0 or self._ids_in_runs > 0

    def groups(self) -> Iterator[bytes]:
        """Return all encoded groups of ids as of this call: clients' ids first, then the ids of forwarded writes.

        Each of the two sequences is ordered oldest first. The table may change while the iterator is consumed.
        """
        return chain(self._callers.groups(), self._transient.groups())

    def groups_after(self, index: int) -> Iterator[tuple[Group, int]]:
        """Yield each group of the entries after ``index``, with its encoded size. The table must not change
        meanwhile.
        """
        both = (self._callers.groups_after(index), self._transient.groups_after(index))
        return iter(merge(*both, key=lambda each: each[0].index))

    def restore(self, groups: list[bytes]) -> None:
        """Append encoded groups from a checkpoint. Raises ``commands.UNREADABLE`` for malformed bytes."""
        for data in groups:
            group = _decode(data)
            ids = [answer.id for answer in group.answers]
            self._append(data, ids, group.run, group.mark)
            for id in ids:
                self._count(id, 1)

    def restore_horizon(self, horizon: HorizonBlock) -> None:
        self._callers.floor = horizon.floor
        self._inherited_ms = horizon.inherited_ms
        self.newest_mark = max(self.newest_mark, horizon.floor)
        if isinstance(horizon, TransientHorizonBlock):
            self.inherit_transient_floor(horizon.transient_floor)

    def retire(self, step: int) -> Iterator[None]:
        """Drop everything, yielding after each ``step`` ids."""
        for queue in (self._callers, self._transient):
            while queue.segments:
                queue.segments.popleft()
                yield
        while self._groups:
            for _ in range(min(step, len(self._groups))):
                self._groups.popitem()
            yield
        while self._runs:
            for _ in range(min(step, len(self._runs))):
                self._runs.popitem()
            yield
        self._ids_in_runs = 0


def _run_in(data: bytes) -> Run:
    run = _decode(data).run
    assert run is not None, "a group of single ids is listed as a run"
    return run


def _index_of(data: bytes) -> int:
    return _decode_ids(data).index


def _walk(segments: list[list[bytes]], first: int, last_length: int) -> Iterator[bytes]:
    for number, segment in enumerate(segments):
        last = number == len(segments) - 1
        yield from islice(segment, first if number == 0 else 0, last_length if last else None)
