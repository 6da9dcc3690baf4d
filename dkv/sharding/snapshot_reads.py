"""Snapshot reads, which see several Raft groups as of one moment, by optimistic validation.

The sharded store uses them for batches of gets and for scans. First each group is read. Then each group is asked
whether that data is still unchanged. If all say yes, all the values were current at one moment between the two rounds.
If not, the read is retried under a read lock (a *hold*). The retry is also valid if every group confirms that it kept
the lock throughout. Correctness does not depend on clocks.

A read lock on a prefix does not stop its keys from expiring. So a page may show a key in one group as expired, and a
key in another group that expired earlier as present. That is safe, because no write to the page's keys can have
depended on these expiries.
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from itertools import count
from typing import Final

import msgspec
from msgspec.structs import replace

from dkv.errors import DkvError, SlotMoved, Timeout
from dkv.kv.commands import Row
from dkv.kv.history import Place
from dkv.kv.sharded.entries import Part, TxnId
from dkv.kv.sharded.key_sets import KeySet
from dkv.kv.sharded.migration import with_time_left
from dkv.kv.state_machine import KeyValue
from dkv.protocol.levels import Level
from dkv.raft.contracts import GroupId, NodeId
from dkv.sharding.load import Load
from dkv.sharding.local_group import LocalGroup
from dkv.sharding.routing import GroupRequest, Routing
from dkv.sharding.tasks import outcomes, values
from dkv.sharding.two_phase_commit import Coordinator
from dkv.slots import SLOTS, slot_of, tag_of
from dkv.store.contract import elsewhere

FOLLOWER_WAIT_S: Final = 0.05
"""How long a read waits at a follower for locked keys. It then goes to the leader, whose queue serves waiting requests
fairly.
"""


class Span(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The keys that a snapshot read covers: either the listed ``keys``, or a range of keys.

    The range consists of the keys with ``prefix`` that are greater than ``after`` and not greater than ``last``.
    ``hold`` identifies the read lock that protects these keys in all groups, if one was taken before the read.
    """

    keys: Sequence[str] = ()
    prefix: str | None = None
    after: str = ""
    last: str | None = None
    hold: TxnId | None = None

    def key_set(self) -> KeySet:
        return KeySet(frozenset(self.keys), prefix=self.prefix)

    def test(self) -> Callable[[str], bool]:
        """Return a predicate that says whether a key is in this span."""
        prefix = self.prefix
        after = self.after
        last = self.last
        if prefix is None:
            return frozenset(self.keys).__contains__
        return lambda key: key.startswith(prefix) and key > after and (last is None or key <= last)


class StateVersion(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Identifies the version of a Raft group's state that a read saw, and the node that served the read.

    ``epoch`` is the number of the last move of slots (hash classes of keys) into or out of the group. ``owned`` has the
    slots that the group owned (see ``Ownership``). ``ends_ms`` is the earliest expiry time among the rows that were
    read, or 0 if none of them expires.
    """

    node: NodeId
    index: int
    revision: int
    epoch: int
    owned: bytes
    clock_ms: int
    ends_ms: int = 0


class Freshness(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How up to date a replica's state must be to serve a read.

    ``revision`` is the greatest revision that the reader has already seen. If the replica has not reached that
    revision, the read is made linearizable.
    """

    level: Level = Level.LINEARIZABLE
    age_s: float | None = None
    revision: int = 0


class ReadKeys(GroupRequest, frozen=True):
    """Asks a group for the rows of some keys.

    The answer is a ``StateVersion`` and the rows, in which ``expires_ms`` is the remaining time to live.
    """

    keys: Sequence[str]
    freshness: Freshness


class StillStands(GroupRequest, frozen=True):
    """Asks a group to validate a read. The answer is a pair: whether ``span`` is unchanged since the state ``version``,
    and whether the span's read lock is still held.
    """

    span: Span
    version: StateVersion


class SnapshotReads:
    """Performs reads that see several groups as of one moment, and serves such reads for other nodes.

    ``read`` reads keys. Other reads, such as scans, are built on ``take``, ``readable`` and ``verify``.
    """

    def __init__(self, routing: Routing, coordinator: Coordinator, load: Load) -> None:
        self._routing = routing
        self._coordinator = coordinator
        self._load = load
        routing.rpc.serve(ReadKeys, self._read_keys)
        routing.rpc.serve(StillStands, self._still_stands)

    # ---- the asking side

    def spans(self, span: Span) -> dict[GroupId, Span]:
        """Divide a span among the groups that own its keys."""
        owners = self._routing.owners
        if span.prefix is not None:
            slots = slots_under(span.prefix)
            return dict.fromkeys([owners[slots[0]]] if len(slots) == 1 else self._routing.table.owners(), span)
        keys: dict[GroupId, list[str]] = defaultdict(list)
        for key in span.keys:
            keys[owners[slot_of(key)]].append(key)
        return {group: Span(each) for group, each in keys.items()}

    async def take[T](
        self, span: Span, collect: Callable[[dict[GroupId, Span]], Awaitable[T]], level: Level, deadline: float
    ) -> T:
        """Perform a read of several Raft groups, retrying until it has seen all of them at one moment.

        ``collect`` gets each group's part of ``span``, reads the parts and verifies them. It raises ``SlotMoved`` to
        request a retry. A retry over several groups first takes a read lock on the keys, except at the level ``none``.
        """
        attempts = count()
        while True:
            attempt = next(attempts)
            spans = self.spans(span)
            try:
                if not attempt or len(spans) == 1 or level is Level.NONE:
                    return await collect(spans)
                parts = {
                    group: Part(held_keys=list(each.keys), held_prefix=each.prefix) for group, each in spans.items()
                }
                async with self._coordinator.read_lock(parts, deadline) as hold:
                    return await collect({group: replace(each, hold=hold) for group, each in spans.items()})
            except SlotMoved:
                await self._routing.catch_up(attempt, deadline)

    async def verify(
        self, spans: Mapping[GroupId, Span], versions: Mapping[GroupId, StateVersion], level: Level, deadline: float
    ) -> None:
        """Check that the reads of several Raft groups form a consistent snapshot. Raises ``SlotMoved`` if they do not.

        Each slot (hash class of keys) must have been read from exactly one group, and all values must have been current
        at one moment.
        """
        prefix = next(iter(spans.values())).prefix
        if prefix is not None:
            owners = sum(int.from_bytes(version.owned) for version in versions.values()).to_bytes(SLOTS)
            if any(owners[slot] != 1 for slot in slots_under(prefix)):
                raise elsewhere()
        if len(versions) > 1 and level is not Level.NONE:
            asked = [StillStands(group, spans[group], version) for group, version in versions.items()]
            answers = values(await self.ask_all(asked, tuple[bool, bool], deadline)).values()
            if not (all(is_same for is_same, _ in answers) or all(is_held for _, is_held in answers)):
                raise elsewhere()

    async def ask_all[T](
        self, requests: Sequence[GroupRequest], answer: type[T], deadline: float
    ) -> dict[GroupId, T | DkvError]:
        """Send the requests to their Raft groups concurrently, and return each group's answer or error.

        A request goes to this node's own replica of its group, if there is one.
        """
        ask = self._routing.ask
        return await outcomes({each.group: ask(each, answer, deadline, repeats=True, nearby=True) for each in requests})

    async def read(self, keys: Sequence[str], freshness: Freshness, deadline: float) -> list[Row | None]:
        """Read keys as of one moment. In the returned rows, ``expires_ms`` is the remaining time to live."""

        async def collect(spans: dict[GroupId, Span]) -> list[Row | None]:
            asked = [ReadKeys(group, span.keys, freshness) for group, span in spans.items()]
            seen = values(await self.ask_all(asked, tuple[StateVersion, list[Row | None]], deadline))
            await self.verify(
                spans, {group: version for group, (version, _) in seen.items()}, freshness.level, deadline
            )
            found = {
                key: row for group, (_, rows) in seen.items() for key, row in zip(spans[group].keys, rows, strict=True)
            }
            return [found[key] for key in keys]

        return await self.take(Span(keys), collect, freshness.level, deadline) if keys else []

    # ---- the serving side

    async def readable(self, group: GroupId, key_set: KeySet, freshness: Freshness, deadline: float) -> LocalGroup:
        """Wait until this node's replica is new enough and no transaction locks ``key_set``, and return the replica.

        The level ``none`` ignores locks. Both conditions are guaranteed only until the caller's next ``await``.
        """
        local = self._routing.hosted(group)
        if freshness.level is Level.NONE and local.replica.machine.revision >= freshness.revision:
            await local.store.read((), Level.NONE, deadline=deadline, freshness_s=freshness.age_s)
            return self._require_open(local)
        if freshness.level is Level.STRONG:
            await local.store.inspect(lambda machine: None, Level.STRONG, deadline=deadline)
        else:
            await local.store.read((), Level.LINEARIZABLE, deadline=deadline)
        with local.queued(key_set) as place:
            if local.replica.is_leader:
                await local.wait(place, deadline)
                return self._require_open(local)
            if local.must_wait(place):
                local.store.note_local_reader()  # A busy leader would hold back the entry that frees the keys.
            try:
                await local.wait(place, min(deadline, self._routing.clock.now() + FOLLOWER_WAIT_S))
            except Timeout:
                raise local.store.not_leader() from None
        return self._require_open(local)

    def _require_open(self, local: LocalGroup) -> LocalGroup:
        """Return the replica ``local`` if it is still open. A closed one must not be read, as its state is being freed.

        Raises ``NoLeader`` if this node no longer has the group, or ``SlotMoved`` if the replica was closed and opened
        again.
        """
        if self._routing.hosted(local.id) is not local:
            raise elsewhere()
        return local

    def version(self, local: LocalGroup, rows: Sequence[Row | None] = ()) -> StateVersion:
        replica = local.replica
        machine = local.replica.machine
        ownership = local.ownership
        ends_ms = min([row.expires_ms for row in rows if row is not None and row.expires_ms], default=0)
        return StateVersion(
            replica.me,
            replica.applied_index,
            machine.revision,
            ownership.epoch,
            ownership.owned,
            machine.clock_ms,
            ends_ms,
        )

    async def _read_keys(self, request: ReadKeys, deadline: float) -> tuple[StateVersion, list[Row | None]]:
        local = await self.readable(request.group, KeySet(frozenset(request.keys)), request.freshness, deadline)
        machine = local.replica.machine
        if machine.shard is None or not machine.shard.owns(request.keys):
            raise elsewhere()
        self._load.count(request.keys)
        rows = [machine.get(key) for key in request.keys]
        time_ms = local.store.time_ms()
        return self.version(local, rows), [row and with_time_left(row, time_ms) for row in rows]

    async def _still_stands(self, request: StillStands, deadline: float) -> tuple[bool, bool]:
        local = await self.readable(request.group, request.span.key_set(), Freshness(), deadline)
        machine = local.replica.machine
        then = request.version
        now = self.version(local)
        if (now.epoch, now.owned) != (then.epoch, then.owned):
            return False, False
        is_held = machine.shard is not None and request.span.hold in machine.shard.prepared.taken
        return not _has_changed(machine, request.span.test(), then), is_held


def _has_changed(machine: KeyValue, is_read: Callable[[str], bool], then: StateVersion) -> bool:
    history = machine.history
    shard = machine.shard
    # Expiries may be missing from the history: a key may not be swept yet, or a renewal, which the history omits, may
    # have made it expire earlier.
    if 0 < then.ends_ms <= machine.clock_ms or (shard and shard.has_expired(is_read, then.clock_ms, machine.clock_ms)):
        return True
    if not history.reaches(Place(then.revision)) or any(history.cleared_between(then.revision, machine.revision)):
        return True
    return any(is_read(key) for _, key in history.keys_between(then.revision, machine.revision))


def slots_under(prefix: str) -> Sequence[int]:
    """Return the slots that keys with this prefix can be in.

    That is a single slot if the prefix contains a whole hash tag (``{...}``, the part of a key that alone decides its
    slot). Otherwise it is all slots.
    """
    return [slot_of(prefix)] if tag_of(prefix) else range(SLOTS)
