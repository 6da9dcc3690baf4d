"""The idempotency table, which remembers the answer to each id so that a write takes effect once.

The table is replicated state. The state machine consults it before each command that has an id. A failure such as
``CAS_MISMATCH`` is stored like any other result.

Storage. The ids of one entry are kept in *groups* of up to 64 (unrelated to Raft groups). A group is stored in encoded
form, which the state's digest and snapshots use as it is, so many ids cost one hash and one small object. A repeated
command, which is rare, pays for decoding its group. Groups are forgotten whole and oldest first, when there are too
many or they are too old on the state's clock. They are kept in segments: lists that only grow and are dropped whole, so
that a snapshot shares them without copying.

Scopes. Each access token has ids of its own, so an id is paired with its token's name. An id lacks that name if it was
sent anonymously, before feature level 5, or through a node that did not know of that level yet. So one attempt of a
write may have the name and another may not, in either order. An id with a name and one without count as the same id if
they come with the same command.

Marks. An id that is not found may have been forgotten. So all attempts of a call carry the same *mark* (``MarkedId``),
roughly the time at which the call began, and each group keeps the greatest mark of its ids. The table's *floor* is the
greatest mark of any forgotten group. Invariant: an attempt whose id is not found runs only if its mark is above the
floor. Had an earlier attempt run and been forgotten, the floor would have reached that mark. This argument needs no
clock: marks only have to grow, so that new calls are above the floor (``log_clock.MarkClock``).

Transient ids. A node that forwards a write gives it an id with the name ``TRANSIENT``, and needs that id only until the
request's deadline. These ids have a queue, a capacity and a floor of their own, so they never displace a caller's id.

The constants below decide what an entry does, so all nodes must agree on them. Changing one needs a feature level.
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
"""The table's capacity in units of *weight*, where a single id weighs 1 (see ``weight_of``). That is some 60 MB, and
six seconds at the highest rate of single writes.
"""

BYTES_PER_WEIGHT: Final = 300
"""The memory of a single id, by the 60 MB of a full table. Packed ids of the same weight take less."""

RUN_BYTES_PER_ID: Final = 120
"""This many bytes of a run (packed ids, see ``id_runs``) weigh as much as one single id. The table can then hold two
million ids of large batches, in less memory than ``IDS_MAX`` single ids take.
"""

ID_AGE_MS_MAX = 10 * 60_000
"""Ids are forgotten at this age, which is longer than any client keeps retrying."""

TRANSIENT: Final = ""
"""Stands in a transient id where other ids have a token's name, which is never empty. Used from feature level 7 on."""

TRANSIENT_SHARE: Final = 4
TRANSIENT_AGE_MS_MAX: Final = 70_000
"""Transient ids get room for a quarter of ``IDS_MAX`` more, which is over ten seconds of forwarded writes. They are
forgotten at an age above the longest deadline of a request.
"""

GROUP_IDS_MAX = 64
"""The most single ids in a group. It limits the cost of finding a repeated id to about 15 µs. A run never weighs more
than this either.
"""

AGED_GROUPS_MAX = 256
"""One entry forgets at most this many groups because of their age, so that after a quiet night the table is not dropped
all at once.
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
    """Encode a group. Without a mark and a run it has just the three fields that versions before 0.8 write and hash."""
    return _encode(group if group.mark or group.run is not None else (group.index, group.time_ms, group.answers))


def weight_of(singles: int, data: bytes) -> int:
    """Return the weight of the encoded group ``data``, which counts against ``IDS_MAX``. ``singles`` is its number of
    single ids, and is 0 for a run.
    """
    return singles or 1 + len(data) // RUN_BYTES_PER_ID


def hash_horizon(horizon: HorizonBlock) -> int:
    """Return what the horizon (the table's record of what it has forgotten) adds to the state's digest."""
    return hash_part(_encode(horizon)) if horizon.is_saved else 0


def is_transient(id: Id) -> bool:
    """Whether a node made this id, or this block of ids."""
    return not isinstance(id, str) and id[0] == TRANSIENT


def has_transient_ids(group: Group) -> bool:
    """Whether the group's ids are transient. No group has both kinds."""
    return is_transient(group.answers[0].id if group.run is None else group.run.block)


class _Queue:
    """Encoded groups, oldest first. ``floor`` is the greatest mark of those that were dropped."""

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
        """The oldest group, which is decoded only once."""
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
    """The answers to the idempotency ids of the last minutes.

    Call ``recall`` and ``record`` while an entry is applied, and ``close`` at its end. ``digest`` is the sum of the
    hashes of all groups.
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
        """Maps each single id to the encoded group that holds it."""
        self._runs: dict[Id, list[tuple[bytes, bytes]]] = {}
        """Maps a block of numbered ids (``id_runs``) to its runs, oldest first: for each, its ids' positions in the
        block and its encoded group.
        """
        self._ids_in_runs = 0
        self.size_bytes = 0
        """The encoded size of all groups, as in a checkpoint."""
        self.newest_mark = 0
        """The greatest mark that the table has ever held."""
        self._inherited_ms = 0
        self._callers = _Queue()
        self._transient = _Queue()
        self._fresh: dict[Id, Answer] = {}
        """The answers of the entry that is being applied."""
        self._fresh_runs: list[Run] = []
        self._fresh_mark = 0
        self._has_fresh_transient = False
        self._may_pack = False
        """Whether the current entry has a ``MarkedId``, which proves that all nodes can read runs."""
        self._cached: tuple[bytes, dict[Id, Answer]] = (b"", {})
        """The last group that was decoded. A repeated batch asks for the same group again and again."""
        self._scopes: dict[str, int] = {}
        """Maps an access token's name to the number of its single ids and runs, including the current entry's. Tokens
        without any are left out.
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
        """The floor of callers' ids."""
        return self._callers.floor

    @property
    def transient_floor(self) -> int:
        return self._transient.floor

    @property
    def highest_floor(self) -> int:
        """A new call's mark has to be above this, whoever made its id."""
        return max(self._callers.floor, self._transient.floor)

    @property
    def horizon(self) -> HorizonBlock:
        if self._transient.floor:
            return TransientHorizonBlock(self.floor, self._inherited_ms, self._transient.floor)
        return HorizonBlock(self.floor, self._inherited_ms)

    def _queue_of(self, id: Id) -> _Queue:
        return self._transient if is_transient(id) else self._callers

    def has_expired(self, id: Id, mark: int) -> bool:
        """Whether this id, which came with this mark, may have been forgotten."""
        return NO_MARK < mark <= self._queue_of(id).floor

    def refusal(self, id: Id, clock_ms: int) -> Result:
        """The result of a command whose id is not found and whose mark has expired."""
        return Result(Code.MARK_EXPIRED, self._queue_of(id).floor, False, self.reach_ms(clock_ms))

    def reach_ms(self, clock_ms: int) -> int:
        """Return a number of milliseconds such that no id younger than that has been forgotten.

        While the table is not full, ids are forgotten only for their age, so the answer is ``ID_AGE_MS_MAX``. It is
        less if the table is full, or if slots have arrived from a Raft group that had forgotten younger ids.
        """
        reach_ms = ID_AGE_MS_MAX
        if self._callers.weight + GROUP_IDS_MAX > IDS_MAX:
            reach_ms = clock_ms - self._callers.oldest().time_ms if self._callers.segments else 0
        return min(reach_ms, clock_ms - self._inherited_ms) if self._inherited_ms else reach_ms

    def note(self, id: Id | MarkedId) -> Id:
        """Note the id's mark for this entry's groups, and return the id under which to ``record`` the answer."""
        if not isinstance(id, MarkedId):
            return id
        self.note_mark(id.mark)
        return id.id

    def note_mark(self, mark: int) -> None:
        self._may_pack = True
        if mark > self._fresh_mark:
            self._fresh_mark = mark

    def recall(self, id: Id, fingerprint: bytes) -> Answer | None:
        """Return the stored answer for ``id``, or None.

        An answer under exactly this id is returned even if it was for another command. An answer under the id's other
        form (with or without a token's name) is returned only if its fingerprint matches.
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
        """Take over ids from another Raft group's table, when slots (hash classes of keys) move here from that group.

        The ids are ``runs``, and the single ones that the caller records in this entry. The other arguments describe
        what the source's table has forgotten. They are needed because a call whose id the source has forgotten will
        send its next attempt here.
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
        """Add ``change`` to the count in ``_scopes``, if the id or block has a token's name."""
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
        """Whether the table holds anything that needs feature level 6."""
        return self.newest_mark > 0 or self._ids_in_runs > 0

    def groups(self) -> Iterator[bytes]:
        """All groups as of this call, each kind oldest first. The table may change while they are read."""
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
