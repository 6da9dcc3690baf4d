"""A node's watchers and its history, with writes that a test makes."""

import random

from dkv.api.events import EventStream
from dkv.kv import features
from dkv.kv.commands import Batch, Command, Op, encode_batch
from dkv.kv.history import CLEARED, DELETED, EXPIRED, Change, History, Place
from dkv.kv.state_machine import KeyValue
from dkv.store.cursors import decode_cursor
from dkv.watch.merge import Merge
from dkv.watch.watchers import Watchers
from tests.dkv.kv.changes import concerns
from tests.dkv.watch.fake_connection import Connection, token

KINDS = {DELETED: "delete", EXPIRED: "expire", CLEARED: "delete_prefix"}


def place_of(text: str) -> Place:
    (position,) = decode_cursor(text, "").positions
    return Place(position.index, position.place)


class Node:
    """A ``Track``: a state machine, and how much of it is published."""

    def __init__(self) -> None:
        self.machine = KeyValue()
        self.revision = self.cleared = 0

    @property
    def history(self) -> History:
        return self.machine.history


class World:
    """One node, and all who watch there."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.node = Node()
        self.index, self.time_ms = 1, 1
        self.node.machine.apply(1, encode_batch(Batch(1, [Command(Op.SET, features.KEY, str(1 + seed % 2))])))
        self.node.revision = 1
        self.merge = Merge([self.node])
        self.watchers = Watchers(self.merge, EventStream(lambda cursor: token(*cursor)))
        self.connections: list[Connection] = []
        self.all: list[Change] = []
        self.lost = 0

    def write(self) -> None:
        """A turn applies some entries, and publishes them at its end or later."""
        for _ in range(self.rng.randint(1, 4)):
            self.index += self.rng.randint(1, 2)
            self.time_ms += self.rng.choice([0, 10, 100])
            commands = [self.command() for _ in range(self.rng.randint(1, 6))]
            if self.rng.random() < 0.1:
                commands = [Command(Op.DELETE_PREFIX, self.rng.choice(["a", "ab", "b", "bb2"]))]
            self.node.machine.apply(self.index, encode_batch(Batch(self.time_ms, commands)))
            self.all += self.node.history.read(Place(self.index - 1), "", self.index, 10**6)[0]

    def command(self) -> Command:
        key = self.rng.choice("ab") + self.rng.choice("ab") + str(self.rng.randint(0, 3))
        if self.rng.random() < 0.3:
            return Command(Op.DELETE, key)
        return Command(Op.SET, key, str(self.rng.random()), ttl_ms=self.rng.choice([0, 50]))

    def publish(self) -> None:
        self.node.revision = self.index
        self.merge.publish()
        self.watchers.follow()

    def connect(self) -> None:
        prefix = self.rng.choice(["", "a", "ab", "b", "bb2", "zz"])
        self.begin(Connection(prefix, Place(self.rng.choice([self.index, self.node.revision]))))

    def begin(self, connection: Connection) -> None:
        self.connections.append(connection)
        self.watchers.add(connection, connection.prefix, (connection.began,))

    def halt_or_go_on(self) -> None:
        for connection in self.rng.sample(self.connections, len(self.connections) // 4):
            connection.reads = not connection.reads
            if connection.reads and connection.is_halted:
                connection.is_halted = False
                self.watchers.resume(connection)

    def hang_up(self) -> None:
        for connection in self.rng.sample(self.connections, len(self.connections) // 5):
            connection.has_ended = True

    def come_back(self) -> None:
        """Who is not connected goes on with its last token, as clients do."""
        for connection in [each for each in self.connections if each.has_ended]:
            self.watchers.remove(connection)
            self.connections.remove(connection)
            self.check(connection)
            place = place_of(connection.last)
            if not self.node.history.reaches(place):
                self.lost += 1
                place = Place(self.node.revision)
            self.begin(Connection(connection.prefix, place))

    def install(self) -> None:
        """A snapshot takes the state's place; entries may have been skipped."""
        self.write()
        self.node.machine = KeyValue.load(self.node.machine.freeze())
        self.publish()

    def step(self) -> None:
        for _ in range(self.rng.randint(0, 5)):
            self.watchers.step()

    def settle(self) -> None:
        """Everybody reads, and everything is said."""
        self.publish()
        for connection in self.connections:
            connection.reads = True
            if connection.is_halted:
                connection.is_halted = False
                self.watchers.resume(connection)
        for _ in range(100_000):
            if not self.watchers.step():
                return
        raise AssertionError("there is always more to say")

    def check(self, connection: Connection) -> None:
        """What it heard is all that lies between its beginning and its last token."""
        order = [change.place for change in self.all]
        expected = [
            (KINDS.get(change.record, "set"), change.key, token(change.place))
            for change in self.all[_behind(order, connection.began) : _behind(order, place_of(connection.last))]
            if concerns(change, connection.prefix)
        ]
        assert [(event.kind, event.key, event.token) for event in connection.events] == expected
        last_of_entry = {each.place.index: token(each.place) for each in self.all if concerns(each, connection.prefix)}
        assert all(event.more == (event.token != last_of_entry[event.revision]) for event in connection.events)


def _behind(order: list[Place], place: Place) -> int:
    """How many changes lie up to ``place``."""
    far = 10**9
    return sum((each.index, each.count or far) <= (place.index, place.count or far) for each in order)
