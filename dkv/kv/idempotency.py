"""The idempotency table, which stores the result for each id so that a retried write takes effect only once.

The table is replicated state. The state machine consults it before each command that has an id. A failure such as
``CAS_MISMATCH`` is stored like any other result.

Storage. The ids of one log entry are kept in *groups* of up to 64 (unrelated to Raft groups). A group is stored in
encoded form, and the state's digest and snapshots use those bytes directly. So a whole group costs only one hash and
one small object. A retried command has to decode its group, but retries are rare. Whole groups are forgotten, oldest
first, when there are too many or when they are too old by the state's clock. Groups are kept in append-only lists
(*segments*) that are dropped as a whole, so a snapshot can share them without copying.

Scopes. Each access token has its own ids, so an id is paired with the token's name. The name is missing if the id was
sent anonymously, before feature level 5, or through a node that did not know of that level yet. So a write may have the
name in one attempt and lack it in another. The two forms of an id therefore count as equal if they come with the same
command.

Marks. An id that is not in the table may be new, or may have been forgotten. To tell these cases apart, all attempts of
a call carry the same *mark* (``MarkedId``), which is roughly the time at which the call began. Each group keeps the
greatest mark of its ids. The table's *floor* is the greatest mark of any forgotten group. Invariant: an attempt whose
id is not found runs only if its mark is above the floor. This is safe, because forgetting an earlier attempt would have
raised the floor to at least that mark. Clocks need not be accurate for this. Marks only have to grow, so that new calls
are above the floor (``log_clock.MarkClock``).

Transient ids. A node that forwards a write gives it an id with the token name ``TRANSIENT``, and needs that id only
until the request's deadline. These ids have their own queue, capacity and floor, so they never displace a client's id.

The constants below affect the outcome of applying an entry, so all nodes must agree on them. Changing one needs a new
feature level.
"""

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
"""The capacity of the idempotency table, as a number of ids.

Ids that are stored in packed form (see ``id_runs``) each count as a fraction of an id (see ``weight_of``). A full table
takes about 60 MB, and holds the ids of six seconds of single writes at maximum throughput.
"""

BYTES_PER_WEIGHT: Final = 300
"""The estimated memory for one unit of the idempotency table's capacity, which is one unpacked id.

It is the 60 MB of a full table divided by ``IDS_MAX``. A unit that is filled with packed ids (see ``id_runs``) takes
less memory than this.
"""

RUN_BYTES_PER_ID: Final = 120
"""How many bytes of packed idempotency ids (see ``id_runs``) count as one id against the capacity ``IDS_MAX``.

With this value the table can hold two million ids of large batches, in less memory than ``IDS_MAX`` unpacked ids take.
"""

ID_AGE_MS_MAX = 10 * 60_000
"""Ids are forgotten at this age, which is longer than any client keeps retrying."""

TRANSIENT: Final = ""
"""The placeholder for an access token's name in a *transient* idempotency id.

A transient id is one that a node generates for a write that it forwards to another node. Such ids are used from feature
level 7 on. They cannot collide with clients' ids, because a real token's name is never empty.
"""

TRANSIENT_SHARE: Final = 4
TRANSIENT_AGE_MS_MAX: Final = 70_000
"""The age at which transient idempotency ids (those that nodes give to forwarded writes) are forgotten.

It is longer than the longest deadline of a request. Transient ids have their own capacity of ``IDS_MAX //
TRANSIENT_SHARE``, a quarter of ``IDS_MAX``, which covers over ten seconds of forwarded writes.
"""

GROUP_IDS_MAX = 64
"""The maximum number of idempotency ids that are encoded together as one ``Group``.

Looking up a retried id decodes its whole group, and this limit keeps that to about 15 µs. A group of packed ids (see
``id_runs``) may hold more ids, but never uses more of the table's capacity than 64 unpacked ids do.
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
    """Return how many units of the idempotency table's capacity (``IDS_MAX``) an encoded group of ids uses.

    An ordinary group uses one unit per id, and ``singles`` is its number of ids. For a group of packed ids (see
    ``id_runs``), ``singles`` is 0, and the result is computed from the size of ``data``.
    """
    return singles or 1 + len(data) // RUN_BYTES_PER_ID


def hash_horizon(horizon: HorizonBlock) -> int:
    """Return the amount that ``horizon`` adds to the state's hash.

    ``horizon`` summarizes which ids the idempotency table has already forgotten.
    """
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

    Each id may carry a *mark*, the time at which its call began. ``floor`` is the greatest mark of all ids that have
    been dropped from the queue.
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

    While a log entry is applied, call ``recall`` to check whether a command has already run, and ``record`` to store a
    new result. Call ``close`` at the end of the entry. The ids are stored in encoded groups, and ``digest`` is the sum
    of the hashes of all groups.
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
        """Maps an idempotency id to the encoded group of ids that holds its result. Packed ids are in ``_runs``
        instead.
        """
        self._runs: dict[Id, list[tuple[bytes, bytes]]] = {}
        """The index for looking up idempotency ids that are stored in packed form (see ``id_runs``).

        Each key names a block of 256 consecutively numbered ids. The value is a list of ``(positions, group)`` pairs,
        oldest first. ``group`` is an encoded group of results, and ``positions`` says which ids of the block it
        contains.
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
        """The results recorded so far for the log entry that is being applied, by idempotency id."""
        self._fresh_runs: list[Run] = []
        self._fresh_mark = 0
        self._has_fresh_transient = False
        self._may_pack = False
        """Whether the idempotency ids of the current log entry may be stored in packed form (see ``id_runs``).

        It is true if any id in the entry is a ``MarkedId``. That type was introduced at the same feature level as
        packing, so its presence proves that all nodes can read packed ids.
        """
        self._cached: tuple[bytes, dict[Id, Answer]] = (b"", {})
        """A cache of the last decoded group of ids. A retried batch looks up many ids of the same group in a row."""
        self._scopes: dict[str, int] = {}
        """Maps an access token's name to the number of idempotency ids stored for that token.

        The ids of the current log entry are included. Ids that are packed together in a ``Run`` count as one id. Tokens
        without ids have no item.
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
        """The latest call start time (*mark*) of any idempotency id that the table has forgotten.

        Unlike ``floor``, this also covers the ids that nodes generate for forwarded writes. A new call needs a mark
        above this value to be accepted.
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
        """Return the age, in milliseconds, up to which the table still has every idempotency id.

        Normally this is ``ID_AGE_MS_MAX``, the age at which ids expire. It is less if the table is full and has dropped
        ids early. It is also less if keys have moved here from a Raft group that had dropped ids early.
        """
        reach_ms = ID_AGE_MS_MAX
        if self._callers.weight + GROUP_IDS_MAX > IDS_MAX:
            reach_ms = clock_ms - self._callers.oldest().time_ms if self._callers.segments else 0
        return min(reach_ms, clock_ms - self._inherited_ms) if self._inherited_ms else reach_ms

    def note(self, id: Id | MarkedId) -> Id:
        """Return the plain idempotency id inside ``id``, to be passed to ``record``.

        If ``id`` is a ``MarkedId``, its call timestamp (*mark*) is recorded for the current log entry.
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

        An exact match of the id is always returned, even if it was stored for a different command.

        One attempt of a write may pair the id with an access token's name while another does not. So if there is no
        exact match, the other form of the id is looked up. Its answer is returned only if it is for the same command,
        as shown by ``fingerprint``.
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
        """Return the answer stored for exactly this idempotency id, or None. Unlike ``recall``, try no other form of
        it.
        """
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

        ``runs`` holds the ids that are in packed form. The caller adds the other ids with ``record``, in the same log
        entry.

        The remaining arguments describe how far the source group had already forgotten its ids. Retries of those old
        calls will now arrive here, and this group must not mistake them for new calls.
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
        """Finish the log entry at ``index``: store the idempotency ids that it recorded.

        The oldest ids are then forgotten if they have expired or the table is full.
        """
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
        """Return all encoded groups of idempotency ids, as of this call.

        The groups with clients' ids come first, oldest first. They are followed by the groups with ids that nodes
        generated for forwarded writes, also oldest first. The table may change while the iterator is consumed.
        """
        return chain(self._callers.groups(), self._transient.groups())

    def groups_after(self, index: int) -> Iterator[tuple[Group, int]]:
        """Yield the groups of idempotency ids that log entries after ``index`` have stored, each with its encoded size.

        The table must not change during the iteration.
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
