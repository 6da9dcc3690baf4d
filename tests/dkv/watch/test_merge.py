"""Watchers of several groups hear each key's changes once and in order, however moves and deletions interleave."""

import random
from collections.abc import Callable, Iterator
from itertools import groupby, pairwise, product
from typing import Any

import pytest

from dkv.api.events import EventStream
from dkv.kv import history as history_module
from dkv.kv.commands import Batch, Code, Command, Op, encode_batch
from dkv.kv.history import Change, History, Place
from dkv.kv.sharded import entries, votes
from dkv.kv.state_machine import KeyValue
from dkv.slots import SLOTS, slot_of
from dkv.store.cursors import Cursor, Position, decode_cursor, encode_cursor
from dkv.watch import merge as merge_module
from dkv.watch import watchers as watchers_module
from dkv.watch.merge import START, Merge, Offsets
from dkv.watch.resume import completed, outline_of
from dkv.watch.watchers import Watchers
from tests.dkv.watch.fake_connection import Connection
from tests.tiers import scaled

KEYS = [f"{tag}{number}" for tag, number in product(("a", "ab", "b", "{t}"), range(3))]
PREFIXES = ["", "a", "ab", "b1", "{t}"]

Fact = tuple[str, object]
"""What happened to a key: its kind, and the value or the deleted prefix."""


def token(cursor: Offsets) -> str:
    return encode_cursor(Cursor(0, tuple(Position(group, *place) for group, place in enumerate(cursor, 1))))


def cursor_of(text: str) -> Offsets:
    return tuple(Place(each.index, each.place) for each in decode_cursor(text, "").positions)


class Group:
    """A real state machine as a ``Track``."""

    def __init__(self) -> None:
        self.machine = KeyValue()

    history = property(lambda self: self.machine.history)
    revision = property(lambda self: self.machine.revision)
    ownership = property(
        lambda self: self.machine.shard.migration.ownership if self.machine.shard else entries.Ownership()
    )
    cleared = property(lambda self: self.ownership.cleared)


class Copy:
    """A ``Track`` that lags behind its group."""

    def __init__(self, group: Group) -> None:
        self.group, self.history = group, History()
        self.revision = self.cleared = 0

    def pull(self, until: int) -> None:
        excerpt = self.group.history.excerpt(self.revision, until)
        self.history.append(excerpt)
        self.revision = excerpt.until
        if self.revision == self.group.revision:
            self.cleared = self.group.cleared

    def rebuild_backwards(self) -> None:
        self.history, original = History(), self.group.history
        self.history.begin_after(self.revision)
        while oldest := self.history.oldest:
            self.history.prepend(original.excerpt(original.segment_start(oldest), oldest))


class Node:
    def __init__(self, home: Group) -> None:
        self.merge = Merge([Copy(home)])
        self.watchers = Watchers(self.merge, EventStream(token))

    def learn(self, groups: dict[int, Group]) -> None:
        self.merge.tracks += map(Copy, list(groups.values())[len(self.merge.tracks) :])
        self.publish()

    def publish(self) -> None:
        if self.merge.publish():
            self.watchers.follow()


class Client:
    """``known``: how many facts of each key it began behind; None where that is not known."""

    def __init__(self, prefix: str, cursor: Offsets, known: dict[str, int] | None) -> None:
        self.prefix, self.known = prefix, known
        self.connection = Connection(prefix, START)
        self.connection.last = token(cursor)
        self.node: Node | None = None

    def heard(self, key: str) -> list[Fact]:
        return [
            (event.kind, event.key if event.kind == "delete_prefix" else event.val)
            for event in self.connection.events
            if event.key == key or (event.kind == "delete_prefix" and key.startswith(event.key))
        ]


class World:
    """``facts`` come from the answers to writes, and never from a history."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.groups = {1: Group()}
        self.facts: dict[str, list[Fact]] = {key: [] for key in KEYS}
        self.nodes = [Node(self.groups[1]) for _ in range(2)]
        self.clients: list[Client] = []
        self.states: dict[int, list[tuple[int, bytes, dict[str, int]]]] = {1: []}
        self.number, self.is_deleting = 0, False
        self.work: Iterator[bool] = iter(())
        for prefix in PREFIXES:
            self.begin(Client(prefix, (START,), dict.fromkeys(KEYS, 0)))
        self.entry(1, entries.Begin())

    def entry(self, group: int, step: entries.Step | None = None, deleted: str | None = None) -> Any:
        """Some writes, with the step anywhere among them → the step's answer."""
        rng, machine = self.rng, self.groups[group].machine
        commands = [
            Command(Op.SET, key, str(rng.random())) if rng.random() < 0.8 else Command(Op.DELETE, key)
            for key in rng.sample(KEYS, rng.randint(0, 6) if machine.shard else 0)
        ]
        at = rng.randint(0, len(commands))
        commands.insert(at, Command(Op.CLOCK, "") if step is None else entries.command_of(step))
        batch = Batch(1, commands, lengths=[1] * len(commands))
        results = machine.apply(machine.applied_index + 1, encode_batch(batch))
        for command, result in zip(commands, results, strict=True):
            if command.key in self.facts and result.code is Code.OK:
                self.facts[command.key].append(("set", command.value) if command.op is Op.SET else ("delete", None))
        owned = self.groups[group].ownership.owned
        mine = [key for key in KEYS if owned[slot_of(key)]]
        for key in mine:
            if deleted is not None and key.startswith(deleted):
                self.facts[key].append(("delete_prefix", deleted))
        self.states[group].append((machine.revision, owned, {key: len(self.facts[key]) for key in mine}))
        return results[at].value

    def write(self) -> None:
        self.entry(self.rng.choice(list(self.groups)))

    def go_on(self) -> None:
        if not next(self.work, False):
            self.number += 1
            self.work = self.rng.choice([self.move, self.delete])()

    def move(self) -> Iterator[bool]:
        rng, epoch = self.rng, self.number
        if len(self.groups) < 4:
            self.states[len(self.groups) + 1] = []
            self.groups[len(self.groups) + 1] = Group()
        source = rng.choice([group for group, each in self.groups.items() if any(each.ownership.owned)])
        target = rng.choice([group for group in self.groups if group != source])
        slots = [slot for slot in range(SLOTS) if self.groups[source].ownership.owned[slot]]
        slots = rng.sample(slots, rng.choice([len(slots), (len(slots) + 1) // 2]))
        self.entry(source, entries.Leave(epoch, slots, target))
        cursor = self.entry(target, entries.Arrive(epoch, slots, source))
        while cursor is not None:
            machine = self.groups[source].machine
            copy, is_level = machine.shard.migration.next_copy(cursor, machine.revision, 1)
            yield True
            cursor = self.entry(target, copy)
            if is_level:
                self.entry(source, entries.Freeze(epoch, slots))
        yield True
        self.entry(source, entries.Drop(epoch, [key for key in KEYS if slot_of(key) in slots], True))

    def delete(self) -> Iterator[bool]:
        prefix, txn = self.rng.choice(PREFIXES[1:]), entries.TxnId("n1", self.number, 0)
        owners = [group for group, each in self.groups.items() if any(each.ownership.owned)]
        parts = votes.divide([Command(Op.DELETE_PREFIX, prefix)], int, owners)
        cast = [self.entry(group, entries.Prepare(txn, sorted(parts), part)) for group, part in parts.items()]
        has_keys = any(each.machine.get(key) for each in self.groups.values() for key in KEYS if key.startswith(prefix))
        self.is_deleting = True
        for group in self.rng.sample(sorted(parts), len(parts)):
            yield True
            self.entry(group, entries.Finish(txn, votes.verdict_of(cast)), prefix if has_keys else None)
        self.is_deleting = False

    def restart(self) -> None:
        group = self.rng.choice([each for each in self.groups.values() if each.machine.shard])
        group.machine = KeyValue.load(group.machine.freeze())
        self.rng.choice(self.rng.choice(self.nodes).merge.tracks).rebuild_backwards()

    def pull(self) -> None:
        node = self.rng.choice(self.nodes)
        copy = self.rng.choice(node.merge.tracks)
        for _ in range(3):
            copy.pull(self.rng.randint(copy.revision, copy.group.revision))
        node.publish()

    def tell(self) -> None:
        node = self.rng.choice(self.nodes)
        node.watchers.beat()
        node.watchers.step()

    def begin(self, client: Client) -> None:
        self.clients.append(client)
        self.connect(client)

    def connect(self, client: Client) -> None:
        if client.node is not None:
            client.node.watchers.remove(client.connection)
        earlier, client.connection = client.connection, Connection(client.prefix, START)
        client.connection.events, client.connection.last = earlier.events, earlier.last
        client.node = self.rng.choice(self.nodes)
        client.node.learn(self.groups)
        client.node.watchers.add(client.connection, client.prefix, cursor_of(earlier.last))

    def reconnect(self) -> None:
        """The last events may have been lost with the connection."""
        client = self.rng.choice(self.clients)
        events = client.connection.events
        if len(events) > 3 and self.rng.random() < 0.5:
            del events[-self.rng.randint(1, 3) :]
            client.connection.last = events[-1].token
        self.connect(client)

    def scan(self) -> None:
        """Each group gives a state of its own, as with ``level=none``; a tag is read in one group."""
        prefix, age = self.rng.choice(["", "{t}"]), self.rng.choice([1, 3, 30])
        slots = [slot_of(prefix)] if prefix else range(SLOTS)
        states = {group: self.rng.choice(each[-age:]) for group, each in self.states.items() if each}
        states = {group: state for group, state in states.items() if any(state[1][slot] for slot in slots)}
        if self.is_deleting or any(sum(state[1][slot] for state in states.values()) != 1 for slot in slots):
            return
        read = {group: Place(state[0]) for group, state in states.items()}
        outlines = {at: outline_of(each, each.ownership, read.get(at, START)) for at, each in self.groups.items()}
        if (cursor := completed(read, outlines)) is None:
            assert not prefix and age > 1, "one state is never refused"  # noqa: PT018
        else:
            self.begin(Client(prefix, cursor, {key: n for state in states.values() for key, n in state[2].items()}))

    def begin_anywhere(self) -> None:
        """As one does from the ``oldest`` of a refusal."""
        if not self.is_deleting:
            anywhere = tuple(Place(self.rng.randint(0, each.revision)) for each in self.groups.values())
            self.begin(Client("", Merge(list(self.groups.values())).first_kept(anywhere), None))

    def settle(self, but: Group | None = None) -> None:
        for node in self.nodes:
            node.learn(self.groups)
            for copy in node.merge.tracks:
                while copy.group is not but and copy.revision < copy.group.revision:
                    copy.pull(copy.group.revision)
            node.publish()
            assert not all(node.watchers.step() for _ in range(100_000)), "there is always more to say"

    def run(self) -> None:
        usual: list[Callable[[], None]] = [self.write, self.go_on, self.pull, self.pull, self.tell, self.tell]
        rare = [self.reconnect, self.reconnect, self.scan, self.scan, self.restart, self.begin_anywhere]
        for _ in range(400):
            self.rng.choice(usual if self.rng.random() < 0.88 else rare)()
        list(self.work)
        self.settle()

    def check(self, keys: list[str]) -> None:
        for client, key in product(self.clients, keys):
            if key.startswith(client.prefix):
                heard, facts = client.heard(key), self.facts[key]
                assert heard == facts[len(facts) - len(heard) if client.known is None else client.known[key] :], key


@pytest.mark.parametrize("seed", [*range(scaled(25)), 127, 319])
def test_a_watcher_of_several_groups_gets_each_keys_changes_once_and_in_order(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = World(seed)
    monkeypatch.setattr(history_module, "SEGMENT_CHANGES", world.rng.choice([2, 10, 1000]))
    monkeypatch.setattr(watchers_module, "CHUNK_CHANGES", world.rng.choice([1, 3, 64]))
    monkeypatch.setattr(watchers_module, "HEARTBEAT_S", 0.3)
    world.run()
    world.check(KEYS)
    assert all(client.connection.cohort.is_idle for client in world.clients)


@pytest.mark.parametrize("seed", range(scaled(5)))
@pytest.mark.parametrize("count_max", [1, 2, 5])
def test_all_changes_of_a_log_entry_except_the_last_carry_the_more_flag(seed: int, count_max: int) -> None:
    world = World(seed)
    world.run()
    merge = world.nodes[0].merge
    for prefix in PREFIXES:
        entries_read: list[tuple[int, int] | None] = []
        mores: list[bool] = []
        cursor = merge.padded((START,))
        while cursor != merge.published:
            changes, cursor = merge.read(cursor, prefix, count_max)
            entries_read += [entry_of(merge, each.change) for each in changes]
            mores += [each.more for each in changes]
        assert mores == [entry is not None and entry == after for entry, after in pairwise([*entries_read, None])]
        runs = [entry for entry, _ in groupby(entries_read) if entry is not None]
        assert len(runs) == len(set(runs))


def entry_of(merge: Merge, change: Change) -> tuple[int, int] | None:
    """The track and the index of a change's entry. None for the deletion of a prefix, which stands alone."""
    index = change.place.index
    for at, track in enumerate(merge.tracks):
        if change in track.history.read(Place(index - 1), "", index, 100)[0]:
            return at, index
    return None


@pytest.mark.plain
@pytest.mark.parametrize(
    ("owner", "name", "broken"),
    [
        (merge_module, "Arrived", type("Never", (), {})),
        (merge_module, "next_deletion", lambda track, place: (2**53, None)),
        (Merge, "first_kept", lambda self, cursor: cursor),
    ],
)
@pytest.mark.slow
def test_the_merge_simulation_detects_a_deliberately_broken_rule(
    owner: object, name: str, broken: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    def search() -> None:
        for world in map(World, range(25)):
            world.run()
            world.check(KEYS)

    monkeypatch.setattr(owner, name, broken)
    with pytest.raises(AssertionError):
        search()


def test_a_stalled_group_does_not_delay_watch_events_from_other_groups() -> None:
    world = World(3)
    world.run()
    while sum(bool(states[-1][2]) for states in world.states.values() if states) < 2:
        world.number += 1
        list(world.move())
    world.settle()
    silent = next(each for each in world.groups.values() if each.ownership.owned[slot_of(KEYS[0])])
    for _ in range(200):
        world.write()
    world.settle(but=silent)
    world.check([key for key in KEYS if not silent.ownership.owned[slot_of(key)]])
    assert world.clients[0].heard(KEYS[0]) != world.facts[KEYS[0]]
    world.settle()
    world.check(KEYS)


@pytest.mark.plain
def test_transaction_writes_count_towards_the_history_size_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history_module, "HISTORY_BYTES_MAX", 3 * history_module.SEGMENT_BYTES)
    world = World(0)
    part = entries.Part(then=[(0, Command(Op.SET, "large", "v" * history_module.SEGMENT_BYTES))])
    for number in range(5):
        txn = entries.TxnId("n1", number, 0)
        world.entry(1, entries.Finish(txn, votes.verdict_of([world.entry(1, entries.Prepare(txn, [1], part))])))
    assert world.groups[1].history.is_trimmed
